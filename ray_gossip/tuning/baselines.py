"""The baselines of a sweep. Each knows its points, its config and its costs."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, ClassVar

from ray_gossip.config.loading import replace_values
from ray_gossip.config.schema import Config
from ray_gossip.config.section import UNLIMITED
from ray_gossip.tuning.conditions import LINK_KEYS
from ray_gossip.tuning.settings import SweepConfig

if TYPE_CHECKING:
    from ray_gossip.tuning.ddp_costs import DdpCosts

# What Tune stores for a trial: its swept values, and optionally `seed` and the following names.
Point = dict[str, Any]

VARIANT = "variant"
BASELINE = "baseline"  # the name of a point's baseline, or NO_BASELINE
NO_BASELINE = "none"
DEFAULT = "default"  # the baseline of the config's own values, which a sweep adds when it repeats its leaders
REPEAT = "repeat"  # true in a point that repeats a setting with another seed
COMPUTE_S = "ddp_compute_s"  # in a point of DDP: the slowest rank's time to compute a step
_DDP_OF, _ONE_PEER_OF = "ddp_of", "one_peer_of"  # the variant whose model, data and optimizer it has, or None
NO_CONFIG_KEYS = (VARIANT, BASELINE, REPEAT, COMPUTE_S, _DDP_OF, _ONE_PEER_OF)

_ALONE: Point = {
    "swarm.num_peers": 1,
    "swarm.min_peers": None,
    "engine": "gossip",
    "gossip": {},
    "faults": {},
    "emulate": {},
}
_PLAIN_GROUPS = {"gossip.groups": None, "gossip.average": "weights"}


@dataclass(frozen=True)
class Baseline:
    """A swarm with the config's own values, except for `values`. Without those, it is any trial of the search."""

    title: str = ""  # its name within a sentence
    values: Mapping[str, Any] = field(default_factory=dict)

    is_swarm: ClassVar[bool] = True  # otherwise the keys of `gossip` mean nothing to it
    is_calculated: ClassVar[bool] = False  # its costs are, from the step time of swarms. Its config is no advice

    def tries_swept_values(self, settings: SweepConfig) -> bool:
        return False

    def point_for(self, swarm: Point, settings: SweepConfig) -> Point:
        """Returns its point beside that of a swarm."""
        return {**swarm, **self.values}

    def swarm_values(self, values: Point, point: Mapping[str, Any]) -> Point:
        """Given the keys that a point sets, returns those of the swarm from which `config` starts."""
        return values | _PLAIN_GROUPS if self.values else values

    def config(self, swarm: Config, point: Mapping[str, Any]) -> Config:
        return swarm

    def costs(self, swarm: Config, point: Mapping[str, Any]) -> DdpCosts | None:
        """Returns what replaces the trial's measured costs, if anything does."""
        return None

    def needs_link(self, point: Mapping[str, Any]) -> bool:
        """Returns False if one trial serves all links."""
        return True

    def counts_own_steps(self, point: Mapping[str, Any]) -> bool:
        """Returns True if it is evaluated as often in a second as a swarm, rather than after as many samples."""
        return False


class Ddp(Baseline):
    """Computes DDP's updates in another way, and calculates its costs."""

    is_swarm = False
    is_calculated = True

    def tries_swept_values(self, settings: SweepConfig) -> bool:
        return bool(settings.tune.variants)

    def point_for(self, swarm: Point, settings: SweepConfig) -> Point:
        return _without(swarm, VARIANT) | {_DDP_OF: swarm.get(VARIANT)}

    def swarm_values(self, values: Point, point: Mapping[str, Any]) -> Point:
        return values

    def config(self, swarm: Config, point: Mapping[str, Any]) -> Config:
        """One peer accumulates the batches of all. Peers with their own data average their gradients instead."""
        has_own_data = swarm.train.loop is not None or swarm.has_skewed_shards
        if not has_own_data:
            return replace_values(swarm, _ALONE | {"train.accumulate": swarm.train.accumulate * swarm.swarm.num_peers})

        kept = {key: getattr(swarm.gossip, key) for key in ("extra_tensors", "max_pause_s", "allreduce_s")}
        gossip = {"average": "gradients", "compression": "none", **kept}
        return replace_values(swarm, _without(_ALONE, "swarm.num_peers") | {"gossip": gossip, "train.loss_spike": None})

    def costs(self, swarm: Config, point: Mapping[str, Any]) -> DdpCosts:
        from ray_gossip.tuning.ddp_costs import DdpCosts  # loads numpy

        is_single_peer = self.config(swarm, point).swarm.num_peers == 1
        return DdpCosts(swarm.swarm.num_peers, swarm.emulate, point.get(COMPUTE_S), is_single_peer)


class OnePeer(Baseline):
    """One machine with all the data and its own batch.

    In a race to a target, it is the fastest peer, tries the swept values, and may train on as many samples as the whole
    swarm. Without a target, it takes the config's own values and steps.
    """

    is_swarm = False

    def tries_swept_values(self, settings: SweepConfig) -> bool:
        return settings.target is not None and settings.tune.scheduler != "pbt"

    def point_for(self, swarm: Point, settings: SweepConfig) -> Point:
        if settings.target is None:
            return super().point_for(swarm, settings)
        return _without(swarm, VARIANT, *LINK_KEYS) | {_ONE_PEER_OF: swarm.get(VARIANT)}

    def swarm_values(self, values: Point, point: Mapping[str, Any]) -> Point:
        return values if _ONE_PEER_OF in point else super().swarm_values(values, point) | {"emulate": {}}

    def config(self, swarm: Config, point: Mapping[str, Any]) -> Config:
        if _ONE_PEER_OF not in point:
            return swarm

        slowdown = min(swarm.emulate.values("slowdown"), default=1.0)
        values = _ALONE | {"emulate": {"slowdown": slowdown if slowdown > 1 else None}, "train.loss_spike": None}
        values["gossip"] = {"group_size": 1}  # so that it spends no time on rounds
        if swarm.train.loop is None and (key := swarm.train.length_key) != "epochs":
            values[f"train.{key}"] = min(UNLIMITED, getattr(swarm.train, key) * swarm.swarm.num_peers)
        return replace_values(swarm, values)

    def needs_link(self, point: Mapping[str, Any]) -> bool:
        return _ONE_PEER_OF not in point

    def counts_own_steps(self, point: Mapping[str, Any]) -> bool:
        return _ONE_PEER_OF in point


DDP = Ddp("DDP")
ONE_PEER = OnePeer("one machine", {"swarm.num_peers": 1})
BASELINES: Mapping[str | None, Baseline] = {
    None: Baseline(),
    DEFAULT: Baseline("the default"),
    "all": Baseline("baseline all", {"gossip.schedule": "all"}),
    "no_averaging": Baseline("baseline no_averaging", {"gossip.group_size": 1}),
    "hivemind": Baseline("baseline hivemind", {"engine": "hivemind"}),
    "one_peer": ONE_PEER,
    "ddp": DDP,
}


def baseline_of(point: Mapping[str, Any]) -> str | None:
    """Returns the name of a point's baseline."""
    name = point.get(BASELINE, NO_BASELINE)
    return None if name == NO_BASELINE else str(name)


def find_baseline(point: Mapping[str, Any]) -> Baseline:
    return BASELINES[baseline_of(point)]


def variant_of(point: Mapping[str, Any]) -> str | None:
    """Returns the variant whose keys a point has, also if it is a baseline's."""
    return point.get(VARIANT) or point.get(_DDP_OF) or point.get(_ONE_PEER_OF)


def _without(values: Mapping[str, Any], *keys: str) -> Point:
    return {key: value for key, value in values.items() if key not in keys}
