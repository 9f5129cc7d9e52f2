"""Tells the user how a peer averages: the interval, the delay, the bits and who waits, each with its key."""

from __future__ import annotations

import math
import statistics
from typing import NamedTuple

from ray_gossip.config.gossip import GossipConfig, WorkShare
from ray_gossip.events.notifier import Notifier
from ray_gossip.events.records import RoundReport
from ray_gossip.mixing.pace import samples_at_interval
from ray_gossip.text import format_count

_MIN_ROUNDS, _MAX_ROUNDS = 64, 2**14  # for which a measured pace must hold; each notice multiplies that by four
_STEADY_SHARE = 0.75  # of these rounds
_SHARES: dict[WorkShare, str] = {
    "fixed": "each has a fixed share of the work",
    "shared": "they share the work",
    "open": "this peer has started by itself",
}


class MeasuredPace(NamedTuple):
    """What the measurements have chosen for a round."""

    interval: int
    delay: int
    bits: int
    fragment_share: float
    rank: int = 0  # of a low-rank round

    def is_like(self, other: MeasuredPace) -> bool:
        """Returns whether both have the same bits, both or neither have late means, and both average about as often."""
        ratio = self.interval / self.fragment_share / (other.interval / other.fragment_share)
        return self.bits == other.bits and bool(self.delay) == bool(other.delay) and abs(math.log2(ratio)) <= 1


class PaceNotices:
    """Describes the pace at the first step, and again when it has changed for good."""

    def __init__(self, gossip: GossipConfig, notifier: Notifier) -> None:
        self._gossip = gossip
        self._notifier = notifier
        self._share: WorkShare | None = None
        self._measured: MeasuredPace | None = None
        self._recent: list[MeasuredPace] = []
        self._num_rounds = _MIN_ROUNDS

    def record_step(self, share: WorkShare) -> None:
        if share != self._share:
            self._share = share
            text = describe_pace(self._gossip, share, self._measured)
            self._notifier.say_once("pace", text, about=text)

    def record_round(self, report: RoundReport) -> None:
        if not self._gossip.has_auto_interval or report.outcome != "averaged" or self._share is None:
            return
        bits, interval = report.bits or self._gossip.bits, report.interval_steps or 1
        share, rank = report.fragment_share or 1.0, report.low_rank or 0
        self._recent.append(MeasuredPace(interval, report.staleness_steps, bits, share, rank))
        if len(self._recent) < self._num_rounds:
            return

        usual = MeasuredPace._make(map(statistics.median_low, zip(*self._recent, strict=True)))
        is_steady = sum(map(usual.is_like, self._recent)) >= _STEADY_SHARE * len(self._recent)
        self._recent.clear()
        if is_steady and (self._measured is None or not usual.is_like(self._measured)):
            self._measured = usual
            self._num_rounds = min(_MAX_ROUNDS, 4 * self._num_rounds)
            self._notifier.say("pace", describe_pace(self._gossip, self._share, usual))
            if usual.interval > 1 and not (self._gossip.delay or self._gossip.consensus_target):
                self._notifier.say_once("rare_rounds", _describe_cost(usual.interval))


def _describe_cost(interval: int) -> str:
    return (
        f"the network or a slow peer allows a round only every {interval} steps, so the model needs at least "
        f"{samples_at_interval(interval) - 1:.0%} more samples for the same loss: train for longer, or take longer "
        "steps with larger batches"
    )


def describe_pace(gossip: GossipConfig, share: WorkShare, measured: MeasuredPace | None = None) -> str:
    """Returns one line that says what a config does."""
    if gossip.group_size == 1:
        return "peers average only at the end, and nobody waits before that (gossip.group_size=1)"
    parts = [
        _describe_interval(gossip, measured),
        _describe_bits(gossip, measured),
        _describe_delay(gossip, measured),
        _describe_waiting(gossip, share),
    ]
    return "; ".join(parts)


def _describe_interval(gossip: GossipConfig, measured: MeasuredPace | None) -> str:
    changes = [key for key in ("warmup_rounds", "consensus_target") if getattr(gossip, key)]
    if gossip.seconds is not None:
        limit = " at most" if gossip.delay else ""  # the next round also waits for the delay
        return f"a round{limit} every {gossip.seconds:g} s ({gossip.format_settings('seconds', *changes)})"
    steps, key = gossip.interval_steps_or_default, "steps"
    if gossip.has_auto_interval:
        if measured is None:
            return f"a round every step, as far as the link allows ({gossip.format_settings(key, *changes)})"
        steps = measured.interval
    elif gossip.steps == "auto":
        key = "outer"
    return f"a round every {'step' if steps == 1 else f'{steps} steps'} ({gossip.format_settings(key, *changes)})"


def _describe_bits(gossip: GossipConfig, measured: MeasuredPace | None) -> str:
    setting = gossip.format_settings("compression")
    if gossip.auto_compression_obstacle:
        setting += f" with {gossip.auto_compression_obstacle}"
    if gossip.fragments > 1:
        setting += f", {gossip.format_settings('fragments')}"

    text = "bits as the link allows"
    if measured is not None or gossip.has_fixed_bits:
        text = f"{gossip.bits if measured is None else measured.bits} bits per parameter"
    share = 1 / gossip.fragments if measured is None else measured.fragment_share
    if share < 1:
        text += f" for {share:.1%} of the model"
    if measured is not None and measured.rank:
        text = f"rank {measured.rank}, which takes {measured.bits * share:.2g} bits per parameter"
        setting = gossip.format_settings("low_rank")
    elif measured is None and gossip.fixed_rank:
        text = f"up to {format_count(gossip.fixed_rank, 'direction')} of each matrix"
        setting = gossip.format_settings("low_rank")
    if gossip.exact_every:
        return f"{text} ({setting}), and float32 in exact rounds ({gossip.format_settings('exact_every')})"
    return f"{text} ({setting})"


def _describe_delay(gossip: GossipConfig, measured: MeasuredPace | None) -> str:
    delay = gossip.delay
    setting = gossip.format_settings("delay")
    if delay is None and measured is not None:
        delay = measured.delay
    if delay is None:
        return (
            f"means applied {'at most one step late' if gossip.has_auto_interval else 'when they arrive'} ({setting})"
        )
    when = f"after {format_count(delay, 'step')}" if delay else "before the next step"
    return f"means applied {when} ({setting})"


def _describe_waiting(gossip: GossipConfig, share: WorkShare) -> str:
    if gossip.wants_equal_steps(has_fixed_share=share == "fixed"):
        text = "fast peers wait for slow ones"
    elif gossip.delay is not None:
        text = "fast peers wait for slow ones to join a round, but not for equal steps"
    else:
        text = "fast peers take more steps than slow ones"

    setting = gossip.format_settings("equal_steps")
    if isinstance(gossip.equal_steps, bool):
        return f"{text} ({setting})"
    if share == "fixed" and gossip.equal_steps_obstacle:
        return f"{text} ({setting} with {gossip.equal_steps_obstacle})"
    return f"{text}, because {_SHARES[share]} ({setting})"
