"""Names the link that keeps a group from sending its whole model, unless all links are alike."""

from __future__ import annotations

import statistics
from collections import Counter, defaultdict
from collections.abc import Sequence

from ray_gossip.events.notifier import Notifier
from ray_gossip.events.records import RoundReport

_NUM_ROUNDS = 96  # for one decision
_MIN_GROUP_ROUNDS = 12  # of them
# Of a group's rounds. With equal links on busy cores, one member was late in 66 % of them, but then another in 40 %.
_STEADY_SHARE, _CHANCE_SHARE = 0.7, 0.35
_SLOW_GROUP_FACTOR = 4  # between the rates of two groups


class SlowLinkNotice:
    """Watches one peer's rounds. Only one member of a group speaks, because the peers may share their output."""

    def __init__(self, notifier: Notifier) -> None:
        self._notifier = notifier
        self._by_group = defaultdict[tuple[int, ...], list[RoundReport]](list)
        self._num_rounds = 0

    def record_round(self, report: RoundReport) -> None:
        if report.outcome != "averaged" or not report.allreduce_s:
            return
        self._by_group[report.group].append(report)
        self._num_rounds += 1
        if self._num_rounds % _NUM_ROUNDS:
            return

        groups = [*filter(_is_steady, self._by_group.values())]
        self._by_group.clear()
        for reports in groups:
            if statistics.median(each.fragment_share or 1.0 for each in reports) < 1:
                self._check_group(reports, best_mbit_per_s=max(map(_usual_mbit_per_s, groups)))

    def _check_group(self, reports: Sequence[RoundReport], *, best_mbit_per_s: float) -> None:
        own, group = reports[0].peer_index, reports[0].group
        counts = Counter(index for each in reports for index in each.slow_links)
        slow = {index for index, count in counts.items() if count >= _STEADY_SHARE * len(reports)}
        is_unclear = any(count > _CHANCE_SHARE * len(reports) for index, count in counts.items() if index not in slow)
        if is_unclear or 2 * len(slow) >= len(group):  # with equal links, the member that begins first answers first
            slow = set()
        if not slow and _SLOW_GROUP_FACTOR * _usual_mbit_per_s(reports) < best_mbit_per_s:
            slow = {*group} - {group[0]}
        if not slow or own != min({*group} - slow):
            return

        names = ", ".join(f"peer-{index:02d}" for index in sorted(slow))
        bits = statistics.median((each.bits or 0) * (each.fragment_share or 1.0) for each in reports)
        self._notifier.say_once(
            "slow_link",
            f"the link to {names} is slower than the others, so their group sends only {bits:.2g} bits per "
            "parameter: use a faster link, or use it in fewer rounds (gossip.groups)",
            about=names,
        )


def _is_steady(reports: Sequence[RoundReport]) -> bool:
    """A group that has met only for a short time, as after a join, has not found its budget yet."""
    return len(reports) >= _MIN_GROUP_ROUNDS and reports[-1].round - reports[0].round >= _NUM_ROUNDS // 2


def _usual_mbit_per_s(reports: Sequence[RoundReport]) -> float:
    return statistics.median(8e-6 * each.bytes_sent / each.allreduce_s for each in reports)
