"""Runs one method once, and reads the times that its processes have logged."""

from __future__ import annotations

import contextlib
import json
import os
import re
import secrets
import statistics
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal

import psutil
import torch

from ray_gossip.swarm.access.secret_file import TEXT
from support.links import Link, Links, Place
from support.methods import forks
from support.methods.task import Task
from support.processes import ProcessTag

POLL_S = 0.1
SILENT_S = 600.0  # a run is given up when no process has logged anything for this long
ADDRESS = re.compile(r"initial_peers: (/ip[46]/\S+)")
LOCALHOST = Place("", "127.0.0.1", "")

Method = Literal["gossip", "ddp"]  # a module of this package
Line = dict[str, Any]


class Failed(Exception):
    """A method crashed or timed out."""


class Processes:
    """A context manager for the processes of one run."""

    def __init__(self, method: Method, task: Task, places: Sequence[Place]) -> None:
        self._method = method
        self._task = task
        self._places = places
        self._tag = ProcessTag()
        self._folder = Path(task.folder)
        self.all: list[psutil.Process] = []

    def __enter__(self) -> Processes:
        paths = [str(forks.BENCHMARKS), *sys.path]
        environment = self._tag.environment() | {
            TEXT: secrets.token_hex(32),
            "PYTHONPATH": os.pathsep.join(str(Path(path).absolute()) for path in paths),
        }
        for rank, place in enumerate(self._places):
            task = replace(self._task, rank=rank, ip_address=place.ip_address)
            process = forks.start(
                f"support.methods.{self._method}",
                task.to_json(),
                namespace=place.namespace,
                hostname=place.ip_address,
                environment=environment | (place.environment if place.namespace else {}),
                output=self._folder / f"output-{rank}",
            )
            self.all.append(process)
        return self

    def __exit__(self, *_: object) -> None:
        for process in [*self.all, *self._tag.processes()]:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        if leaked := self._tag.leaked():
            raise RuntimeError(f"processes are still running: {', '.join(leaked)}")

    def lines(self, rank: int) -> list[Line]:
        """Returns what a rank has logged so far."""
        path = self._folder / f"log-{rank}.jsonl"
        whole = path.read_text().rpartition("\n")[0] if path.exists() else ""
        return [json.loads(line) for line in whole.splitlines()]

    def has_finished(self, rank: int) -> bool:
        return any(line["mark"] == self._task.marks for line in self.lines(rank))

    def check(self, ranks: Sequence[int]) -> None:
        """Raises Failed if one of these ranks has exited before it finished."""
        for rank in ranks:
            if not forks.is_alive(self.all[rank]) and not self.has_finished(rank):
                last_line = self._output(rank).strip().rpartition("\n")[2]
                raise Failed(f"rank {rank} exited: {last_line[:300]}")

    def wait(self, ranks: Sequence[int]) -> None:
        """Waits until these ranks have finished. Raises Failed if one crashes, or if all hang."""
        while not all(map(self.has_finished, ranks)):
            self._forward_address()
            self.check(ranks)
            if time.time() > self._folder.stat().st_mtime + SILENT_S:
                raise Failed(f"no progress for {SILENT_S:g} s")
            time.sleep(POLL_S)

    def load_state(self, rank: int) -> dict[str, torch.Tensor]:
        """Returns the final parameters of a rank."""
        return dict(torch.load(self._folder / f"state-{rank}.pt", weights_only=True))

    def _forward_address(self) -> None:
        """Publishes the address that the first ray_gossip peer has printed, as a user would copy it."""
        if not (self._folder / "address").exists() and (found := ADDRESS.search(self._output(0))):
            self._task.publish("address", json.dumps([found[1]]))

    def _output(self, rank: int) -> str:
        path = self._folder / f"output-{rank}"
        return path.read_text(errors="replace") if path.exists() else ""


def perform(method: Method, task: Task, link: Link | None) -> dict[str, Any]:
    """Trains with one method, and returns its times. For gossip, it also describes the rounds.

    Args:
        link: that of each process, in a network namespace of its own. None: all use 127.0.0.1.
    """
    with contextlib.ExitStack() as opened:
        task = replace(task, folder=opened.enter_context(tempfile.TemporaryDirectory()))
        places = [LOCALHOST] * task.world
        if link is not None:
            places = opened.enter_context(Links(task.world, link)).places
        with Processes(method, task, places) as processes:
            processes.wait(range(task.world))
        logs = [processes.lines(rank) for rank in range(task.world)]

    figures = {"seconds": max(log[-1]["at"] for log in logs) - logs[0][0]["at"]}
    if task.marks > 1:
        figures["step_s"] = statistics.fmean(map(_measure_step_s, logs))
    if method == "gossip":
        figures |= _describe_rounds([log[-1] for log in logs])
    return figures


def _measure_step_s(log: Sequence[Line]) -> float:
    """Returns the seconds of a step between the first and the last mark."""
    first, last = log[1], log[-2]
    return float((last["at"] - first["at"]) / (last["step"] - first["step"]))


def _describe_rounds(last_lines: Sequence[Line]) -> dict[str, Any]:
    """Returns the medians over the peers of what they report."""
    rounds = {}
    for name in last_lines[0]["rounds"]:
        values = [line["rounds"][name] for line in last_lines if line["rounds"][name] is not None]
        rounds[name] = statistics.median_low(values) if values else None
    compute_s = max(filter(None, (line["compute_s"] for line in last_lines)), default=None)  # of the slowest
    return {"rounds": rounds, "compute_s": compute_s}
