"""Reserves a Ray bundle for each peer, runs actors and tasks in it, and reports which nodes are being drained."""

from __future__ import annotations

import contextlib
import math
import random
import secrets
import time
from collections.abc import Iterator, Mapping
from functools import cached_property
from typing import Any

import psutil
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

from ray_gossip.config.swarm import SwarmConfig
from ray_gossip.driver.actor import PeerActor
from ray_gossip.driver.cluster import (
    DETACHED,
    WorkerLaunchers,
    cluster_status,
    is_any_in_use,
    live_node_resources,
    may_driver_hold_resources,
)
from ray_gossip.driver.lease import find_placement_groups
from ray_gossip.driver.resources import describe_bundle, num_swarms_that_fit, peer_bundle, peer_resources
from ray_gossip.errors import SwarmError
from ray_gossip.events.notifier import Notifier
from ray_gossip.events.records import Notice, PeerStarted
from ray_gossip.system.linux import pid_namespace
from ray_gossip.text import format_count

_RESERVE_POLL_S = 1.0
_TABLE_POLL_S = 0.05
_RETAKE_TIMEOUT_S = 5.0  # for a bundle whose resources were released a moment ago
_STATUS_TIMEOUT_S = 1  # Ray takes whole seconds

_NO_ROOM_CACHE_S = 0.3  # asking Ray about every waiting peer in every iteration would slow the driver down
_MAX_NO_ROOM_CALLS_PER_S = 50  # for all waiting peers together
_LATE_BUNDLES_S = 1.0  # once there are enough bundles, the wait for more: nodes tend to arrive together
_NOTICE_AFTER_S = 2.0  # a cluster that has room answers sooner
_DRAIN_POLL_S = 1.0


class Placement:
    """Holds one bundle for each peer. Each is a placement group of its own, so that one peer can move alone.

    Args:
        group: a placement group that the caller owns, with one bundle for each peer. Peers cannot move out of it.
            None: `reserve` creates the bundles and `release` removes them.
        detached_as: the run id under which actors and bundles outlive this process. None: they end with it.
    """

    def __init__(
        self,
        swarm: SwarmConfig,
        group: PlacementGroup | None,
        *,
        is_user_loop: bool = False,
        detached_as: str | None = None,
    ) -> None:
        self._swarm = swarm
        self._is_user_loop = is_user_loop
        self._shared_group = group
        self._detached_as = detached_as
        self._groups: dict[int, PlacementGroup] = {}  # by peer index
        self._no_room_until: dict[int, float] = {}  # by waiting peer
        self._actor_nodes: dict[int, str] = {}  # by peer index: the node id of its latest actor
        self._gcs: Any = None
        self._driver_node: str | None = None
        self._draining: frozenset[str] = frozenset()
        self._draining_polled_at = -math.inf

    @property
    def is_in_trial(self) -> bool:
        return self._shared_group is not None

    @cached_property
    def _worker_launchers(self) -> WorkerLaunchers:
        return WorkerLaunchers(is_used=self._swarm.preload, preloads_dynamo=self._is_user_loop)

    def reserve(self) -> Iterator[Notice | None]:
        """Waits until Ray has reserved a bundle for every peer, or for at least `swarm.min_peers`.

        Raises:
            SwarmError: it has waited for too long.
        """
        if self._shared_group is not None:
            return
        yield from self._reserve_required_bundles()
        if self._swarm.num_required_peers < self._swarm.num_peers:
            yield from self._request_further_bundles()

    def take_over(self) -> None:
        """Uses the bundles of an earlier driver, instead of `reserve`. Requests those that are missing."""
        assert self._detached_as is not None
        found = {name.split("/")[1]: group for name, group in find_placement_groups(self._detached_as).items()}
        for index in range(self._swarm.num_peers):
            self._groups[index] = found.get(f"peer-{index:02d}") or self._new_placement_group(index)

    def release(self) -> None:
        for group in self._groups.values():
            remove_placement_group(group)
        self._groups.clear()

    def move_bundle(self, index: int) -> None:
        """Swaps this peer's bundle for a new one, wherever Ray has room now or later. Keeps one of a shared group."""
        if self._shared_group is None:
            self._actor_nodes.pop(index, None)
            remove_placement_group(self._groups[index])
            self._groups[index] = self._new_placement_group(index)

    def is_placed(self, index: int) -> bool:
        """Returns whether Ray has placed this peer's bundle on a node."""
        if time.monotonic() < self._no_room_until.get(index, 0.0):
            return False
        group, bundle_index = self._group_and_bundle_index(index)
        table = placement_group_table(group)
        node = table["bundles_to_node_id"].get(bundle_index)
        is_placed = bool(node if self._shared_group is not None else table["state"] == "CREATED")
        self._no_room_until.pop(index, None)
        if not is_placed:
            cache_s = max(_NO_ROOM_CACHE_S, len(self._no_room_until) / _MAX_NO_ROOM_CALLS_PER_S)
            self._no_room_until[index] = time.monotonic() + cache_s
        # Ask early, so that new nodes answer in parallel.
        self._worker_launchers.prefetch_launcher_commands([node] if is_placed and node else [])
        return is_placed

    def can_launch_at_once(self, index: int) -> bool:
        """Like `is_placed`, but False while the launch would wait for a node that is slow or dead."""
        return self.is_placed(index) and self._worker_launchers.is_ready(self.node_id_of_bundle(index))

    def placed_peer_indices(self) -> list[int]:
        return [index for index in range(self._swarm.num_peers) if self.is_placed(index)]

    def is_single_node(self) -> bool:
        """Returns whether the cluster has one node, and the swarm does not expect to grow."""
        return len(live_node_resources()) == 1 and self._swarm.num_required_peers == self._swarm.num_peers

    def node_id_of_peer(self, index: int) -> str | None:
        """Returns the id of this peer's node, or None if the peer has no node or cannot move."""
        if (group := self._groups.get(index)) is None:
            return None
        node = self._actor_nodes.get(index) or placement_group_table(group)["bundles_to_node_id"].get(0)
        return node or None

    def node_id_of_bundle(self, index: int) -> str:
        """Returns the id of the node that has this peer's bundle now, or ""."""
        group, bundle_index = self._group_and_bundle_index(index)
        return str(placement_group_table(group)["bundles_to_node_id"][bundle_index])

    def draining_nodes(self) -> frozenset[str]:
        """Returns the ids of the nodes that are being drained, as of Ray's last answer.

        Raises:
            KeyboardInterrupt: once, if the driver's own node is among them, so that the run stops and saves.
        """
        if time.monotonic() - self._draining_polled_at < _DRAIN_POLL_S:
            return self._draining
        self._draining_polled_at = time.monotonic()
        if self._gcs is None:
            context = ray.get_runtime_context()
            self._gcs = _raylet.GcsClient(address=context.gcs_address)  # type: ignore[attr-defined]
            self._driver_node = context.get_node_id() if context.get_task_id() is None else None  # None in a trial
        with contextlib.suppress(ray.exceptions.RayError):  # the GCS is busy or restarting
            # Older versions of Ray lack GcsClient.get_draining_nodes.
            states = cluster_status(self._gcs, within_s=_STATUS_TIMEOUT_S).cluster_resource_state.node_states
            self._draining = frozenset(node.node_id.hex() for node in states if node.status == NodeStatus.DRAINING)
        if self._driver_node in self._draining:
            self._driver_node = None
            raise KeyboardInterrupt("the driver's node is being drained")
        return self._draining

    def create_actor(self, index: int, *, name: str, **arguments: Any) -> Any:
        """Creates a PeerActor in this peer's bundle, which must have room."""
        self._actor_nodes.pop(index, None)  # Ray moves a bundle whose node has died
        self._actor_nodes[index] = self.node_id_of_peer(index) or ""
        resources = {"num_cpus": self._swarm.cpus_per_peer, "num_gpus": self._swarm.gpus_per_peer}
        options = self._scheduling_options(index) | (DETACHED if self._detached_as else {})
        actor_class = PeerActor.options(name=name, **resources, **options)  # type: ignore[attr-defined]
        return actor_class.remote(**arguments)

    def run_task(self, index: int, task: Any, *arguments: Any) -> Any:
        """Starts a remote function in this peer's bundle, and returns a reference to its result."""
        return task.options(**self._scheduling_options(index)).remote(*arguments)

    def process_status(self, peer: PeerStarted) -> Any:
        """Returns a reference to psutil's status of this peer's process. It is empty if the process is not found."""
        return self.run_task(peer.peer_index, _process_status, peer.pid, peer.pid_namespace)

    def kill_process(self, peer: PeerStarted) -> None:
        """Sends SIGKILL to this peer's process from a task on its node. Does not block."""
        self.run_task(peer.peer_index, _kill_process, peer.pid, peer.pid_namespace)

    def _reserve_required_bundles(self) -> Iterator[Notice | None]:
        """Reserves the bundles as one group, then swaps that for one group for each peer on the same nodes.

        The first step is all or nothing, so that two runs never hold one half each, and follows `swarm.placement`.
        """
        swarm, num_peers = self._swarm, self._swarm.num_required_peers
        wait = WaitForRoom(swarm)
        while not self._groups:
            together = placement_group([peer_bundle(swarm)] * num_peers, strategy=swarm.placement)
            try:
                while not _wait_until_placed(together, within_s=_RESERVE_POLL_S):
                    yield wait.check()
                node_ids = placement_group_table(together)["bundles_to_node_id"]
                self._worker_launchers.prefetch_launcher_commands(node_ids.values())
            finally:
                remove_placement_group(together)

            self._groups = {index: self._new_placement_group(index, node_ids[index]) for index in range(num_peers)}
            if not self._wait_for_bundles_placed(node_ids):  # another job took the resources in between
                self.release()
                yield wait.check()
                time.sleep(random.uniform(0.0, _RETAKE_TIMEOUT_S))

    def _wait_for_bundles_placed(self, node_ids: Mapping[int, str]) -> bool:
        """Returns whether all bundles are placed. Only STRICT_SPREAD insists on these nodes."""
        if not all(_wait_until_placed(group, within_s=_RETAKE_TIMEOUT_S) for group in self._groups.values()):
            return False
        is_strict = self._swarm.placement == "STRICT_SPREAD"
        return not is_strict or all(self.node_id_of_peer(index) == node_ids[index] for index in self._groups)

    def _request_further_bundles(self) -> Iterator[Notice]:
        """Requests the bundles beyond `swarm.min_peers`. An autoscaler sees those without room as demand."""
        swarm = self._swarm
        for index in range(swarm.num_required_peers, swarm.num_peers):
            self._groups[index] = self._new_placement_group(index)

        if len(self.placed_peer_indices()) < swarm.num_peers:
            time.sleep(_LATE_BUNDLES_S)
        if (num_placed := len(self.placed_peer_indices())) < swarm.num_peers:
            yield Notice.create(
                f"there is room for {num_placed} of {swarm.num_peers} peers: the others will join later",
                code="missing_peers",
            )

    def _new_placement_group(self, index: int, preferred_node: str | None = None) -> PlacementGroup:
        options: dict[str, Any] = {"strategy": "STRICT_PACK", "_soft_target_node_id": preferred_node}
        if self._detached_as is not None:  # Ray may not have released the name of the peer's previous group yet
            options |= {"lifetime": "detached", "name": f"{self._detached_as}/peer-{index:02d}/{secrets.token_hex(4)}"}
        return placement_group([peer_bundle(self._swarm)], **options)

    def _group_and_bundle_index(self, index: int) -> tuple[PlacementGroup, int]:
        """Returns this peer's placement group and the index of its bundle in that group."""
        return (self._groups[index], 0) if self._shared_group is None else (self._shared_group, index)

    def _scheduling_options(self, index: int) -> dict[str, Any]:
        """Returns the Ray options that put an actor or a task into this peer's bundle."""
        group, bundle_index = self._group_and_bundle_index(index)
        return {
            "scheduling_strategy": PlacementGroupSchedulingStrategy(group, bundle_index),
            "runtime_env": self._worker_launchers.runtime_env(self.node_id_of_bundle(index)),
        }


def _wait_until_placed(group: PlacementGroup, *, within_s: float) -> bool:
    """Replaces `group.wait`. Ray 2.44 to 2.53 keep each call that has timed out open, and serve 100 for all jobs."""
    deadline = time.monotonic() + within_s
    while placement_group_table(group)["state"] != "CREATED":
        if time.monotonic() >= deadline:
            return False
        time.sleep(_TABLE_POLL_S)
    return True


class WaitForRoom:
    """Says what a run waits for, and limits that wait: for other jobs to end, or for the cluster to grow."""

    def __init__(self, swarm: SwarmConfig) -> None:
        self._swarm = swarm.model_copy(update={"num_peers": swarm.num_required_peers})
        self._cause = ""
        self._since = time.monotonic()
        self._notifier = Notifier()

    def check(self) -> Notice | None:
        """Returns a notice once for each cause. Raises SwarmError if that cause has lasted too long."""
        swarm = self._swarm
        # An autoscaler may add no node for a swarm until all of it fits beside the other jobs.
        if not num_swarms_that_fit(swarm, live_node_resources()) and not is_any_in_use(peer_bundle(swarm)):
            cause, key = "the autoscaler has yet to add nodes", "start_s"
        elif swarm.queue_s is None and may_driver_hold_resources():
            cause, key = "other work or this run's own driver holds the resources", "start_s"
        else:
            cause, key = "other jobs hold the resources", "queue_s"
        if cause != self._cause:
            self._cause = cause
            self._since = time.monotonic()

        wanted = f"{format_count(swarm.num_peers, 'peer')} with {describe_bundle(peer_resources(swarm))} per peer"
        waited_s, limit_s = time.monotonic() - self._since, getattr(swarm, key)
        if limit_s is not None and waited_s >= limit_s:
            raise SwarmError(
                f"Ray found no room for {wanted} within swarm.{key}={limit_s:g}: {cause}; ask for less, or raise "
                f"swarm.{key}"
            )
        if waited_s >= _NOTICE_AFTER_S:
            self._notifier.say_once("queued", f"waiting for Ray to find room for {wanted}: {cause}", about=self._since)
        return next(iter(self._notifier.take()), None)


@ray.remote(num_cpus=0, max_retries=0)
def _process_status(pid: int, namespace: int) -> str:
    return next((str(process.status()) for process in _find_process(pid, namespace)), "")


@ray.remote(num_cpus=0, max_retries=0)
def _kill_process(pid: int, namespace: int) -> None:
    for process in _find_process(pid, namespace):
        process.kill()


def _find_process(pid: int, namespace: int) -> Iterator[psutil.Process]:
    """Yields the process with this pid, unless it is gone or in another pid namespace."""
    with contextlib.suppress(psutil.NoSuchProcess):
        if namespace == pid_namespace():
            yield psutil.Process(pid)
