"""Cables that take time and lose packets, for `links.py`: kernels that have no `netem` can have them, too.

Each cable is two TAP devices in two network namespaces; this program carries frames from one to the other until nobody
holds its input open any more. What a place sends is late, or lost; what comes to it is neither: a packet from one place
to another takes the time once.

    python benchmarks/cables.py --delay_ms 20 --loss 0.01 place:eth0=hub:to0 place2:eth0=hub:to1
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
_MOST_BYTES = 65_536  # of a frame
_AT_ONCE = 64  # frames of one device, before the others have their turn


def enter(namespace: str) -> None:
    """This process, with what it starts from now on, is there."""
    libc = ctypes.CDLL(None, use_errno=True)  # os.setns is in Python 3.12
    with Path("/run/netns", namespace).open() as there:
        if libc.setns(there.fileno(), _CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), f"setns {namespace}")


def _tap(end: str) -> int:
    """The descriptor of a new device, `namespace:name`."""
    namespace, _, name = end.partition(":")
    enter(namespace)
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _TAP | _PLAIN))
    return device


def carry(cables: list[tuple[int, int]], *, delay_s: float, loss: float) -> None:
    """Between the devices of places and those of the hub, until standard input ends."""
    selector, chance = selectors.DefaultSelector(), random.Random(0)
    selector.register(sys.stdin, selectors.EVENT_READ)
    for place, hub in cables:
        selector.register(place, selectors.EVENT_READ, (hub, True))
        selector.register(hub, selectors.EVENT_READ, (place, False))
    under_way = deque[tuple[float, int, bytes]]()  # when it arrives, where, the frame
    while True:
        rest_s = max(0.0, under_way[0][0] - time.monotonic()) if under_way else None
        for key, _ in selector.select(rest_s):
            if key.data is None:
                return
            to, is_late = key.data
            with contextlib.suppress(BlockingIOError):  # no more for now
                for _ in range(_AT_ONCE):
                    frame = os.read(key.fd, _MOST_BYTES)
                    if not is_late:
                        _write(to, frame)
                    elif chance.random() >= loss:
                        under_way.append((time.monotonic() + delay_s, to, frame))
        while under_way and under_way[0][0] <= time.monotonic():
            _, to, frame = under_way.popleft()
            _write(to, frame)


def _write(device: int, frame: bytes) -> None:
    with contextlib.suppress(OSError):  # it is down: the frame is lost
        os.write(device, frame)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--delay_ms", type=float, default=0.0)
    parser.add_argument("--loss", type=float, default=0.0, help="share of the packets")
    parser.add_argument("cables", nargs="+", metavar="PLACE:DEVICE=HUB:DEVICE")
    options = parser.parse_args()
    ends = [cable.split("=") for cable in options.cables]
    cables = [(_tap(place), _tap(hub)) for place, hub in ends]
    print("ready", flush=True)
    carry(cables, delay_s=options.delay_ms / 1000, loss=options.loss)


if __name__ == "__main__":
    main()
