"""Finds the configs that train alike although their settings differ. Imports nothing heavy.

`config/unused_settings.py` names the keys without effect, for the first lines of a run and for this module. This module
adds the values that have the same effect as another, given that no further peer joins a trial.
"""

from __future__ import annotations

import functools
import json
from collections.abc import Collection, Sequence
from typing import Any

from ray_gossip.config.gossip import GossipConfig
from ray_gossip.config.schema import Config
from ray_gossip.config.unused_settings import skipped_settings

_REASONS = {
    "gossip.group_size": "values of gossip.group_size give the same groups with this swarm.num_peers",
    "gossip.min_group_size": "gossip.min_group_size acts only if a group lacks a member, as with faults.absent_share",
}


def effective_config_json(config: Config) -> str:
    """Returns the config as JSON, with one value in place of all those that have the same effect."""
    if config.engine == "gossip":
        config = _with_gossip(config, _effective_groups(config))

    skipped = [key.split(".") for each in skipped_settings(config) for key in each.keys]
    for section, name in skipped:
        present = getattr(config, section)
        default = type(present).model_fields[name].get_default(call_default_factory=True)
        config = config.model_copy(update={section: present.model_copy(update={name: default})})

    tree = _with_gossip(config, _effective_rounds(config)).model_dump(mode="json", exclude={"silence"})
    tree["optimizer"] |= config.optimizer.lr_kwargs
    return json.dumps(tree, sort_keys=True)


def explain_equal_configs(configs: Sequence[Config], keys: Collection[str]) -> dict[str, str]:
    """Returns why configs that differ in these keys train alike, by key."""
    skipped = {key: each.text for config in configs for each in skipped_settings(config) for key in each.keys}
    return {key: skipped.get(key) or _REASONS.get(key, f"values of {key} have the same effect here") for key in keys}


def _with_gossip(config: Config, values: dict[str, Any]) -> Config:
    return config.model_copy(update={"gossip": config.gossip.model_copy(update=values)})


def _effective_groups(config: Config) -> dict[str, Any]:
    gossip, swarm = config.gossip, config.swarm
    size = min(gossip.group_size, swarm.num_peers)
    if size == 1:
        return {"group_size": 1}
    if gossip.schedule == "hivemind":  # its matchmaking waits for a group of the full size
        return {}
    if gossip.groups:
        return {}

    schedule = gossip.schedule
    may_lose_peers = config.faults.is_enabled or swarm.num_required_peers < swarm.num_peers
    if schedule == "all":
        schedule, size = "grid", swarm.num_peers
    elif not (may_lose_peers or gossip.exact_every or schedule == "local"):
        size = _largest_group_size(schedule, swarm.num_peers, size, is_quantized=gossip.is_quantized)

    may_lack_members = may_lose_peers or config.faults.absent_share > 0 or gossip.matchmaking_s is not None
    own_minimum = gossip.quorum if gossip.averages_gradients else gossip.resolved_min_group_size
    min_size = min(own_minimum, size) if may_lack_members else 2
    return {"schedule": schedule, "group_size": size, "min_group_size": min_size}


def _effective_rounds(config: Config) -> dict[str, Any]:
    """Returns the values that the keys of the pace resolve to, which the notice `pace` also describes."""
    gossip = config.gossip
    values: dict[str, Any] = {}
    if gossip.steps == "auto" and not gossip.has_auto_interval:
        values["steps"] = gossip.interval_steps_or_default
    if not gossip.is_quantized:
        values["compression"] = "none"
    if not gossip.may_use_low_rank:
        values["low_rank"] = False

    is_builtin = config.train.loop is None
    is_sgd = is_builtin and config.optimizer.name == "SGD"
    values["rescale"] = gossip.has_gain and not is_sgd
    if is_sgd or not gossip.is_quantized:
        values["average_second_moments"] = GossipConfig().average_second_moments
    if is_builtin and config.swarm.min_peers is None:
        values["equal_steps"] = gossip.wants_equal_steps(has_fixed_share=not config.shares_samples)
    return values


@functools.cache
def _largest_group_size(schedule: str, num_peers: int, group_size: int, *, is_quantized: bool) -> int:
    """Returns the size that the schedule really uses. For example, four peers form pairs with a group size of 3."""
    from ray_gossip.mixing.schedule import groups_for_round, num_lasting_groups, padded_grid_size

    num_slots = padded_grid_size(num_peers, group_size) if is_quantized and schedule == "grid" else num_peers
    return max(
        len(group)
        for round in range(num_lasting_groups(schedule, num_slots, group_size) or 1)
        for group in groups_for_round(schedule, round=round, num_members=num_slots, group_size=group_size)
    )
