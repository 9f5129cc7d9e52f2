"""Loops that print in every way."""

import ctypes
import logging
import os
import resource
import time
import warnings

import torch
from torch.utils.data import DataLoader

import ray_gossip


def buggy(config):
    print(f"rank {os.environ.get('RANK', 0)} begins")
    peer = ray_gossip.join(torch.nn.Linear(4, 1))
    print(f"hello from {peer.peer_index}, with {config['uri']}")
    warnings.warn("all peers warn", stacklevel=1)
    list(DataLoader([0], num_workers=1, collate_fn=lambda _: print("a worker prints")))
    for _ in range(20):
        time.sleep(0.02)
        peer.step()
    if peer.peer_index == 1:
        logging.getLogger("mine").error("only one peer logs")
        config["misspelled"]


def flooding(config):
    """Peer 1 prints 10 MB a second for three seconds, then a progress bar and binary data, and crashes."""
    peer = ray_gossip.join(torch.nn.Linear(4, 1))
    for _ in range(150):
        if peer.peer_index == 1:
            print(("x" * 99 + "\n") * 2000, end="")
        time.sleep(0.02)
        peer.step()
    if peer.peer_index == 1:
        os.write(2, b"\r1%\r50%\r100%\n\xff\x00\n")
        ctypes.CDLL(None).printf(b"last words")
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        ctypes.string_at(0)
