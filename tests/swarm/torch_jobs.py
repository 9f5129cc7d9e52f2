"""Runs a function of a test in the ranks of a process group, as `mp.spawn` does, but starts them much faster."""

import contextlib
import io
import os
import socket
from typing import Any, NamedTuple

import torch
from torch import distributed

from benchmarks.support.real_peers import START_S, RemotePeer, RemotePeerGroup

DEADLINE_S = 240.0  # far below gossip.max_pause_s, so that a deadlock fails the test


class Ended(NamedTuple):
    result: Any
    stderr: str


def run_job(function, *arguments, machines=(2,)):
    """Returns how `function(rank, *arguments)` has ended in each rank, or None for a rank that has died.

    Args:
        machines: the number of ranks on each.
    """
    nodes = [node for node, size in enumerate(machines) for _ in range(size)]
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        RemotePeerGroup([RemotePeer(int, rank) for rank in range(len(nodes))]) as ranks,
    ):
        port = server.getsockname()[1]
        store = distributed.TCPStore("127.0.0.1", port, is_master=True, master_listen_fd=server.detach())
        for rank in ranks:
            rank.receive(START_S)
            rank.send(_run_rank, store.port, nodes, function, arguments)
        return [*map(_receive, ranks)]


def _receive(rank):
    try:
        return rank.receive(DEADLINE_S)
    except (EOFError, ConnectionError):
        return None


def _run_rank(rank, port, nodes, function, arguments):
    torch.set_num_threads(1)
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    if any(nodes):
        os.environ["GROUP_RANK"] = str(nodes[rank])
    store = distributed.TCPStore("127.0.0.1", port)
    distributed.init_process_group("gloo", store=store, rank=rank, world_size=len(nodes))
    with contextlib.redirect_stderr(io.StringIO()) as stderr:
        return Ended(function(rank, *arguments), stderr.getvalue())
