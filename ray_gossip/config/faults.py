"""The `faults:` section."""

from __future__ import annotations

import random
from typing import Annotated, Any, Literal

from pydantic import Field, model_validator

from ray_gossip.config.section import Count, Seconds, Section

FaultKind = Literal["kill", "stop", "slow", "sidecar", "p2pd", "drop"]
TIMED_FAULTS: tuple[FaultKind, ...] = ("slow", "drop")  # kinds that have a duration
NETWORK: tuple[FaultKind, ...] = ("sidecar", "p2pd", "drop")  # kinds that affect only the network process


class PlannedFault(Section):
    """One entry of `faults.plan`."""

    kind: FaultKind
    """The kind of fault, as in faults.kinds."""
    peer: Count | None = None
    """The target peer. Unset: a random live peer. If it is absent, the fault waits until it returns."""
    at_s: Seconds | None = None
    """Seconds after all peers began or resumed training."""
    at_round: Count | None = None
    """The round after which the fault occurs, instead of at_s."""
    for_s: Seconds | None = None
    """The duration of drop or slow. Unset: faults.for_s."""

    @model_validator(mode="before")
    @classmethod
    def _check_timing(cls, values: Any) -> Any:
        if isinstance(values, dict) and (values.get("at_s") is None) == (values.get("at_round") is None):
            raise ValueError("a fault needs either at_s or at_round")
        if isinstance(values, dict) and values.get("for_s") is not None and values.get("kind") not in TIMED_FAULTS:
            raise ValueError(f"for_s applies only to {' and '.join(TIMED_FAULTS)}; leave it out")
        return values


class FaultsConfig(Section):
    """Fault injection, off by default. The run ends with a report of how it recovered."""

    plan: tuple[PlannedFault, ...] = ()
    """Faults at given moments: [{kind: kill, peer: 2, at_s: 30}, {kind: drop, at_round: 10}]."""
    per_peer_hour: float = Field(0.0, ge=0, le=3600)
    """Random faults per peer and hour, determined by the seed."""
    kinds: Annotated[tuple[FaultKind, ...], Field(min_length=1)] = ("kill", "stop", "sidecar", "p2pd", "drop")
    """The kinds of random faults. kill, stop: SIGKILL or SIGSTOP to the peer. sidecar, p2pd: SIGKILL to its network
    process or libp2p daemon. drop: no network. slow: a third of its speed."""
    for_s: Seconds = 10.0
    """Seconds that drop and slow last."""
    absent_share: float = Field(0.0, ge=0, lt=1)
    """The chance that a peer is absent from a round, to try gossip.min_group_size. It then sends no update, and does
    not move to the mean. The seed decides who is absent when, so a fixed pace still repeats bit for bit. Exact rounds
    and the final average lack nobody."""

    @property
    def is_enabled(self) -> bool:
        """Whether the driver injects faults. Peers decide by themselves when they are absent."""
        return bool(self.plan or self.per_peer_hour)

    def is_absent(self, *, seed: int, round: int, peer_index: int) -> bool:
        if not self.absent_share:
            return False
        # Python keeps the first number of such a generator the same in all its versions.
        return random.Random(f"{seed} {round} {peer_index}").random() < self.absent_share
