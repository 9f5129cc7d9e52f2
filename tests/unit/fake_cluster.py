"""A Ray cluster in memory, on a clock that jumps, with a real Supervisor on top of it."""

from __future__ import annotations

import contextlib
import math
from dataclasses import dataclass, replace
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest import mock

import ray

from ray_gossip.config.schema import parse
from ray_gossip.driver.actor import PeerDescription, PeerFailure
from ray_gossip.driver.outbox import Outbox
from ray_gossip.driver.supervisor import Supervisor
from ray_gossip.errors import SwarmError
from ray_gossip.events.records import FinishedModel, PeerDone, PeerLeft
from tests.unit.telemetry_records import finished, started

MODEL = bytes(range(100))
PIECE_BYTES = 7
CLOCK_USERS = ("supervisor", "supervised_peer", "peer_launcher", "replacement", "heartbeat", "actor", "data_downloads")


@dataclass(eq=False)
class Reference:
    value: Any = None  # an exception is raised by `ray.get`
    is_ready: bool = True


class PendingRead:
    """A call of `read_reports`, whose answer is fixed once it is ready."""

    def __init__(self, actor, start, num_confirmed):
        self._actor, self._answer = actor, None
        self._read = partial(actor.outbox.read, start, num_confirmed=num_confirmed, timeout_s=0)

    @property
    def value(self):
        if self._answer is None:
            reports = self._read()
            if reports.entries or reports.is_last:
                self._answer = reports, self._actor.failure
            elif self._actor.is_dead:
                self._answer = ray.exceptions.RayError("it is gone")
        return self._answer

    @property
    def is_ready(self):
        return self.value is not None


class Actor:
    """Answers as a PeerActor does, and records its calls."""

    def __init__(self, cluster, index, arguments):
        self.index, self.arguments, self.created_at = index, arguments, cluster.now
        self.incarnation = arguments["role"].incarnation
        self.calls, self.outbox, self.failure = [], Outbox(index), None
        self.is_dead = self.is_running = self.has_ended = self.evaluation_hangs = False
        self.is_killed = self.is_hung = False
        self.model_stalls_at = math.inf  # bytes
        self.final_outcome, self.final_sketch, self.final_fields = "averaged", (), {}
        self._cluster, self._position = cluster, 0
        self._started = replace(started(index), incarnation=self.incarnation)
        self._failure, self._joins = cluster.start_failures.get(index), cluster.replacements_join

    def __getattr__(self, method):
        return SimpleNamespace(remote=partial(self._call, method))

    def report(self, *records):
        self.outbox.put(records)

    def end(self, failure=None):
        if not self.is_dead:
            self.failure, self.has_ended = failure, True
            self.outbox.close()

    def report_done(self):
        self.report(PeerDone(peer_index=self.index, wall_time=0.0, local_step=1))

    def report_left(self):
        self.report(PeerLeft(peer_index=self.index, wall_time=0.0, local_step=1))
        self.end()

    def die(self):
        self.is_dead = True

    def _call(self, method, *args, **kwargs):
        self._cluster.before_call()
        self.calls.append(method)
        if self.is_hung:
            return Reference(is_ready=False)
        match method:
            case "peer_started_record":
                return Reference(self._failure or self._started, is_ready=self.index not in self._cluster.slow_starts)
            case "run" if not self.is_running:
                self.is_running = True
                if self.incarnation and self._joins:
                    self.report(self._started)
            case "read_reports":
                return PendingRead(self, *args, **kwargs)
            case "describe":
                description = PeerDescription(
                    self._started, self.outbox.latest_of_each_kind(), self.is_running, False, {}
                )
                return Reference(description, is_ready=self.is_running or self.index not in self._cluster.slow_starts)
            case "finish_model":
                return Reference(
                    FinishedModel(b"classes"), is_ready=not (kwargs["evaluates"] and self.evaluation_hangs)
                )
            case "end_as_hung":
                self.end(PeerFailure.from_exception(SwarmError(*args)))
            case "leave" if not self.has_ended:
                self.report_left()
            case "begin_final_round" if not self.has_ended:
                end = finished(self.index, outcome=self.final_outcome, sketch=self.final_sketch)
                self.report(replace(end, **self.final_fields))
                self.end()
            case "stop":
                self.end()
                return Reference(10 + self.index)
            case "snapshot":
                return Reference(f"snapshot of {self.index}.{self.incarnation}")
            case "next_model_chunk":
                self._position = 0 if kwargs["is_first"] else self._position + PIECE_BYTES
                piece = MODEL[self._position : self._position + PIECE_BYTES]
                return Reference(piece, is_ready=self._position < self.model_stalls_at)
        return Reference()


class Cluster:
    """Stands in for Ray, the clock and the Placement."""

    is_in_trial = False

    def __init__(self, data=None, **swarm):
        config = parse({"swarm": swarm, "data": data or {}})
        self.now = 100.0
        self.actors = {}  # the latest one of each peer
        self.records = []
        self.nodes = dict.fromkeys(range(config.swarm.num_peers), "a")  # None: the peer has no room
        self.spare_node = "elsewhere"  # to which peers move
        self.draining = set()
        self.start_failures, self.slow_starts, self.replacements_join = {}, set(), True
        self.downloaded_bytes = lambda node: 0
        self.status_of_hung = "running"
        self.num_releases, self.is_over = 0, False
        self.config = config
        self.before_call = lambda: None  # of an actor's method

    def start(self):
        self.supervisor = Supervisor(self.config, run_id="run", placement=self)
        self.records += filter(None, self.supervisor.start())
        self._running = self.supervisor.run()

    def run_for(self, seconds=0.0):
        """Lets the supervisor work for this long, and at least until it is idle. Returns the new records."""
        until, num_before = self.now + seconds, len(self.records)
        num_idle = 0
        for record in self._running:
            num_idle = 0 if record else num_idle + 1
            self.records += [record] if record else []
            if num_idle >= 2 and self.now >= until:
                break
        else:
            self.is_over = True
        return self.records[num_before:]

    def reported(self, kind):
        return [record for record in self.records if isinstance(record, kind)]

    # The clock.

    def monotonic(self):
        return self.now

    time = monotonic

    def sleep(self, seconds):
        self.now += seconds

    # Ray.

    def wait(self, references, *, timeout, num_returns=1, fetch_local=True):
        ready = [reference for reference in references if reference.is_ready]
        if len(ready) < num_returns:
            self.now += timeout
        return ready[:num_returns], []

    def get(self, reference):
        if isinstance(reference.value, Exception):
            raise reference.value
        return reference.value

    def kill(self, actor):
        actor.is_killed = True

    # The Placement.

    def reserve(self):
        return ()

    def take_over(self):
        pass

    def release(self):
        self.num_releases += 1

    def move_bundle(self, index):
        self.nodes[index] = self.spare_node

    def is_placed(self, index):
        return self.nodes[index] is not None

    def can_launch_at_once(self, index):
        return self.is_placed(index)

    def placed_peer_indices(self):
        return [index for index in self.nodes if self.is_placed(index)]

    def is_single_node(self):
        return False

    def node_id_of_peer(self, index):
        return self.nodes[index]

    node_id_of_bundle = node_id_of_peer

    def run_task(self, index, task, *arguments):
        return Reference(self.downloaded_bytes(self.nodes[index]))

    def draining_nodes(self):
        return frozenset(self.draining)

    def create_actor(self, index, *, name, **arguments):
        self.actors[index] = Actor(self, index, arguments)
        return self.actors[index]

    def process_status(self, peer):
        return Reference(self.status_of_hung)

    def kill_process(self, peer):
        pass


@contextlib.contextmanager
def fake_cluster(**swarm):
    """Yields a Cluster for these keys of the config's `swarm:` section. Its peers are not started yet."""
    cluster = Cluster(**swarm)
    with contextlib.ExitStack() as patches:
        patches.enter_context(
            mock.patch.multiple(ray, wait=cluster.wait, get=cluster.get, put=Reference, kill=cluster.kill)
        )
        for module in CLOCK_USERS:
            patches.enter_context(mock.patch(f"ray_gossip.driver.{module}.time", cluster))
        yield cluster


@contextlib.contextmanager
def training_cluster(**swarm):
    """Yields a Cluster whose peers all train."""
    with fake_cluster(**swarm) as cluster:
        cluster.start()
        cluster.run_for()
        yield cluster
