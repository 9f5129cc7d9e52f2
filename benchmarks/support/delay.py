"""Emulates latency and packet loss for `links.py` in user space, because some kernels lack `netem`.

Each link is a pair of TAP devices in two network namespaces. Only frames that a host sends are delayed or dropped, so a
packet between two hosts is delayed once.
"""

from __future__ import annotations

import argparse
import contextlib
import ctypes
import fcntl
import os
import random
import selectors
import struct
import sys
import time
from collections import deque
from pathlib import Path

_CLONE_NEWNET = 0x40000000  # linux/sched.h
_TUNSETIFF, _TAP, _PLAIN = 0x400454CA, 0x0002, 0x1000  # linux/if_tun.h
_MAX_BYTES = 65_536  # of one frame
_BATCH = 64  # frames read from one device before the next device is served


def enter(namespace: str) -> None:
    """Moves this process, and those that it starts later, into a network namespace."""
    libc = ctypes.CDLL(None, use_errno=True)  # os.setns needs Python 3.12
    with Path("/run/netns", namespace).open() as file:
        if libc.setns(file.fileno(), _CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), f"setns {namespace}")


def _tap(end: str) -> int:
    """Creates the TAP device `namespace:name`. Returns its file descriptor."""
    namespace, _, name = end.partition(":")
    enter(namespace)
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _TAP | _PLAIN))
    return device


def forward(pairs: list[tuple[int, int]], *, delay_s: float, loss: float) -> None:
    """Forwards frames within each pair of (host, bridge) devices until standard input closes."""
    selector, rng = selectors.DefaultSelector(), random.Random(0)
    selector.register(sys.stdin, selectors.EVENT_READ)
    for host, bridge in pairs:
        selector.register(host, selectors.EVENT_READ, (bridge, True))
        selector.register(bridge, selectors.EVENT_READ, (host, False))
    in_flight = deque[tuple[float, int, bytes]]()  # arrival time, device, frame
    while True:
        timeout_s = max(0.0, in_flight[0][0] - time.monotonic()) if in_flight else None
        for key, _ in selector.select(timeout_s):
            if key.data is None:
                return
            to, is_delayed = key.data
            with contextlib.suppress(BlockingIOError):  # the device is drained
                for _ in range(_BATCH):
                    frame = os.read(key.fd, _MAX_BYTES)
                    if not is_delayed:
                        _write(to, frame)
                    elif rng.random() >= loss:
                        in_flight.append((time.monotonic() + delay_s, to, frame))
        while in_flight and in_flight[0][0] <= time.monotonic():
            _, to, frame = in_flight.popleft()
            _write(to, frame)


def _write(device: int, frame: bytes) -> None:
    with contextlib.suppress(OSError):  # the device is down, so the frame is lost
        os.write(device, frame)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--delay_ms", type=float, default=0.0)
    parser.add_argument("--loss", type=float, default=0.0, help="share of the packets to drop")
    parser.add_argument("pairs", nargs="+", metavar="NAMESPACE:DEVICE=NAMESPACE:DEVICE")
    options = parser.parse_args()
    ends = [pair.split("=") for pair in options.pairs]
    pairs = [(_tap(host), _tap(bridge)) for host, bridge in ends]
    print("ready", flush=True)
    forward(pairs, delay_s=options.delay_ms / 1000, loss=options.loss)


if __name__ == "__main__":
    main()
