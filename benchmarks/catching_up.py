"""Measures what a peer that joins or returns costs the others, on links that carry a quarter of a bit for each step.

The model is a random walk with a drift, which Adam trains in steps that sleep. So its mean tells exactly how many steps
it has come: its progress. The links are emulated in network namespaces, which needs Linux, root, `ip` and `tc`.

    setback    the progress that the others have lost in the end, against their own steps
    dip        the largest such drop at any time. It includes a few steps that rounding holds back. Target: at most 5
    mixing     the share of the model that the others average in a second while the peer catches up, relative to the
               time before the fault: their mean, and the lowest. Target for the mean: at least 0.5
    frozen     the same from 2 s after a freeze until the thaw. It has that target if the peers share their work
    after      the same mean in the seconds after the peer has caught up
    seconds    from the peer's start or return until it has averaged along each axis
    models     what its interface has received meanwhile, in float32 models. No optimizer state travels

`start_and_end` counts the bytes that founders with equal weights send before their first step (target: under 0.01 of
the model), and in the final average (target in one group: 0.3 of a float32 all-reduce). All must end with equal bits.

    python benchmarks/catching_up.py     about half an hour; it needs two idle cores
    python benchmarks/catching_up.py --layouts group --work shared --scenarios long_freeze --timeline
"""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import json
import math
import multiprocessing
import os
import random
import re
import signal
import subprocess
import sys
import tempfile
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from multiprocessing.process import BaseProcess
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

import psutil
import torch
import torch._dynamo  # optimizers import it, which would cost each forked peer seconds
from support.links import Link, Links, why_not
from support.report import conclude, make_parser, print_table

from ray_gossip import join

FAULTS = ("join", "replacement", "long_freeze", "short_freeze", "cut", "donor_dies")
ABSENCE_S = {"replacement": 2.0, "long_freeze": 12.0, "short_freeze": 3.0, "cut": 30.0}
DRIFT, LEARNING_RATE = 0.2, 1e-3
SETTLING_S, BASELINE_S, FREEZE_GRACE_S, DEADLINE_S = 7.0, 5.0, 2.0, 90.0
MAX_SETBACK, MIN_MIXING, MAX_START_SHARE, MAX_FINAL_SHARE = 5, 0.5, 0.01, 0.3
LAST_STEPS = 20  # over which the setback is averaged


@dataclass(frozen=True, kw_only=True)
class Setup:
    num_founders: int
    group_size: int
    num_axes: int
    shares_work: bool = False
    num_parameters: int = 500_000
    step_s: float = 0.05
    mbit_per_s: float = 4.0
    num_steps: int = 100_000

    @property
    def model_bytes(self) -> int:
        return 4 * self.num_parameters


LAYOUTS = {
    "group": Setup(num_founders=4, group_size=8, num_axes=1),  # it has room for a joiner
    "grid": Setup(num_founders=8, group_size=4, num_axes=2),
}


class Step(NamedTuple):
    ended_at: float
    progress: float
    received_bytes: int


class Round(NamedTuple):
    """A round in which a peer has averaged."""

    number: int
    snapshot_at: float
    ended_at: float
    allreduce_s: float
    share: float  # of the model


class Ending(NamedTuple):
    start_bytes: int  # sent before the first step
    final_bytes: int  # sent after the last one
    outcome: str | None
    digest: str


class Swarm(ABC):
    """Peers on hosts with limited links. They report through files, because a frozen peer could hold a queue's lock."""

    def __init__(self, setup: Setup, folder: Path) -> None:
        self.setup = setup
        self._folder = folder
        self._events: list[tuple[float, str]] = []

    @abstractmethod
    def start_peer(self) -> int:
        """Starts a peer that calls `train` on the next free host, and returns that host."""

    @abstractmethod
    def limit_links(self) -> None: ...

    @abstractmethod
    def take_away(self, host: int, fault: str, for_s: float) -> None:
        """Causes a fault of `ABSENCE_S`, and returns when it is over."""

    @abstractmethod
    def count_bytes(self, host: int, direction: str) -> int:
        """Returns the bytes that a host's interface has received ("rx") or sent ("tx")."""

    @abstractmethod
    def check_peers(self) -> None:
        """Raises if a peer has failed."""

    def start_founders(self) -> None:
        """Starts the founders, and then limits the links, so that the start is short."""
        founders = range(self.setup.num_founders)
        for _ in founders:
            self.start_peer()
        self.wait_until(lambda: all(self.read(host, "joined") for host in founders), "the founders")

        self.limit_links()
        (self._folder / "begun").touch()
        self.note("training begins")

    def wait_until(self, condition: Callable[[], object], awaited: str) -> None:
        deadline = time.monotonic() + DEADLINE_S
        while not condition():
            self.check_peers()
            if time.monotonic() > deadline:
                raise TimeoutError(f"waited {DEADLINE_S:g} s for {awaited}")
            time.sleep(0.2)

    def note(self, event: str) -> float:
        """Adds an event to the timeline, and returns its time."""
        now = time.monotonic()
        self._events.append((now, event))
        return now

    def read(self, host: int, kind: str) -> list[str]:
        """Returns the complete lines that a peer has written."""
        path = self._folder / f"{host}.{kind}"
        return path.read_text().split("\n")[:-1] if path.exists() else []

    def steps(self, host: int) -> list[Step]:
        return [Step(*json.loads(line)) for line in self.read(host, "steps")]

    def rounds(self, host: int) -> list[Round]:
        return [Round(*json.loads(line)) for line in self.read(host, "rounds")]

    # In a peer's process

    def _write(self, host: int, kind: str, record: object) -> None:
        with (self._folder / f"{host}.{kind}").open("a") as file:
            print(json.dumps(record), file=file)

    def train(self, host: int, *, traffic: Callable[[], tuple[int, int]], **addresses: Any) -> None:
        """Runs a peer.

        Args:
            traffic: returns the bytes that its host has sent and received.
            addresses: arguments of `join`.
        """
        setup = self.setup
        torch.manual_seed(host)
        random.seed(host)

        # With gradients of 1 or -1, each of Adam's steps has the length of the learning rate.
        weights = torch.nn.Parameter(torch.zeros(setup.num_parameters))
        optimizer = torch.optim.Adam([weights], LEARNING_RATE, betas=(0.0, 0.999), fused=True)
        signs = (torch.rand(2 * setup.num_parameters) - (1 + DRIFT) / 2).sign()

        peer = join(
            torch.nn.ParameterList([weights]),
            founders=setup.num_founders,
            config={"gossip": {"group_size": setup.group_size, "rescale": False}},
            **addresses,
        )
        self._write(host, "joined", peer.peer_index)
        while not (self._folder / "begun").exists():
            time.sleep(0.01)

        start_bytes, _ = traffic()
        stepped_at: dict[int, float] = {}
        batches: Any = range(10**6)
        for _ in peer.loader(batches).steps(setup.num_steps) if setup.shares_work else range(setup.num_steps):
            began_at = time.monotonic()
            weights.grad = signs.narrow(0, random.randrange(setup.num_parameters), setup.num_parameters)
            optimizer.step()
            time.sleep(max(0.0, began_at + setup.step_s - time.monotonic()))
            reports = peer.step()

            now = time.monotonic()
            stepped_at[peer.local_step] = began_at
            progress = weights.detach().mean().item() / LEARNING_RATE / DRIFT
            self._write(host, "steps", Step(now, progress, traffic()[1]))
            for report in reports:
                if report.outcome == "averaged":
                    snapshot_at = stepped_at.get(report.local_step, began_at)
                    share = report.fragment_share or 1.0
                    self._write(host, "rounds", Round(report.round, snapshot_at, now, report.allreduce_s, share))

        earlier_bytes, _ = traffic()
        outcome = peer.leave()
        digest = hashlib.sha256(weights.detach().numpy().tobytes()).hexdigest()
        self._write(host, "ending", Ending(start_bytes, traffic()[0] - earlier_bytes, outcome, digest))


class RealSwarm(Swarm):
    """Runs each peer in a process, within a network namespace."""

    def __init__(self, setup: Setup, links: Links, folder: Path) -> None:
        super().__init__(setup, folder)
        self.links = links
        self.processes: list[BaseProcess] = []

        # The machine's default may be BBR, which most hosts lack.
        for place in links.places:
            ip_route = ["ip", "-n", place.namespace, "route"]
            for route in subprocess.check_output(ip_route, text=True).splitlines():
                words = ["change", route.split()[0], "dev", place.interface, "congctl", "cubic"]
                subprocess.run([*ip_route, *words], check=True)

    def start_peer(self) -> int:
        host = len(self.processes)
        process = multiprocessing.get_context("fork").Process(target=self._run_peer, args=[host])
        process.start()
        self.processes.append(process)
        self.wait_until(self._addresses, "the first peer's address")
        return host

    def limit_links(self) -> None:
        self.links.limit(self.setup.mbit_per_s, burst="3kb")

    def take_away(self, host: int, fault: str, for_s: float) -> None:
        if fault == "cut":
            self.links.set(self.links.places[host], "down")
            time.sleep(for_s)
            self.links.set(self.links.places[host], "up")
        else:
            self.send_signal(host, signal.SIGKILL if fault == "replacement" else signal.SIGSTOP)
            time.sleep(for_s)
            self.send_signal(host, signal.SIGCONT)

    def send_signal(self, host: int, number: signal.Signals) -> None:
        """Signals the peer on a host, and all processes that it has started."""
        for pid in subprocess.check_output(["ip", "netns", "pids", self.links.places[host].namespace]).split():
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(pid), number)

    def count_bytes(self, host: int, direction: str) -> int:
        place = self.links.places[host]
        shown = subprocess.check_output(["ip", "-n", place.namespace, "-j", "-s", "link", "show", place.interface])
        return int(json.loads(shown)[0]["stats64"][direction]["bytes"])

    def check_peers(self) -> None:
        for host, process in enumerate(self.processes):
            if process.exitcode not in (None, 0, -signal.SIGKILL):
                raise ChildProcessError(f"the peer on host {host} has failed: {self.read(host, 'log')[-1:]}")

    def print_timeline(self) -> None:
        hosts = range(len(self.processes))
        histories = [(self.steps(host), self.rounds(host)) for host in hosts]
        began_at = self._events[0][0] if self._events else time.monotonic()

        rows = []
        for second in range(0, math.ceil(time.monotonic() - began_at), 2):
            start = began_at + second
            end = start + 2
            cells = []
            for steps, rounds in histories:
                taken = [step for step in steps if step.ended_at < end]
                mixed = mixing_per_s(rounds, start, end) * self.setup.step_s
                cells.append(f"{len(taken)} {taken[-1].progress:4.0f} {mixed:.3f}" if taken else "")
            rows.append([second + 2, *cells, ", ".join(event for at, event in self._events if start <= at < end)])

        header = ["second", *(f"host {host}" for host in hosts), "events"]
        print_table("Own steps, progress, and the share of the model that is averaged in a step's time", header, rows)
        for host in hosts:
            for line in dict.fromkeys(self.read(host, "log")):
                print(f"  host {host}: {line}")

    def _addresses(self) -> list[str]:
        return re.findall(r"/ip4/\S+/p2p/\w+", "\n".join(self.read(0, "log")))[:1]

    def _run_peer(self, host: int) -> None:
        def traffic() -> tuple[int, int]:
            counters = psutil.net_io_counters(pernic=True)[place.interface]
            return counters.bytes_sent, counters.bytes_recv

        place = self.links.places[host]
        place.enter()
        os.dup2(os.open(self._folder / f"{host}.log", os.O_WRONLY | os.O_CREAT, 0o600), sys.stderr.fileno())
        os.environ["XDG_STATE_HOME"] = str(self._folder)  # the peers find the swarm's secret there
        torch.set_num_threads(1)
        self.train(
            host, traffic=traffic, initial_peers=self._addresses(), host_maddrs=[f"/ip4/{place.ip_address}/tcp/0"]
        )


@contextlib.contextmanager
def start_swarm(setup: Setup, *, shows_timeline: bool) -> Iterator[RealSwarm]:
    with Links(setup.num_founders + 1) as links, tempfile.TemporaryDirectory() as folder:
        swarm = RealSwarm(setup, links, Path(folder))
        try:
            swarm.start_founders()
            yield swarm
        finally:
            for host, process in enumerate(swarm.processes):
                process.kill()
                swarm.send_signal(host, signal.SIGKILL)
                process.join()
            if shows_timeline:
                swarm.print_timeline()


def measure_setback(steps_by_peer: Sequence[Sequence[Step]]) -> dict[str, float]:
    """Returns the lasting and the largest drop of the peers' mean progress minus their mean number of steps.

    Rounds among these peers keep that mean, whereas a single peer loses whenever it is a little faster than the others.
    Each step adds 1, because the gain is off: it would hide a loss.
    """
    changes = sorted(
        (later.ended_at, (later.progress - earlier.progress - 1) / len(steps_by_peer))
        for steps in steps_by_peer
        for earlier, later in itertools.pairwise(steps)
    )
    leads = [*itertools.accumulate((change for _, change in changes), initial=0.0)]
    dip = max(best - lead for best, lead in zip(itertools.accumulate(leads, max), leads, strict=True))
    return {"setback": -fmean(leads[-LAST_STEPS * len(steps_by_peer) :]), "dip": dip}


def mixing_per_s(rounds: Sequence[Round], start: float, end: float) -> float:
    """Returns the share of the model that was averaged in a second. An all-reduce at the border counts in part."""
    total = 0.0
    for each in rounds:
        duration_s = max(each.allreduce_s, 1e-3)
        overlap_s = min(end, each.ended_at) - max(start, each.ended_at - duration_s)
        total += each.share * max(0.0, overlap_s) / duration_s
    return total / (end - start)


def find_catch_up(rounds: Sequence[Round], *, since: float, num_axes: int) -> float:
    """Returns when a peer had averaged along each axis, or infinity. A round from before its return does not count."""
    axes = set()
    for each in rounds:
        if each.snapshot_at >= since:
            axes.add(each.number % num_axes)
            if len(axes) == num_axes:
                return each.ended_at
    return math.inf


class Arrival(NamedTuple):
    """The moment at which a peer starts or returns."""

    host: int
    at: float
    received_bytes: int


def cause_fault(swarm: Swarm, fault: str) -> Arrival:
    """Takes the last founder away if the fault does so. Then it lets that peer return, or starts a new one."""
    host = swarm.setup.num_founders - 1
    if fault in ABSENCE_S:
        swarm.take_away(host, fault, ABSENCE_S[fault])
    if fault in ("join", "replacement", "donor_dies"):
        host = swarm.start_peer()
    return Arrival(host, swarm.note(f"host {host} arrives"), swarm.count_bytes(host, "rx"))


def kill_donor(swarm: RealSwarm, joiner: int) -> None:
    """Kills the busiest donor once a third of a model has arrived. In rounds, a peer receives as much as it sends."""

    def surplus_bytes(host: int) -> int:
        return swarm.count_bytes(host, "tx") - swarm.count_bytes(host, "rx")

    earlier = {host: surplus_bytes(host) for host in range(swarm.setup.num_founders)}
    swarm.wait_until(lambda: swarm.count_bytes(joiner, "rx") > swarm.setup.model_bytes / 3, "the download")
    donor = max(earlier, key=lambda host: surplus_bytes(host) - earlier[host])
    swarm.send_signal(donor, signal.SIGKILL)
    swarm.note(f"host {donor} is killed")


def measure_fault(swarm: RealSwarm, fault: str, *, after_s: float) -> dict[str, Any]:
    time.sleep(SETTLING_S + BASELINE_S)
    fault_at = swarm.note(fault)
    arrival = cause_fault(swarm, fault)
    if fault == "donor_dies":
        kill_donor(swarm, arrival.host)

    def caught_up_at() -> float:
        return find_catch_up(swarm.rounds(arrival.host), since=arrival.at, num_axes=swarm.setup.num_axes)

    swarm.wait_until(lambda: math.isfinite(caught_up_at()), "the peer to catch up")
    swarm.note("caught up")
    back_at = caught_up_at()
    time.sleep(after_s)  # an old model does its harm only now, one fragment in each round

    if any(process.exitcode not in (None, -signal.SIGKILL) for process in swarm.processes):
        raise ChildProcessError("a peer has ended early; --timeline shows why")
    others = [host for host, process in enumerate(swarm.processes) if host != arrival.host and process.is_alive()]
    rounds = {host: swarm.rounds(host) for host in others}
    usual = {host: mixing_per_s(rounds[host], fault_at - BASELINE_S, fault_at) for host in others}
    if not all(usual.values()):
        raise TimeoutError(f"a founder did not average in the {BASELINE_S:g} s before the fault")

    def relative_mixing(start: float, end: float) -> list[float]:
        return [mixing_per_s(rounds[host], start, end) / usual[host] for host in others]

    mixing = relative_mixing(arrival.at, back_at)
    frozen = relative_mixing(fault_at + FREEZE_GRACE_S, arrival.at) if fault.endswith("freeze") else []
    steps = [[step for step in swarm.steps(host) if step.ended_at >= fault_at] for host in others]
    received_bytes = next(step.received_bytes for step in swarm.steps(arrival.host) if step.ended_at >= back_at)
    return {
        **measure_setback(steps),
        "mixing": fmean(mixing),
        "lowest": min(mixing),
        "frozen": fmean(frozen) if frozen else None,
        "frozen_lowest": min(frozen, default=None),
        "after": fmean(relative_mixing(back_at, back_at + after_s)),
        "seconds": back_at - arrival.at,
        "models": (received_bytes - arrival.received_bytes) / swarm.setup.model_bytes,
    }


def measure_start_and_end(swarm: Swarm) -> dict[str, Any]:
    """Returns the bytes of an average founder, with the headers of its packets."""
    setup = swarm.setup
    hosts = range(setup.num_founders)
    swarm.wait_until(lambda: all(swarm.read(host, "ending") for host in hosts), "the final average")
    endings = [Ending(*json.loads(swarm.read(host, "ending")[0])) for host in hosts]

    start_bytes = round(fmean(each.start_bytes for each in endings))
    final_bytes = round(fmean(each.final_bytes for each in endings))
    allreduce_bytes = 2 * (1 - 1 / setup.num_founders) * setup.model_bytes
    return {
        "start_bytes": start_bytes,
        "of_model": start_bytes / setup.model_bytes,
        "final_bytes": final_bytes,
        "of_allreduce": final_bytes / allreduce_bytes,
        "outcomes": ", ".join(sorted({str(each.outcome) for each in endings})),
        "same_bits": len({each.digest for each in endings}) == 1,
    }


def measure(setup: Setup, scenario: str, *, after_s: float, shows_timeline: bool) -> dict[str, Any]:
    if scenario in FAULTS:
        with start_swarm(setup, shows_timeline=shows_timeline) as swarm:
            return measure_fault(swarm, scenario, after_s=after_s)

    # The DHT's bytes must be few beside the model's. The link still carries a quarter of a bit.
    large = replace(setup, num_parameters=8_000_000, step_s=0.2, mbit_per_s=16.0, num_steps=50)
    with start_swarm(large, shows_timeline=shows_timeline) as swarm:
        return measure_start_and_end(swarm)


def find_missed_targets(setup: Setup, scenario: str, found: dict[str, Any]) -> Iterator[str]:
    if scenario in FAULTS:
        if found["dip"] > MAX_SETBACK:
            yield f"the others are set back by {found['dip']:.1f} steps"
        is_awaited = scenario == "short_freeze" and not setup.shares_work  # equal steps wait for it, as DDP would
        if found["mixing"] < MIN_MIXING and not is_awaited:
            yield f"the others mix {found['mixing']:.2f} times as much while the peer catches up"
        if setup.shares_work and found["frozen"] is not None and found["frozen"] < MIN_MIXING:
            yield f"the others mix {found['frozen']:.2f} times as much while the peer is frozen"
        return

    if found["of_model"] >= MAX_START_SHARE:
        yield f"a founder sends {found['of_model']:.3f} of the model before its first step"
    if setup.num_axes == 1 and found["of_allreduce"] > MAX_FINAL_SHARE:
        yield f"the final average sends {found['of_allreduce']:.2f} of a float32 all-reduce"
    if not found["same_bits"]:
        yield "the peers end with different models"


def main() -> int:
    parser = make_parser(__doc__)
    selections = {"--layouts": [*LAYOUTS], "--work": ["equal", "shared"], "--scenarios": [*FAULTS, "start_and_end"]}
    for option, choices in selections.items():
        parser.add_argument(option, nargs="+", choices=choices, default=choices, help="default: all")
    parser.add_argument("--founders", type=int, help="instead of 4 or 8; with 7, a joiner completes the grid")
    parser.add_argument("--after-s", type=float, default=6.0, help="training time after the peer has caught up")
    parser.add_argument("--timeline", action="store_true", help="print a timeline and the peers' notices")
    options = parser.parse_args()
    if reason := why_not(Link(mbit_per_s=4.0)):
        parser.error(reason)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that no frozen peer and no namespace stays behind

    figures, failures = {}, []
    for layout, work, scenario in itertools.product(options.layouts, options.work, options.scenarios):
        name = f"{layout}, {work}, {scenario}"
        setup = LAYOUTS[layout]
        setup = replace(setup, shares_work=work == "shared", num_founders=options.founders or setup.num_founders)
        try:
            found = measure(setup, scenario, after_s=options.after_s, shows_timeline=options.timeline)
        except (TimeoutError, ChildProcessError) as error:
            failures.append(f"{name}: {error}")
            continue

        figures[name] = found
        failures += [f"{name}: {missed}" for missed in find_missed_targets(setup, scenario, found)]
        cells = {key.replace("_", " "): value for key, value in found.items() if value is not None}
        print_table(name, [*cells], [[*cells.values()]])
    return conclude(figures, failures)


if __name__ == "__main__":
    sys.exit(main())
