"""Runs one method under one condition, and evaluates the parameters that its processes saved."""

from __future__ import annotations

import contextlib
import json
import math
import os
import re
import secrets
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import psutil
import torch

from ray_gossip import data
from ray_gossip.gossip.secret_file import TEXT
from ray_gossip.training.eval_mode import eval_mode
from support.links import Link, Links, Place, why_not
from support.methods.catalogue import Condition, Method
from support.methods.task import Task
from support.processes import ProcessTag
from support.training import State, build_model, mean_state

BENCHMARKS = Path(__file__).parents[2]
START_S, SAVE_S, POLL_S = 240.0, 15.0, 0.2
MEMORY_S = 5.0  # between two samples of the memory
MAX_SLOWDOWN = 30.0  # a method is given up after this multiple of the time that its local steps sleep
REAL_STEP_S = 5.0  # the time allowed for a local step that does not sleep
ADDRESS = re.compile(r"initial_peers: (/ip[46]/\S+)")
LIBRARIES = re.compile(r"/\S+/site-packages/")  # removed from messages, because results are published
LOCALHOST = Place("", "127.0.0.1", "lo")
FOREVER = 10**9
SUBSET_SIZE = 1000  # test samples per evaluation; the final averaged model is evaluated on all


@dataclass(frozen=True)
class Mark:
    """The progress of all processes at one snapshot."""

    seconds: float  # since all had started; mean over the processes
    samples: int  # of all processes
    megabytes: float | None  # sent by all so far
    own: tuple[float, ...]  # accuracy of each process's own model
    merged: float  # accuracy of the averaged model


@dataclass(frozen=True)
class Outcome:
    """The results of one run. The field names are the keys of a row in the JSON file."""

    why_not: str = ""  # why the method was skipped or failed
    start_s: float = math.nan  # from the start of the processes to the first local step of the last one
    seconds: float = math.nan  # of training, of the slowest
    samples_per_s: float = math.nan  # of all processes
    megabytes: float | None = None  # sent by all
    memory_mb: float = math.nan  # peak, per rank, including its helper processes
    marks: tuple[Mark, ...] = ()
    accuracy: float | None = None  # of a timed run: of the averaged model of the processes that were not killed
    ended: str = ""  # the first process that crashed without being killed, and its last line of output


class Failed(Exception):
    """A method crashed or timed out."""


def perform(method: Method, task: Task, condition: Condition, *, seconds: float, extras: Path | None) -> Outcome:
    """Trains with one method under one condition, and evaluates the result.

    Args:
        task: the task of rank 0.
        seconds: the training time, if the condition is timed.
        extras: a folder with the packages of `requirements.txt`.
    """
    world = 1 if method.is_single_process else task.world
    # Ray Train's ranks and Ray's own processes share one address
    places_needed = 1 if method.starts_own_ranks else world
    if reason := condition.excludes(method):
        return Outcome(why_not=reason)
    no_namespaces = why_not(condition.link)
    if no_namespaces and condition.link != Link():
        return Outcome(why_not=no_namespaces)
    steps = FOREVER if condition.is_timed else task.steps * task.world // world
    task = replace(task, world=world, steps=steps, slowness=condition.slowness)
    task = replace(task, seconds=seconds if condition.is_timed else None)
    with contextlib.ExitStack() as opened:
        folder = Path(opened.enter_context(tempfile.TemporaryDirectory()))
        places = [LOCALHOST] * places_needed
        if not no_namespaces and not condition.is_one_machine:
            places = opened.enter_context(Links(places_needed, condition.link)).places
        task = replace(task, folder=str(folder))
        processes = opened.enter_context(Processes(method, task, places, extras))
        try:
            return _measure(processes, task, condition, seconds=seconds)
        except Failed as why:
            return Outcome(why_not=str(why))


class Processes:
    """A context manager for the processes of one run."""

    def __init__(self, method: Method, task: Task, places: Sequence[Place], extras: Path | None) -> None:
        self._method, self._task, self.places = method, task, places
        self._tag, self._folder = ProcessTag(), Path(task.folder)
        self._counts_bytes = not method.starts_own_ranks
        self._memory_mb, self._sampled_at = math.nan, -math.inf
        self._paths = [str(BENCHMARKS), *([str(extras)] if method.needs else []), *sys.path]
        self.started_at = time.time()
        self.all: list[subprocess.Popen[bytes]] = []

    def __enter__(self) -> Processes:
        secret = secrets.token_hex(32)
        for rank, place in enumerate(self.places):
            interface = place.interface if place.namespace and self._counts_bytes else ""
            task = replace(self._task, rank=rank, ip_address=place.ip_address, interface=interface)
            words = [sys.executable, "-m", f"support.methods.{self._method.program}", task.text()]
            with (self._folder / f"output-{rank}").open("wb") as output:
                self.all.append(
                    subprocess.Popen(
                        place.command(words) if place.namespace else words,
                        cwd=BENCHMARKS,
                        env={
                            **self._tag.environment(),
                            **(place.environment if place.namespace else {}),
                            TEXT: secret,
                            "PYTHONPATH": os.pathsep.join(self._paths),
                        },
                        stdin=subprocess.DEVNULL,
                        stdout=output,
                        stderr=output,
                    )
                )
        return self

    def terminate(self) -> None:
        for process in self.all:
            if process.poll() is None:
                process.terminate()  # Ray then ends the processes that it started

    def __exit__(self, *_: object) -> None:
        self.terminate()
        for process in self.all:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(timeout=10.0)
        for each in [*self._tag.processes()]:
            with contextlib.suppress(psutil.NoSuchProcess):
                each.kill()
        for process in self.all:
            process.kill()
            process.wait()
        if leaked := self._tag.leaked():
            raise RuntimeError(f"processes are still running: {', '.join(leaked)}")

    def first_crash(self, *, but: int | None = None) -> str:
        """Describes the first process other than rank `but` that has crashed, or returns an empty string."""
        for rank, process in enumerate(self.all):
            if process.poll() and rank != but:
                return f"rank {rank} exited with {process.returncode}: {self._last_line(rank)}"
        return ""

    def forward_address(self) -> None:
        """Publishes the address that the first ray_gossip peer has printed, as a user would copy it."""
        address = self._folder / "address"
        if self._method.program == "gossip" and not address.exists():
            found = ADDRESS.search((self._folder / "output-0").read_text(errors="replace"))
            if found is not None:
                self._task.publish("address", json.dumps([found[1]]))

    def _last_line(self, rank: int) -> str:
        lines = (self._folder / f"output-{rank}").read_text(errors="replace").splitlines()
        written = [line.strip() for line in lines if line.strip()]
        return LIBRARIES.sub("", written[-1])[:300] if written else "no output"

    def lines(self) -> dict[int, list[dict[str, Any]]]:
        """Returns the progress that each rank has logged so far."""
        found = {}
        for rank in range(self._task.world):
            path = self._folder / f"log-{rank}.jsonl"
            whole = path.read_text().rpartition("\n")[0] if path.exists() else ""
            found[rank] = [json.loads(line) for line in whole.splitlines()]
        return found

    def memory_mb(self) -> float:
        """Returns the peak proportional set size per rank so far, including helper processes."""
        if time.monotonic() < self._sampled_at + MEMORY_S:
            return self._memory_mb
        total, self._sampled_at = 0, time.monotonic()
        for process in self._tag.processes():
            with contextlib.suppress(psutil.Error):
                total += process.memory_full_info().pss
        mean = total / self._task.world / 1e6
        self._memory_mb = mean if math.isnan(self._memory_mb) else max(mean, self._memory_mb)
        return self._memory_mb

    def megabytes(self) -> float | None:
        if not all(place.namespace for place in self.places) or not self._counts_bytes:
            return None
        return sum(place.bytes_sent() for place in self.places) / 1e6


def _measure(processes: Processes, task: Task, condition: Condition, *, seconds: float) -> Outcome:
    for _ in _until(processes, time.monotonic() + START_S, "not all processes took a local step"):
        if all(logged and logged[-1]["step"] > 0 for logged in processes.lines().values()):
            break
    lines = processes.lines()
    began = max(logged[0]["at"] for logged in lines.values())
    start_s = began - processes.started_at
    if condition.is_timed:
        return _measure_timed(processes, task, condition, seconds=seconds, start_s=start_s)
    longest_s = task.steps * (MAX_SLOWDOWN * task.step_s if task.step_s else REAL_STEP_S)
    memory_mb = math.nan
    for _ in _until(processes, time.monotonic() + START_S + longest_s, "training did not finish"):
        # The time that a process takes to exit after its training is not measured.
        if all(logged[-1]["mark"] == task.marks for logged in processes.lines().values()):
            break
        memory_mb = processes.memory_mb()
    sent = processes.megabytes()
    lines = processes.lines()
    ended = max(logged[-1]["at"] for logged in lines.values())
    done = sum(logged[-1]["samples"] for logged in lines.values())
    return Outcome(
        start_s=start_s,
        seconds=ended - began,
        samples_per_s=done / (ended - began),
        megabytes=sent,
        memory_mb=memory_mb,
        marks=tuple(_marks(task, lines, began)),
    )


def _measure_timed(
    processes: Processes, task: Task, condition: Condition, *, seconds: float, start_s: float
) -> Outcome:
    """Returns samples per second and accuracy of a training that lasts a fixed time."""
    since, killed, memory_mb, ended = time.time(), None, math.nan, ""
    while time.time() < since + seconds and any(process.poll() is None for process in processes.all):
        if condition.kills and killed is None and time.time() > since + seconds / 3:
            killed = processes.lines()[1][0]["pid"]
            os.kill(killed, signal.SIGKILL)
        ended = ended or processes.first_crash(but=None if killed is None else 1)
        if ended and killed is None:
            raise Failed(ended)
        memory_mb = processes.memory_mb()
        time.sleep(POLL_S)
    seen = 0
    for logged in processes.lines().values():
        inside = [line["samples"] for line in logged if since <= line["at"] <= since + seconds]
        seen += inside[-1] - inside[0] if inside else 0
    ended = ended or processes.first_crash(but=None if killed is None else 1)
    ranks = [rank for rank in range(task.world) if killed is None or rank != 1]
    return Outcome(
        start_s=start_s,
        seconds=seconds,
        samples_per_s=seen / seconds,
        memory_mb=memory_mb,
        accuracy=_final_accuracy(processes, task, ranks),
        ended=ended,
    )


def _final_accuracy(processes: Processes, task: Task, ranks: Sequence[int]) -> float | None:
    """Returns the accuracy of the mean of these ranks' final parameters, or None if one of them hangs."""
    deadline = time.monotonic() + SAVE_S
    while not all(any(line["mark"] == task.marks for line in processes.lines()[rank]) for rank in ranks):
        if time.monotonic() > deadline:
            return None
        time.sleep(POLL_S)
    processes.terminate()  # the evaluation needs the cores
    return Evaluator(task).accuracy(mean_state([load_state(task, rank, task.marks) for rank in ranks]))


def _until(processes: Processes, deadline: float, why: str) -> Iterator[None]:
    """Yields at regular intervals. Raises Failed at the deadline, or when a process crashes."""
    began = time.monotonic()
    while True:
        processes.forward_address()
        if ended := processes.first_crash():
            raise Failed(ended)
        yield
        if time.monotonic() > deadline:
            raise Failed(f"{why} within {deadline - began:.0f} s")
        time.sleep(POLL_S)


class Evaluator:
    """Evaluates saved parameters on the test split."""

    def __init__(self, task: Task) -> None:
        config = task.config()
        dataset = data.load(config.data)
        self._network = build_model(config, dataset)
        self._inputs = data.Normaliser(dataset.scale, device=torch.device("cpu"))(dataset.test_inputs)
        self._labels = dataset.test_labels

    def accuracy(self, state: State, *, on_subset: bool = False) -> float:
        """Returns the accuracy on all test samples, or on at most `SUBSET_SIZE` of them."""
        self._network.load_state_dict(state)
        every = math.ceil(len(self._inputs) / SUBSET_SIZE) if on_subset else 1
        batches = zip(torch.split(self._inputs[::every], 100), torch.split(self._labels[::every], 100), strict=True)
        with eval_mode(self._network), torch.no_grad():
            right = [(self._network(inputs).argmax(dim=1) == labels).float() for inputs, labels in batches]
        return torch.cat(right).mean().item()


def load_state(task: Task, rank: int, mark: int) -> State:
    state: State = torch.load(Path(task.folder) / f"state-{rank}-{mark}.pt", weights_only=True)
    return state


def _marks(task: Task, lines: dict[int, list[dict[str, Any]]], began: float) -> Iterator[Mark]:
    """Evaluates the snapshots that all ranks have saved."""
    evaluator = Evaluator(task)
    by_mark: defaultdict[int, list[dict[str, Any]]] = defaultdict(list)
    for logged in lines.values():
        for line in logged:
            if line["mark"] is not None:
                by_mark[line["mark"]].append(line)
    for mark, reached in sorted(by_mark.items()):
        if len(reached) < task.world:
            continue
        states = [load_state(task, rank, mark) for rank in range(task.world)]
        yield Mark(
            seconds=statistics.fmean(line["at"] for line in reached) - began,
            samples=sum(line["samples"] for line in reached),
            megabytes=sum(line["sent"] for line in reached) / 1e6 if reached[0]["sent"] is not None else None,
            own=tuple(evaluator.accuracy(state, on_subset=True) for state in states),
            merged=evaluator.accuracy(mean_state(states), on_subset=mark != task.marks),
        )
