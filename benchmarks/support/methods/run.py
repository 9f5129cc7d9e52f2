"""Runs one method once, and evaluates the parameters that its processes saved."""

from __future__ import annotations

import contextlib
import json
import math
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
from typing import Any

import psutil
import torch

from ray_gossip.swarm.access.secret_file import TEXT
from support.links import Link, Links, Place
from support.methods import forks
from support.methods.catalogue import Method
from support.methods.task import KILLED_RANK, Task
from support.methods.workloads import build_workload
from support.processes import ProcessTag
from support.training import State, mean_state

POLL_S = 0.1
SILENT_S = 600.0  # a run is given up when no process has logged anything for this long
ADDRESS = re.compile(r"initial_peers: (/ip[46]/\S+)")
LOCALHOST = Place("", "127.0.0.1", "")
CURVE_EVERY = 4  # the snapshots of a curve are evaluated on every n-th test sample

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
        paths = [self._method.folder, forks.BENCHMARKS, *sys.path]
        environment = self._tag.environment() | {
            TEXT: secrets.token_hex(32),
            "PYTHONPATH": os.pathsep.join(str(Path(path).absolute()) for path in paths if path is not None),
        }
        for rank, place in enumerate(self._places):
            task = replace(self._task, rank=rank, ip_address=place.ip_address, interface=place.interface)
            process = forks.start(
                f"support.methods.{self._method.program}",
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

    def load_mean(self, ranks: Sequence[int], mark: int) -> State:
        """Returns the mean of these ranks' parameters at a mark."""
        return mean_state([torch.load(self._folder / f"state-{rank}-{mark}.pt", weights_only=True) for rank in ranks])

    def _forward_address(self) -> None:
        """Publishes the address that the first ray_gossip peer has printed, as a user would copy it."""
        if not (self._folder / "address").exists() and (found := ADDRESS.search(self._output(0))):
            self._task.publish("address", json.dumps([found[1]]))

    def _output(self, rank: int) -> str:
        path = self._folder / f"output-{rank}"
        return path.read_text(errors="replace") if path.exists() else ""


def perform(method: Method, task: Task, link: Link | None, *, is_timing: bool = False) -> dict[str, Any]:
    """Trains with one method, and returns the figures of its row in the JSON file.

    Args:
        link: that of each process, in a network namespace of its own. None: all use 127.0.0.1.
        is_timing: only measure a step, between the first and the last mark.
    """
    with contextlib.ExitStack() as opened:
        task = replace(task, folder=opened.enter_context(tempfile.TemporaryDirectory()))
        places = [LOCALHOST] * task.num_processes
        if link is not None:
            places = opened.enter_context(Links(task.num_processes, link)).places
        ranks = [rank for rank in range(task.num_processes) if not task.replaces_a_peer or rank != KILLED_RANK]
        with Processes(method, task, places) as processes:
            processes.wait(ranks)
        logs = [processes.lines(rank) for rank in range(task.num_processes)]
        if is_timing:
            return _measure_step(logs)
        figures = _measure_run(logs, ranks) | _evaluate(processes, task, ranks)
        if "rounds" in logs[0][-1]:
            figures |= _describe_rounds(method, [logs[rank][-1] for rank in ranks])
        return figures


def _measure_step(logs: Sequence[Sequence[Line]]) -> dict[str, Any]:
    """Returns the seconds of a step, and the megabytes that all processes send in it."""
    spans = [(log[1], log[-2]) for log in logs]
    num_steps = spans[0][1]["step"] - spans[0][0]["step"]
    megabytes = _megabytes(spans)
    return {
        "timed_steps": num_steps,
        "step_s": statistics.fmean(last["at"] - first["at"] for first, last in spans) / num_steps,
        "step_megabytes": None if megabytes is None else megabytes / num_steps,
    }


def _measure_run(logs: Sequence[Sequence[Line]], ranks: Sequence[int]) -> dict[str, Any]:
    """Returns time and traffic from the first step to the final model, and the speed of the steps alone."""
    spans = [(logs[rank][0], logs[rank][-2]) for rank in ranks if len(logs[rank]) > 2]
    speeds = [(last["step"] - first["step"]) / (last["at"] - first["at"]) for first, last in spans]
    return {
        "seconds": max(log[-1]["at"] for log in logs) - logs[0][0]["at"],
        "steps_per_s": statistics.fmean(speeds),
        "megabytes": _megabytes([(log[0], log[-1]) for log in logs]),
        "samples": sum(log[-1]["samples"] for log in logs),
    }


def _megabytes(spans: Sequence[tuple[Line, Line]]) -> float | None:
    if spans[0][0]["sent"] is None:
        return None
    return float(sum(last["sent"] - first["sent"] for first, last in spans) / 1e6)


def _evaluate(processes: Processes, task: Task, ranks: Sequence[int]) -> dict[str, Any]:
    """Returns the score of the final model, and the loss of the processes' mean at each mark."""
    workload = build_workload(task)
    began = processes.lines(0)[0]["at"]
    curve = []
    for mark in range(task.marks) if task.marks > 1 else ():
        reached = {rank: line for rank in ranks for line in processes.lines(rank) if line["mark"] == mark}
        curve.append(
            {
                "step": reached[0]["step"],
                "seconds": max(line["at"] for line in reached.values()) - began,
                "loss": workload.evaluate(processes.load_mean(list(reached), mark), every=CURVE_EVERY).loss,
            }
        )
    score = workload.evaluate(processes.load_mean(ranks, task.marks))
    norm = math.hypot(*(each.norm().item() for each in workload.network.parameters() if each.requires_grad))
    return {**score._asdict(), "norm": norm, "curve": curve}


def _describe_rounds(method: Method, last_lines: Sequence[Line]) -> dict[str, Any]:
    """Returns the medians over the peers of what they report. Raises Failed if one ran the wrong version."""
    for line in last_lines:
        if method.folder is not None and Path(line["package"]).parent != method.folder:
            raise Failed(f"a peer imported {line['package']} instead of the package in {method.folder}")
    rounds = {}
    for name in last_lines[0]["rounds"]:
        values = [line["rounds"][name] for line in last_lines if line["rounds"][name] is not None]
        rounds[name] = statistics.median_low(values) if values else None
    compute_s = max(filter(None, (line["compute_s"] for line in last_lines)), default=None)  # of the slowest
    return {"rounds": rounds, "compute_s": compute_s, "final": sorted({line["final"] for line in last_lines})}
