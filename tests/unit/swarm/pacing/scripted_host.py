"""Runs a real pacer on a simulated clock. The test says how long rounds take, and what its one groupmate does."""

import math

from ray_gossip.config.gossip import GossipConfig
from ray_gossip.config.schema import Config
from ray_gossip.swarm.codec.planning import RoundPlanner
from ray_gossip.swarm.codec.quantization import BlockLayout
from ray_gossip.swarm.codec.reference import Reference
from ray_gossip.swarm.codec.round_result import RoundResult
from ray_gossip.swarm.pacing.pacer import Pacer
from ray_gossip.swarm.protocol.group_formation import NOBODY, Lateness, Missing
from ray_gossip.swarm.protocol.members import Member, MembershipView
from tests.unit.members import change_plan

STEP_S = 0.1


class Clock:
    """Replaces the module `time` for the pacer; see `conftest.py`. It shows the time of the latest host."""

    host = None

    def monotonic(self):
        return self.host.now

    def sleep(self, seconds):
        assert self.host.now < 1e5, "a wait has no deadline"
        self.host.now += seconds + 1e-9


CLOCK = Clock()


class ScriptedHost:
    """Stands in for the engine, the network client, its signals and its round in flight."""

    def __init__(self, share="shared", *, waiting_bits=0, is_late=False, is_joining=False, **gossip):
        # What tests set:
        self.allreduce_s = 0.01
        self.late_s = 0.0  # until the groupmate comes to a round
        self.lateness = Lateness.AWAITED if share == "fixed" else Lateness.LATE
        self.agreed = {}  # where the group's plan differs from this peer's
        self.waiting_bits = waiting_bits  # on which the group agrees, whatever this peer proposes
        self.result = {}
        self.on_note = lambda payload: None
        self.device_ready_at = self.listens_until = 0.0
        self.called_round, self.num_long_pauses, self.num_collectives = -1, 0, None
        self.is_leaving = self.has_listened = False
        mates = [Member(name, index, max_pause_s=600.0) for index, name in enumerate("BC", start=1)]
        self.view = MembershipView(tuple(mates))
        self.is_unlinked = False

        # What they read:
        self.now = 0.0
        self.local_step = 0
        self.own_member = Member("A", 0)
        self.begun, self.delays, self.notices, self.notes = [], [], [], []
        self.awaits_groupmates = False
        self.sent_at_s = None

        CLOCK.host = self.signals = self
        config = Config(gossip=GossipConfig(**gossip))
        self.planner = RoundPlanner(config.gossip, BlockLayout(10**6, 10**6))
        self.planner.num_axes, self.planner.references = 1, {0: Reference(1)}
        self.planner.agreed_waiting_bits = lambda round: self.waiting_bits
        self.pacer = Pacer(
            config,
            self,
            self.planner,
            serve_model_requests=lambda local_step: None,
            count_collectives=lambda: self.num_collectives,
            needs_gain=lambda: False,
        )
        self.pacer.stopwatch.is_device_behind = lambda num_steps: self.now < self.device_ready_at - num_steps * STEP_S
        self.pacer.set_share(share, is_starting=not is_late)
        if not is_joining:
            self.pacer.start(0, is_late=is_late)

    @property
    def codes(self):
        return [notice.code for notice in self.notices]

    def train(self, num_steps=1):
        """Returns the seconds that the steps have waited."""
        CLOCK.host, started = self, self.now
        for _ in range(num_steps):
            self.now += STEP_S
            self.local_step += 1
            self.pacer.timer.record_step_duration(STEP_S)
            self.pacer.after_step(self.local_step, self._begin_round, self._apply_round, self._apply_missed_rounds)
        return round(self.now - started - num_steps * STEP_S, 3)

    # The engine.

    def _begin_round(self, local_step):
        number = self.pacer.begin_round(local_step).number
        self.plan = self.pacer.add_steps_to_plan(self.planner.choose(number, self.pacer.describe_round()))
        self.begun.append(local_step)
        self.sent_at_s = self.now

    def _apply_round(self, local_step):
        assert self.has_round_ended()
        self.sent_at_s = None
        self.delays.append(local_step - self.begun[-1])
        usual = {"round": self.pacer.round.number, "outcome": "averaged", "group": (0, 1)}
        usual |= {"matchmaking_s": self.late_s, "allreduce_s": self.allreduce_s}
        result = RoundResult(**usual | {"plan": change_plan(self.plan, **self.agreed)} | self.result)
        self.result = {}
        self.planner.end_round(result)
        self.pacer.timer.record_round_work(0.0)
        self.pacer.end_round(result, local_step)
        return []

    def _apply_missed_rounds(self, local_step):
        self.has_listened = False

    # The network client.

    @property
    def pending_round(self):
        return None if self.sent_at_s is None else self

    def update_record(self, **fields):
        self.own_member = self.own_member._replace(**fields)

    def send_note(self, peer_id, payload):
        self.notes.append(payload)
        self.on_note(payload)

    def has_round_ended(self):
        return self.now >= self._ends_at

    def stop_listening(self, within_s=0.0):
        if within_s:
            CLOCK.sleep(within_s)
        return self.now >= self.listens_until

    def restart_if_dead_or_hung(self):
        pass

    # Its signals.

    @property
    def latest_round_started_by_groupmate(self):
        return self.called_round

    @property
    def missing(self):
        return NOBODY if self.is_in_allreduce else Missing(self.lateness, 1)

    @property
    def is_in_allreduce(self):
        return self.now >= self.sent_at_s + self.late_s

    def record_activity(self, for_s=0.0):
        pass

    # Its round in flight.

    outcome = None

    def wait(self, timeout_s):
        CLOCK.sleep(min(timeout_s, max(0.0, self._ends_at - self.now)))
        return self.has_round_ended()

    @property
    def _ends_at(self):
        return math.inf if self.sent_at_s is None else self.sent_at_s + self.late_s + self.allreduce_s
