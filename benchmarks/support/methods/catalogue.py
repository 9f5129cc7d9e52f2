"""The methods that `compare.py` compares, and the conditions under which they run."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from support.links import Link


@dataclass(frozen=True)
class Method:
    program: str  # a module of this package
    variant: str = ""
    needs: str = ""  # a package that `.[dev]` does not install
    is_single_process: bool = False  # one process takes the local steps of all
    starts_own_ranks: bool = False  # all ranks share one address, so their traffic is not counted

    def why_not(self, extras: Path | None) -> str:
        """Returns why the method cannot run on this machine, or an empty string if it can."""
        if not self.needs or (extras is not None and (extras / self.needs).is_dir()):
            return ""
        return f"{self.needs} is not installed: see benchmarks/support/methods/requirements.txt"


METHODS = {
    "ours": Method("gossip", "default"),
    "ours, all": Method("gossip", "all"),
    "ours, every 5 steps": Method("gossip", "5"),
    "ours, every 20 steps": Method("gossip", "20"),
    "ours, fp16": Method("gossip", "fp16"),
    "ours, int8": Method("gossip", "int8"),
    "no communication": Method("alone"),
    "one process": Method("alone", is_single_process=True),
    "hivemind, local updates": Method("hivemind_optimizer", "local"),
    "hivemind, gradients": Method("hivemind_optimizer", "gradients"),
    "DDP": Method("ddp", "ddp"),
    "DDP, fp16": Method("ddp", "fp16"),
    "Ray Train, DDP": Method("ray_train", starts_own_ranks=True),
    "post-local SGD": Method("ddp", "post-local"),
    "torchft, LocalSGD": Method("torchft_local", "local", needs="torchft"),
    "torchft, DiLoCo": Method("torchft_local", "diloco", needs="torchft"),
}


FAST = Link()


@dataclass(frozen=True)
class Condition:
    name: str
    slowness: float = 1.0  # of the last process
    kills: bool = False  # the second process, after a third of the time
    link: Link = FAST
    is_one_machine: bool = False  # otherwise each process has its own network namespace

    @property
    def is_timed(self) -> bool:
        """Whether training lasts a fixed time instead of a fixed number of local steps."""
        return self.kills or self.slowness != 1.0

    def excludes(self, method: Method) -> str:
        """Returns why this condition does not apply to a method, or an empty string if it does."""
        if self.link != FAST and (method.starts_own_ranks or method.is_single_process):
            return "not run, because its processes share one address"
        if self.is_timed and method.is_single_process:
            return "not run, because there is no second process"
        if self.kills and method.starts_own_ranks:
            return "not run, because it restarts from a checkpoint"
        return ""


CONDITIONS = {
    each.name: each
    for each in (
        Condition("quiet"),
        Condition("one machine", is_one_machine=True),
        Condition("slow 3", slowness=3.0),
        Condition("slow 10", slowness=10.0),
        Condition("killed", kills=True),
        Condition("100 Mbit", link=Link(mbit_per_s=100.0)),
        Condition("10 Mbit", link=Link(mbit_per_s=10.0)),
        Condition("10 Mbit far", link=Link(mbit_per_s=10.0, delay_ms=20.0, loss=0.01)),
    )
}
