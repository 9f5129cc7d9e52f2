"""Where the peers of a swarm run: a bundle of Ray's for each, which its replacement takes over or leaves."""

from __future__ import annotations

import contextlib
import math
import random
import time
from collections.abc import Callable, Iterator, Mapping
from functools import cached_property
from typing import Any

import ray
from ray import _raylet
from ray.core.generated.autoscaler_pb2 import NodeStatus
from ray.util.placement_group import (
    PlacementGroup,
    placement_group,
    placement_group_table,
    remove_placement_group,
)
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

from ray_gossip.config import SwarmConfig
from ray_gossip.errors import SwarmError
from ray_gossip.records import Notice
from ray_gossip.resources import bundle, num_that_fit
from ray_gossip.swarm.actor import PeerActor
from ray_gossip.swarm.cluster import Launchers, cluster_status, nodes
from ray_gossip.swarm.heartbeat import kill, state_of

_ROOM_POLL_S = 1  # how often the driver looks up while Ray looks for room; there it counts whole seconds
_LOOK_S = 0.3  # many that wait for room, each with a question to Ray, would take the driver's time
_SETTLES_S = 1.0  # after enough bundles are there, for the others
_TAKEN_S = 5  # for a bundle of which the resources have just been given back; there Ray counts whole seconds
_PATIENCE_S = 3.0  # a cluster that has room says so sooner; then the user is told what is awaited


class Places:
    """A bundle for each peer of a swarm, on its own from when all are there, so that one can move without the others.

    Args:
        group: reserved by somebody else and left to them: nobody moves there; None: `reserve` does so, and `release`
            gives all back.
    """

    def __init__(self, swarm: SwarmConfig, group: PlacementGroup | None) -> None:
        self._swarm, self._given = swarm, group
        self._own: dict[int, PlacementGroup] = {}  # by peer index; of one bundle each
        self._full_until: dict[int, float] = {}  # of those without room, when Ray is asked again

    @cached_property
    def _launchers(self) -> Launchers:
        return Launchers(is_used=self._swarm.preload)

    def reserve(self, deadline: float) -> Iterator[Notice | None]:
        """Wait until Ray has set a bundle aside for every peer.

        Raises:
            SwarmError: it has not by this time, of the monotonic clock.
        """
        if self._given is not None:
            return
        swarm = self._swarm
        if swarm.least < swarm.num_peers:
            yield from self._reserve_some(deadline)
            return
        while len(self._own) < swarm.num_peers:
            # all or nothing, so that two runs do not wait for each other's halves; and by the strategy asked for
            together = placement_group([bundle(swarm)] * swarm.num_peers, strategy=swarm.placement)
            try:
                yield from self._wait(together.wait, deadline)
                where = placement_group_table(together)["bundles_to_node_id"]
                self._launchers.look(where.values())
            finally:
                remove_placement_group(together)
            self._own = {index: self._alone(on=where[index]) for index in range(swarm.num_peers)}
            if not self._are_at(where):  # others were quicker
                self.release()
                time.sleep(random.uniform(0.0, _TAKEN_S))
                if time.monotonic() >= deadline:
                    yield from self._wait(lambda _: False, deadline)  # says so

    def _are_at(self, where: Mapping[int, str]) -> bool:
        """All bundles are there; each on its own node, where that is asked for."""
        is_there = all(group.wait(_TAKEN_S) for group in self._own.values())
        may_move = self._swarm.placement != "STRICT_SPREAD"
        return is_there and (may_move or all(self.node_of(index) == where[index] for index in self._own))

    def _reserve_some(self, deadline: float) -> Iterator[Notice | None]:
        """As many as there is room for, if they are enough; what the others wait for is seen by an autoscaler."""
        self._own = {index: self._alone() for index in range(self._swarm.num_peers)}

        def are_enough(within_s: float) -> bool:
            if len(self.with_room()) < swarm.least:
                time.sleep(within_s)
            return len(self.with_room()) >= swarm.least

        swarm = self._swarm
        yield from self._wait(are_enough, deadline)
        if len(self.with_room()) < swarm.num_peers:
            time.sleep(_SETTLES_S)  # several come at once
        if (present := len(self.with_room())) < swarm.num_peers:
            text = f"there is room for {present} of {swarm.num_peers} peers: they begin, and the others come later"
            yield Notice.now(text)

    def with_room(self) -> list[int]:
        """Peers whose bundles are there."""
        return [index for index in range(self._swarm.num_peers) if self.has_room(index)]

    def has_room(self, index: int) -> bool:
        """This peer's bundle is there, as far as Ray knows."""
        if time.monotonic() < self._full_until.get(index, 0.0):
            return False
        group, bundle_index = self._place(index)
        # not PlacementGroup.wait: with no time to wait it says no to one that is there
        found = placement_group_table(group)
        node = found["bundles_to_node_id"].get(bundle_index)
        is_there = bool(node if self._given is not None else found["state"] == "CREATED")
        self._full_until[index] = 0.0 if is_there else time.monotonic() + _LOOK_S
        self._launchers.look([node] if is_there and node else [])  # many may come at once: all are asked before any
        return is_there

    def _wait(self, is_there: Callable[[int], bool], deadline: float) -> Iterator[Notice | None]:
        swarm = self._swarm
        wanted = f"{swarm.least} times {bundle(swarm)}"
        if num_that_fit(swarm.model_copy(update={"num_peers": swarm.least}), nodes()):
            why, fix = "other jobs hold the resources", "wait for them, or ask for less"
        else:
            why, fix = "nodes are missing, which its autoscaler is to bring", "ask for less, or raise swarm.start_s"
        say_at = time.monotonic() + _PATIENCE_S
        while not is_there(_ROOM_POLL_S):
            if time.monotonic() >= deadline:
                limit_s = swarm.start_s
                raise SwarmError(f"Ray found no room for {wanted} within swarm.start_s={limit_s:g}: {why}; {fix}")
            if time.monotonic() >= say_at:
                say_at = math.inf
                text = f"waiting for Ray to find room for {wanted}: {why}"
                yield Notice.now(text)
            yield None

    def node_of(self, index: int) -> str | None:
        """The id of the node on which this peer's bundle is; None: it cannot move, or has none just now."""
        if (group := self._own.get(index)) is None:
            return None
        node: str | None = placement_group_table(group)["bundles_to_node_id"].get(0)
        return node or None

    def move(self, index: int) -> None:
        """Another bundle for this peer, wherever Ray has room for it now or later; the same, where they are given."""
        if self._given is None:
            remove_placement_group(self._own[index])
            self._own[index] = self._alone()

    def start(self, name: str, index: int, **arguments: Any) -> Any:
        """An actor in the bundle of this peer, once it is there."""
        return PeerActor.options(  # type: ignore[attr-defined]
            name=name,
            num_cpus=self._swarm.cpus_per_peer,
            num_gpus=self._swarm.gpus_per_peer,
            scheduling_strategy=self._strategy(index),
            runtime_env=self._environment(index),
        ).remote(**arguments)

    def state_of(self, index: int, process: tuple[int, int]) -> Any:
        """What the system says of this process, on the node where this peer's bundle is; a reference."""
        return state_of.options(**self._beside(index)).remote(*process)

    def kill(self, index: int, process: tuple[int, int]) -> None:
        """This process, on that node; waits for nothing."""
        kill.options(**self._beside(index)).remote(*process)

    def release(self) -> None:
        for group in self._own.values():
            remove_placement_group(group)
        self._own.clear()

    def _beside(self, index: int) -> dict[str, Any]:
        """For a task on the node of this peer."""
        return {"scheduling_strategy": self._strategy(index), "runtime_env": self._environment(index)}

    def _environment(self, index: int) -> dict[str, Any]:
        group, bundle_index = self._place(index)
        return self._launchers.environment(placement_group_table(group)["bundles_to_node_id"][bundle_index])

    def _strategy(self, index: int) -> PlacementGroupSchedulingStrategy:
        return PlacementGroupSchedulingStrategy(*self._place(index))

    def _place(self, index: int) -> tuple[PlacementGroup, int]:
        """The bundle of this peer: its group, and its number there."""
        return (self._own[index], 0) if self._given is None else (self._given, index)

    def _alone(self, *, on: str | None = None) -> PlacementGroup:
        return placement_group([bundle(self._swarm)], strategy="STRICT_PACK", _soft_target_node_id=on)


_EVERY_S, _ANSWER_S = 1.0, 1


class Draining:
    """Asks Ray now and then.

    Args:
        clock: seconds, from any moment.
    """

    def __init__(self, *, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._gcs: Any = None
        self._own: str | None = None  # the node of this process, if that is a driver
        self._asked_at = -_EVERY_S
        self._nodes: frozenset[str] = frozenset()

    def nodes(self) -> frozenset[str]:
        """Their ids, as of the last time that Ray has answered.

        Raises:
            KeyboardInterrupt: this driver's own is among them; once.
        """
        if self._clock() - self._asked_at >= _EVERY_S:
            self._asked_at = self._clock()
            if self._gcs is None:
                context = ray.get_runtime_context()
                self._gcs = _raylet.GcsClient(address=context.gcs_address)  # type: ignore[attr-defined]
                self._own = context.get_node_id() if context.get_task_id() is None else None
            with contextlib.suppress(ray.exceptions.RayError):  # it is busy, or being started again
                # not GcsClient.get_draining_nodes, which older versions of Ray lack
                states = cluster_status(self._gcs, within_s=_ANSWER_S).cluster_resource_state.node_states
                self._nodes = frozenset(node.node_id.hex() for node in states if node.status == NodeStatus.DRAINING)
            if self._own in self._nodes:  # nobody else tells a driver: as at a Ctrl-C, it stops in order, and saves
                self._own = None
                raise KeyboardInterrupt("the driver's node is being drained")
        return self._nodes
