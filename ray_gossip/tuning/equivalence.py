"""Finds the configs that train alike although their gossip settings differ. Imports nothing heavy."""

from __future__ import annotations

import functools

from ray_gossip.config import Config

# Why several values of a key may give the same trial.
REASONS = {
    "gossip.group_size": "values of gossip.group_size give the same groups with this swarm.num_peers",
    "gossip.min_group_size": "gossip.min_group_size acts only on a group that lacks a member, as with faults.plan",
    "gossip.alpha": "gossip.alpha has no effect without groupmates",
}


def effective_config_json(config: Config) -> str:
    """Returns the config as JSON, with one value in place of all those that have the same effect."""
    gossip, swarm = config.gossip, config.swarm
    if "hivemind" in (config.engine, gossip.schedule):  # its matchmaking waits for a group of the full size
        return config.model_dump_json()
    may_lose_peers = config.faults.is_enabled or swarm.num_required_peers < swarm.num_peers
    size = min(gossip.group_size, swarm.num_peers)
    if size > 1 and not (may_lose_peers or gossip.exact_every or gossip.schedule == "local"):
        size = _largest_group_size(gossip.schedule, swarm.num_peers, size, is_quantized=gossip.is_quantized)
    may_lack_members = may_lose_peers or gossip.matchmaking_s is not None
    largest = swarm.num_peers if gossip.schedule == "all" else size
    effective = {
        "group_size": size,
        "min_group_size": min(gossip.min_group_size, largest) if may_lack_members else 2,
        "alpha": gossip.alpha if size > 1 else 1.0,
    }
    return config.model_copy(update={"gossip": gossip.model_copy(update=effective)}).model_dump_json()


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
