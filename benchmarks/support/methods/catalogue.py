"""The methods that `compare.py` and `slow_peers.py` compare, and the conditions of `compare.py`."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

OURS, EARLIER, DDP, DILOCO, LOCAL_SGD = "ray_gossip", "earlier", "DDP", "DiLoCo", "LocalSGD"
RESCALED = "rescaled"  # ray_gossip with these settings:
RESCALED_SETTINGS = {"rescale": True, "steps": 1, "overlap": False, "compression": "4bit"}
# Every process waits for every round, so the loss depends neither on the link nor on the time of a step.
SYNCHRONOUS = (DDP, DILOCO)
LOSS_ONLY = "loss only"  # in place of a condition: a synchronous method without a limit and without sleeping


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
    return Method("gossip" if name in (OURS, RESCALED) else "ddp")


@dataclass(frozen=True)
class Condition:
    round_steps: int = 0  # the local steps that an uncompressed round takes on the link; 0: no limit
    peers: int = 4
    group_size: int | None = None
    replaces_a_peer: bool = False

    def applies_to(self, method: str) -> bool:
        return method not in SYNCHRONOUS or (self.group_size is None and not self.replaces_a_peer)


CONDITIONS = {
    "fast": Condition(),
    "slow": Condition(round_steps=16),
    "slower": Condition(round_steps=64),
    "pairs": Condition(round_steps=16, peers=8, group_size=2),
    "replaced": Condition(round_steps=16, replaces_a_peer=True),
}
