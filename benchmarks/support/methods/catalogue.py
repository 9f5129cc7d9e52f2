"""The methods that `compare.py` and `slow_peers.py` compare, and the conditions of `compare.py`."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

OURS, EARLIER, DDP, DILOCO, LOCAL_SGD = "ray_gossip", "earlier", "DDP", "DiLoCo", "LocalSGD"
PLAIN = "plain mean"  # ray_gossip with these settings:
PLAIN_SETTINGS = {"rescale": False, "average_second_moments": False}
BF16 = "DDP-bf16"  # with bf16_compress_hook
POWER_SGD = {f"PowerSGD-{rank}": rank for rank in (1, 2, 4, 8, 16, 32, 64)}  # DDP with powerSGD_hook, by its rank
POWER_SGD_START = 0.1  # the share of the steps before it compresses; its default of 1,000 steps would be all of them
# Every process waits for every round, so the loss depends neither on the link nor on the time of a step.
SYNCHRONOUS = (DDP, BF16, *POWER_SGD, DILOCO)
LOSS_ONLY = "loss only"  # in place of a condition: a synchronous method without a limit and without sleeping
SHORTER = {f"{share:.0%} of the steps": share for share in (0.75, 0.5)}  # the same for DDP, with a shorter schedule


@dataclass(frozen=True)
class Method:
    program: str  # a module of this package
    folder: Path | None = None  # comes first on PYTHONPATH


def find_method(name: str, *, extras: Path | None = None, earlier: Path | None = None) -> Method:
    """Returns how to run a method. Raises SystemExit if the folder that it needs is missing."""
    if name == EARLIER:
        if earlier is None or not (earlier / "ray_gossip" / "__init__.py").is_file():
            raise SystemExit("pass --earlier FOLDER, with a checkout of ray_gossip")
        return Method("gossip", earlier.resolve())
    if name in (DILOCO, LOCAL_SGD):
        if extras is None or not (extras / "torchft").is_dir():
            raise SystemExit(
                f"{name} needs torchft in --extras FOLDER: see benchmarks/support/methods/requirements.txt"
            )
        return Method("torchft_local", extras.resolve())
    return Method("gossip" if name in (OURS, PLAIN) else "ddp")


@dataclass(frozen=True)
class Condition:
    round_steps: int = 0  # the local steps that an uncompressed round takes on the link; 0: no limit
    peers: int = 4
    gossip: dict[str, Any] = field(default_factory=dict)
    replaces_a_peer: bool = False
    stall: float = 1.0  # see `Task`
    jitter: float = 0.0

    def applies_to(self, method: str) -> bool:
        return method not in SYNCHRONOUS or self == Condition(self.round_steps, self.peers)


CONDITIONS = {
    "fast": Condition(),
    "medium": Condition(round_steps=2),
    "narrow": Condition(round_steps=6),
    "slow": Condition(round_steps=16),
    "slower": Condition(round_steps=64),
    "pairs": Condition(round_steps=16, peers=8, gossip={"group_size": 2}),
    "eight": Condition(peers=8),
    "fours": Condition(peers=8, gossip={"group_size": 4}),
    "fours-straggler": Condition(peers=8, gossip={"group_size": 4}, stall=5),
    "fours-jitter": Condition(peers=8, gossip={"group_size": 4}, jitter=0.05),
    "random-pairs": Condition(peers=8, gossip={"group_size": 2, "schedule": "random"}),
    "alpha": Condition(peers=8, gossip={"alpha": 0.9}),
    "sixteen": Condition(peers=16),
    "grid": Condition(peers=16, gossip={"group_size": 4}),
    "straggler": Condition(stall=6),
    "replaced": Condition(replaces_a_peer=True),
}
