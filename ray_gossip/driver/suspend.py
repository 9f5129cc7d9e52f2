"""Suspends processes for a share of the next seconds. Usage: suspend.py SECONDS SHARE PID...

`fault_injection.py` runs it as a program. It imports nothing of ray_gossip, so that it starts at once.
"""

import os
import signal
import sys
import time

_PERIOD_S = 0.15


def _signal_all_processes(pids: list[int], signal_number: signal.Signals) -> None:
    for pid in list(pids):
        try:
            os.kill(pid, signal_number)
        except ProcessLookupError:
            pids.remove(pid)


def main(seconds: float, share: float, pids: list[int]) -> None:
    until = time.monotonic() + seconds
    try:
        while pids and (left_s := until - time.monotonic()) > 0:
            _signal_all_processes(pids, signal.SIGSTOP)
            time.sleep(left_s if share >= 1 else min(left_s, _PERIOD_S * share))
            if share < 1:
                _signal_all_processes(pids, signal.SIGCONT)
                time.sleep(_PERIOD_S * (1 - share))
    finally:
        _signal_all_processes(pids, signal.SIGCONT)


if __name__ == "__main__":
    main(float(sys.argv[1]), float(sys.argv[2]), [int(pid) for pid in sys.argv[3:]])
