"""Writes a peer's rounds to the log: each one at the level `debug`, and otherwise only what has changed."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Hashable, Sequence

from ray_gossip.config.gossip import GossipConfig
from ray_gossip.events.records import RoundReport
from ray_gossip.mixing.schedule import axis_of_round
from ray_gossip.swarm.codec.planning import RoundPlanner
from ray_gossip.swarm.codec.round_result import MissedRound, RoundResult
from ray_gossip.swarm.pacing.pacer import Pacer
from ray_gossip.swarm.protocol.round_plan import RoundPlan

logger = logging.getLogger(__name__)

_MIN_INTERVAL_S = 1.0  # between two lines on one topic; a peer may have hundreds of rounds in that time


class _Changes:
    """Remembers what the latest line on each topic has said, and when."""

    def __init__(self, **usual: Hashable) -> None:
        self._logged = {topic: (state, -math.inf) for topic, state in usual.items()}

    def needs_line(self, topic: str, state: Hashable) -> bool:
        logged, logged_at = self._logged.get(topic, (None, -math.inf))
        if state == logged or time.monotonic() - logged_at < _MIN_INTERVAL_S:
            return False
        self._logged[topic] = state, time.monotonic()
        return True


class RoundLog:
    """Logs the outcomes of rounds."""

    def __init__(self) -> None:
        self._changes = _Changes(outcome=("averaged", ""))

    def record_round(self, report: RoundReport) -> None:
        level = logging.DEBUG
        if self._changes.needs_line("outcome", (report.outcome, report.cause)):
            level = logging.WARNING if report.outcome == "failed" else logging.INFO
        if logger.isEnabledFor(level):
            took_s, cause = report.matchmaking_s + report.allreduce_s, report.cause and f": {report.cause}"
            text = f"{report.outcome} in group {[*report.group]} after {took_s:.3f} s{cause}"
            logger.log(level, "round %d at local step %d: %s", report.round, report.local_step, text)


class DecisionLog:
    """Logs each change of the pace, the layout, the reference and the role, with the numbers that have decided it."""

    def __init__(self, gossip: GossipConfig, pacer: Pacer, planner: RoundPlanner) -> None:
        self._gossip = gossip
        self._pacer = pacer
        self._planner = planner
        self._changes = _Changes()
        self._num_listened = self._num_fetched = 0  # rounds, since the latest of this peer's own

    def record_missed_rounds(self, missed: Sequence[MissedRound]) -> None:
        num_fetched = sum(each.result.is_fetched for each in missed)
        self._num_fetched += num_fetched
        self._num_listened += len(missed) - num_fetched

    def record_round(self, sent: RoundPlan, result: RoundResult) -> None:
        """Records a round that the pacer and the planner have ended."""
        if logger.isEnabledFor(logging.INFO) and (agreed := result.plan) is not None:
            self._log_role(sent, agreed, result)
            if agreed.format.kind != "exact":
                axis = max(0, axis_of_round(self._gossip, result.round, self._planner.num_axes))
                self._log_pace(axis, sent, agreed)
                self._log_layout(axis, sent, agreed)
                self._log_reference(axis, sent, result)
        self._num_listened = self._num_fetched = 0

    def _log_change(self, topic: str, state: str, why: str) -> None:
        logger.info("%s in round %d: %s (%s)", topic, self._pacer.round.number, state, why)

    def _log_role(self, sent: RoundPlan, agreed: RoundPlan, result: RoundResult) -> None:
        own, best = sent.worth, agreed.worth
        if self._num_fetched:
            role, why = "has caught up", f"it has fetched {self._num_fetched} means"
        elif result.is_behind:
            role, why = "outdated", f"worth {own.trained_ms} ms against {best.trained_ms}"
        elif self._num_listened:
            role, why = "listens", f"to {self._num_listened} rounds, in a step of {_ms(self._pacer.timer.usual_step_s)}"
        else:
            role, why = "sends", f"worth {own.trained_ms} ms against {best.trained_ms}"
        if self._changes.needs_line("role", role):
            self._log_change("role", role, f"{why}; age {own.age} against {best.age}, and it may lag by {own.max_lag}")

    def _log_pace(self, axis: int, sent: RoundPlan, agreed: RoundPlan) -> None:
        timer, bits = self._pacer.timer, agreed.pace.waiting_bits
        interval = 1 if bits else agreed.pace.interval_steps or timer.interval_before_round(timer.next_round)
        topic, work_s = f"pace of axis {axis}", timer.usual_work_s
        if self._gossip.has_auto_interval and self._changes.needs_line(topic, (bits, interval)):
            state = f"each step waits for {bits} bits" if bits else f"an interval of {interval:g}, without waits"
            why = f"step {_ms(timer.slowest_step_s)}, work {_ms(work_s)}, all-reduce {_ms(timer.usual_allreduce_s)}"
            self._log_change(topic, state, f"{why}; this peer can wait for {sent.pace.waiting_bits} bits")

    def _log_layout(self, axis: int, sent: RoundPlan, agreed: RoundPlan) -> None:
        format, topic = agreed.format, f"layout of axis {axis}"
        if not format.is_probe and self._changes.needs_line(topic, (format.is_low_rank, format.bits, format.share < 1)):
            layout = "low rank" if format.is_low_rank else "stripes"
            state = f"{layout}, {format.bits} bits for {format.share:.1%} of the values"
            budgets = f"the group can send {agreed.pace.bit_budget:.3g} bits, and this peer {sent.pace.bit_budget:.3g}"
            self._log_change(topic, state, budgets)

    def _log_reference(self, axis: int, sent: RoundPlan, result: RoundResult) -> None:
        reference, topic = self._planner.references.get(axis), f"reference of axis {axis}"
        state = "none" if reference is None else "being built" if reference.num_missing else "complete"
        if self._planner.num_axes and self._changes.needs_line(topic, state):
            missing = "all" if reference is None else reference.num_missing
            why = f"{missing} stripes are missing; this peer had the id {sent.reference_id:x}"
            self._log_change(topic, state, f"{why}; {len(result.group)} members took part")


def _ms(seconds: float) -> str:
    return f"{1000 * seconds:.1f} ms"
