"""What a peer without a driver prints to standard error."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence

from ray_gossip.causes import WHAT_ALONE_MEANS, Code, codes_of
from ray_gossip.config import Config
from ray_gossip.errors import one_line
from ray_gossip.gossip.members import Roster
from ray_gossip.gossip.protocols import FinalResult
from ray_gossip.records import OUTCOMES, Notice, Outcome, RoundReport
from ray_gossip.screen import screen
from ray_gossip.telemetry import Observer, peers_named

_LONE_ROUNDS = 5
HOW_TO_MEET = "give all but the first one initial_peers, the address that it prints"
NO_STEPS = (
    "this peer has counted no local step: if its loop trains, pass optimizer= to join, or call peer.step() after each "
    "step, also after each replay of a CUDA graph"
)


def say(text: str) -> None:
    print(f"ray_gossip: {one_line(text)}", file=screen(sys.stderr), flush=True)


class Screen:
    """Prints who joins and leaves, and the warnings that a driver would derive from the rounds."""

    def __init__(self, config: Config, peer_index: int) -> None:
        self.has_met = False  # another peer
        self._index, self._observer = peer_index, Observer(config, peers=[peer_index])
        self._present: tuple[int, ...] = ()  # the peer indices that were last printed
        self._num_rounds = 0
        self._is_with_others = self._has_said_alone = False

    def rounds(self, reports: Sequence[RoundReport], roster: Roster | None) -> None:
        for report in reports:
            for notice in self._observer.see(report):
                if isinstance(notice, Notice):
                    self.notice(notice)
            is_with_others = report.outcome != "alone" or codes_of(report.causes) != {Code.NO_OTHERS}
            if self._is_with_others and not is_with_others:
                self.say("no other peer is in the swarm any more: this one trains on alone")
            self._is_with_others = is_with_others
            self.has_met |= is_with_others
        self._num_rounds += len(reports)
        if not self.has_met and not self._has_said_alone and self._num_rounds >= _LONE_ROUNDS:
            self._has_said_alone = True
            self.say(f"{_LONE_ROUNDS} rounds, and no other peer is here yet; {HOW_TO_MEET}")
        if roster is not None and roster.present != self._present:
            self._say_who_changed(roster.present)

    def say(self, text: str) -> None:
        say(text)

    def notice(self, notice: Notice) -> None:
        say(notice.text)

    def _say_who_changed(self, present: tuple[int, ...]) -> None:
        before, now = ({*peers} - {self._index} for peers in (self._present, present))
        for peers, what in ((now - before, "here"), (before - now, "gone")):
            if peers and now:  # `rounds` says it if all are gone
                self.say(f"{peers_named(peers)} {'is' if len(peers) == 1 else 'are'} {what}")
        self._present = present


def farewell(final: FinalResult, rounds: Mapping[Outcome, int], *, has_met: bool) -> list[str]:
    """Returns the last lines to print: the number of rounds by outcome, and what went wrong in the final round."""
    counted = ", ".join(f"{rounds[outcome]} {outcome}" for outcome in OUTCOMES if rounds.get(outcome))
    if rounds.get("alone"):
        counted += f" ({WHAT_ALONE_MEANS})"
    return [*([f"rounds of this peer: {counted}"] if has_met and counted else []), *_wrong_with(final, has_met=has_met)]


def _wrong_with(final: FinalResult, *, has_met: bool) -> list[str]:
    silent = [final.lacking] if final.silent else []
    if final.outcome == "averaged":
        return [*([f"the final average lacks some of the swarm: {final.cause}"] if final.cause else []), *silent]
    if not (has_met or final.silent or codes_of(final.causes) != {Code.NO_OTHERS}):
        return [f"no other peer was ever here, so that nothing was averaged; {HOW_TO_MEET}"]
    cause = f" ({final.cause})" if final.cause else ""
    return [
        f"no agreement in the end: the final round was {final.outcome}{cause}; the model is this peer's own",
        *silent,
    ]
