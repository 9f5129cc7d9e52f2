"""What a peer without a driver prints to standard error."""

from __future__ import annotations

import sys
from collections.abc import Collection, Mapping, Sequence

from ray_gossip.config.schema import Config
from ray_gossip.config.unused_settings import side_effect_notices
from ray_gossip.errors import to_masked_printable_line
from ray_gossip.events.causes import WHAT_ALONE_MEANS, Code, cause_codes
from ray_gossip.events.notifier import Notifier, lines_to_print
from ray_gossip.events.records import OUTCOMES, Notice, Outcome, Record, RoundReport
from ray_gossip.loop.round_sampling import summarize_rounds
from ray_gossip.swarm.codec.round_result import FinalResult
from ray_gossip.swarm.protocol.members import Roster
from ray_gossip.system.screen import failsafe_stream
from ray_gossip.telemetry.observer import Observer
from ray_gossip.telemetry.state.symptom_tally import format_peers
from ray_gossip.telemetry.warnings.advice import advice_for_final_round

_FIRST_ROUNDS, _SAMPLE_S = 32, 1.0  # the detectors see the first 32 rounds, then one complete round a second
_LONE_ROUNDS = 5
_HOW_TO_MEET = "give all but the first one initial_peers, the address that it prints"
NO_STEPS = (
    "this peer has counted no local step: if its loop trains, pass optimizer= to join, or call peer.step() after each "
    "step, also after each replay of a CUDA graph"
)


def print_notice(notice: Notice, silence: Collection[str]) -> None:
    for line in lines_to_print([notice], silence):
        print(f"ray_gossip: {to_masked_printable_line(line)}", file=failsafe_stream(sys.stderr), flush=True)


class StderrReporter:
    """Prints who joins and leaves, and the warnings that a driver would derive from the rounds."""

    def __init__(self, config: Config, peer_index: int) -> None:
        self.has_seen_other_peer = False
        self.how_to_meet = _HOW_TO_MEET  # the advice for a peer that is alone
        self.notifier = Notifier(self.report_notice)
        self._silence = config.silence
        self._index = peer_index
        self._observer = Observer(config, peers=[peer_index])
        self._present: tuple[int, ...] = ()  # the peer indices that were last printed
        self._num_rounds = 0
        self._counted: list[RoundReport] = []  # since the detectors saw a round
        self._observed_at = 0.0
        self._is_with_others = False
        for notice in side_effect_notices(config, has_driver=False):
            self.notifier.say("side_effect", notice)

    def report_rounds(self, reports: Sequence[RoundReport], roster: Roster | None) -> None:
        for report in reports:
            self._observe_or_count(report)
            is_with_others = report.outcome != "alone" or cause_codes(report.causes) != {Code.NO_OTHERS}
            if self._is_with_others and not is_with_others:
                self.notifier.say("alone", "no other peer is in the swarm any more: this one trains on alone")
            self._is_with_others = is_with_others
            self.has_seen_other_peer |= is_with_others
        self._num_rounds += len(reports)
        if not self.has_seen_other_peer and self._num_rounds >= _LONE_ROUNDS:
            self.notifier.say_once("alone", f"{_LONE_ROUNDS} rounds, and no other peer is here yet; {self.how_to_meet}")
        if roster is not None and roster.present != self._present:
            self._print_membership_changes(roster.present)

    def report_end(self, final: FinalResult | None, rounds: Mapping[Outcome, int]) -> None:
        """Prints the number of rounds by outcome, and what went wrong in the final round, if there was one."""
        counted = ", ".join(f"{rounds[outcome]} {outcome}" for outcome in OUTCOMES if rounds.get(outcome))
        if rounds.get("alone"):
            counted += f" ({WHAT_ALONE_MEANS})"
        if self.has_seen_other_peer and counted:
            self.notifier.say("round_counts", f"rounds of this peer: {counted}")
        if final is not None:
            for text in _final_round_warnings(final, has_met=self.has_seen_other_peer, how_to_meet=self.how_to_meet):
                self.notifier.say("final_average", text)

    def report_notice(self, notice: Notice) -> None:
        print_notice(notice, self._silence)

    def _observe_or_count(self, report: RoundReport) -> None:
        """Passes only a sample of the complete rounds to the detectors, which take longer than a small round does."""
        is_usual = report.outcome == "averaged" and not report.causes and self._num_rounds >= _FIRST_ROUNDS
        if is_usual and 0 <= report.wall_time - self._observed_at < _SAMPLE_S:
            self._counted.append(report)
            return
        records: list[Record] = [summarize_rounds(self._counted), report] if self._counted else [report]
        self._counted, self._observed_at = [], report.wall_time
        self.queue_records(*records)

    def queue_records(self, *records: Record) -> None:
        """Takes records as a `Session` does, and prints the warnings that they lead to."""
        for record in records:
            for notice in self._observer.observe(record):
                if isinstance(notice, Notice):
                    self.report_notice(notice)

    def _print_membership_changes(self, present: tuple[int, ...]) -> None:
        before, now = ({*peers} - {self._index} for peers in (self._present, present))
        for peers, what in ((now - before, "here"), (before - now, "gone")):
            if peers and now:  # `report_rounds` says it if all are gone
                self.notifier.say("members", f"{format_peers(peers)} {'is' if len(peers) == 1 else 'are'} {what}")
        self._present = present


def _final_round_warnings(final: FinalResult, *, has_met: bool, how_to_meet: str) -> list[str]:
    silent = [final.vanished_peers_warning] if final.vanished_peers else []
    if final.is_early:
        return ["it leaves while other peers still train, so its model is not the swarm's result"]
    if final.outcome == "averaged":
        return [*([f"the final average lacks some of the swarm: {final.cause}"] if final.cause else []), *silent]
    if not (has_met or final.vanished_peers or cause_codes(final.causes) != {Code.NO_OTHERS}):
        return [f"no other peer was ever here, so that nothing was averaged; {how_to_meet}"]
    if cause_codes(final.causes) == {Code.NO_OTHERS} and not final.has_mean:
        return ["no other peer was left at the end, so the model is this peer's own", *silent]
    cause = f" ({final.cause})" if final.cause else ""
    model = "the mean of the remaining peers" if final.has_mean else "this peer's own"
    fix = advice_for_final_round([final.causes])
    return [
        f"no agreement in the end: the final round was {final.outcome}{cause}; the model is {model}; {fix}",
        *silent,
    ]
