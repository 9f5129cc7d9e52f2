"""Hosts a real pacer on a simulated clock. The test says how long rounds take, and what its one groupmate does."""

import math

from ray_gossip.config import GossipConfig
from ray_gossip.events.notifier import Notifier
from ray_gossip.swarm.codec.layouts import LAYOUTS
from ray_gossip.swarm.codec.planning import RoundPlanner
from ray_gossip.swarm.codec.quantization import BlockLayout
from ray_gossip.swarm.codec.reference import Reference
from ray_gossip.swarm.codec.round_result import RoundResult
from ray_gossip.swarm.pacing.host import Wait, Work
from ray_gossip.swarm.pacing.pacer import Pacer
from ray_gossip.swarm.protocol.group_formation import NOBODY, Lateness, Missing
from ray_gossip.swarm.protocol.members import Member, MembershipView
from tests.unit.members import change_plan

STEP_S = 0.1


class ScriptedHost:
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

        # What they read:
        self.now = 0.0
        self.local_step = 0
        self.own = Member("A", 0)
        self.begun, self.delays, self.notices, self.notes = [], [], [], []
        self.awaits_groupmates = False
        self.sent_at_s = None

        self.notifier = Notifier(self.notices.append)
        config = GossipConfig(**gossip)
        self.planner = RoundPlanner(config, BlockLayout(10**6, 10**6), LAYOUTS)
        self.planner.num_axes, self.planner.references = 1, {0: Reference(1)}
        self.planner.agreed_waiting_bits = lambda round: self.waiting_bits
        self.pacer = Pacer(config, self, self.planner)
        self.pacer.set_share(share, is_starting=not is_late)
        if not is_joining:
            self.pacer.start(0, is_late=is_late)

    @property
    def codes(self):
        return [notice.code for notice in self.notices]

    def train(self, num_steps=1):
        """Returns the seconds that the steps have waited."""
        started = self.now
        for _ in range(num_steps):
            self.now += STEP_S
            self.local_step += 1
            self.pacer.timer.record_step_duration(STEP_S)
            self.follow(self.pacer.after_step(self.local_step))
        return round(self.now - started - num_steps * STEP_S, 3)

    def follow(self, actions):
        for action in actions:
            assert self.now < 1e5, "a wait has no deadline"
            match action:
                case Wait():
                    self.now = min(self.now + action.seconds, max(self.now, self._ends_at)) + 1e-9
                case Work.BEGIN_ROUND:
                    number = self.pacer.begin_round(self.local_step).number
                    self.plan = self.pacer.add_steps_to_plan(self.planner.choose(number, self.pacer.describe_round()))
                    self.begun.append(self.local_step)
                    self.sent_at_s = self.now
                case Work.APPLY_ROUND:
                    self._apply_round()
                case Work.APPLY_MISSED_ROUNDS:
                    self.has_listened = False

    def _apply_round(self):
        assert self.has_round_ended()
        self.sent_at_s = None
        self.delays.append(self.local_step - self.begun[-1])
        usual = {"round": self.pacer.round.number, "outcome": "averaged", "group": (0, 1)}
        usual |= {"matchmaking_s": self.late_s, "allreduce_s": self.allreduce_s}
        result = RoundResult(**usual | {"plan": change_plan(self.plan, **self.agreed)} | self.result)
        self.result = {}
        self.planner.end_round(result)
        self.pacer.timer.record_round_work(0.0)
        self.pacer.end_round(result, self.local_step)

    @property
    def _ends_at(self):
        return math.inf if self.sent_at_s is None else self.sent_at_s + self.late_s + self.allreduce_s

    # The members of `Host`.

    def clock(self):
        return self.now

    def update_record(self, **fields):
        self.own = self.own._replace(**fields)

    def send_note(self, peer_id, payload):
        self.notes.append(payload)
        self.on_note(payload)

    @property
    def missing(self):
        return NOBODY if self.is_in_allreduce else Missing(self.lateness, 1)

    @property
    def is_in_allreduce(self):
        return self.now >= self.sent_at_s + self.late_s

    def has_round_ended(self):
        return self.now >= self._ends_at

    def stop_listening(self):
        return self.now >= self.listens_until

    def is_device_behind(self, num_steps):
        return self.now < self.device_ready_at - num_steps * STEP_S

    def needs_gain(self):
        return False

    def count_collectives(self):
        return self.num_collectives
