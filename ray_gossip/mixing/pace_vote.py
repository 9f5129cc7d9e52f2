"""Measures what waiting for a round costs one peer, and turns that into its vote on the swarm's `Pace`."""

from __future__ import annotations

import statistics
from collections import deque
from typing import NamedTuple

from ray_gossip.mixing.pace import Pace, PaceChoices, auto_interval

_MIN_ROUNDS, _RECENT_ROUNDS = 2, 16
_MIN_WAITED_ROUNDS = 8  # rounds between two decisions while steps wait
_MIN_MEMORY, _MAX_MEMORY = 64, 4096  # rounds for which a peer remembers that waiting was too costly
_ROUND_CPU_S = 0.0015  # of the network process, however little it sends
_WIDTHS = (4, 2)  # the bits for which waits are measured
_HYSTERESIS = 0.8  # discounts the present pace's cost, so that votes rarely change: each change goes to all members


class RoundCost(NamedTuple):
    """The times of a round that has averaged."""

    pace: Pace
    wait_s: float  # how long the step has waited; for a late mean, how long an all-reduce of one bit would have taken
    step_s: float
    core_wait_s: float  # a part of `step_s`
    work_s: float  # the device's time for encoding and applying the round
    machine_s: float  # how long the machine's cores need for a step and a round of all its peers; 0 with a GPU
    slowest_work_s: float  # the `work_s` of a member that is too slow for a round at each step, or 0
    bit_s: float  # the most that a further bit would add to an all-reduce

    @property
    def busy_s(self) -> float:
        return max(self.step_s + self.work_s, self.machine_s)

    def lost_share(self, wait_s: float) -> float:
        """Returns the time that a wait adds, relative to the rest. Peers that share cores use each other's waits."""
        return max(0.0, self.step_s + self.work_s + wait_s - self.busy_s) / self.busy_s


class PaceVoter:
    """Applies the rule of `mixing/pace.py` to this peer's rounds.

    A round in the background underestimates the cost of waiting, which includes the wait for slower groupmates. So the
    swarm tries waiting for a few rounds. Each time that proves too costly, the pause before the next try doubles.

    Attributes:
        pace: the vote.
    """

    def __init__(self) -> None:
        self.pace = Pace()
        self._recent = deque[RoundCost](maxlen=_RECENT_ROUNDS)  # at the swarm's present pace
        self._measured: dict[int, float] = {}  # by bits: the latest `lost_share` of rounds for which steps waited
        self._num_rounds = 0  # at the present pace
        self._memory = _MIN_MEMORY // 2

    def record_round(self, cost: RoundCost, choices: PaceChoices) -> None:
        """Records a round, and updates the vote."""
        if self._recent and self._recent[-1].pace != cost.pace:
            if not cost.pace.bits:
                has_worked = self._num_rounds > 2 * _MIN_MEMORY
                self._memory = _MIN_MEMORY if has_worked else min(_MAX_MEMORY, 2 * self._memory)
            self._recent.clear()
            self._num_rounds = 0
        self._recent.append(cost)
        self._num_rounds += 1
        is_due = self._num_rounds % _MIN_WAITED_ROUNDS == 0 if cost.pace.bits else self._num_rounds >= _MIN_ROUNDS
        if not is_due:
            return
        bit_share = statistics.median_low(each.bit_s for each in self._recent) / cost.busy_s

        def extra_share(pace: Pace) -> float:
            """Estimates the cost of eight bits from the link's speed: waits are too noisy."""
            return bit_share * (pace.bits - min(pace.bits, 4))

        shares = (
            self._estimate_from_waits(extra_share(cost.pace)) if cost.pace.bits else self._estimate_from_late_rounds()
        )
        if self.pace.bits:
            shares[min(self.pace.bits, 4)] *= _HYSTERESIS
        running_s = max(cost.step_s - cost.core_wait_s, 1e-5)
        work_s = cost.work_s * running_s / cost.step_s  # it waits for a core as often as a step does
        work_s += _ROUND_CPU_S if cost.machine_s > cost.step_s + cost.work_s else 0.0
        wait_s = {}
        for pace in choices.waiting_paces():
            share = shares[min(pace.bits, 4)] + extra_share(pace) * (_HYSTERESIS if pace == self.pace else 1.0)
            wait_s[pace] = share * (running_s + work_s)
        interval = auto_interval(step_s=cost.step_s, work_s=cost.work_s, core_wait_s=cost.core_wait_s)
        self.pace = choices.choose(wait_s, step_s=running_s, work_s=work_s, interval=interval)

    def _estimate_from_waits(self, extra_share: float) -> dict[int, float]:
        """Returns the cost of waiting, by bits. It lies between constant (latency) and proportional (bandwidth)."""
        present = min(self._recent[-1].pace.bits, 4)
        share = statistics.median(each.lost_share(each.wait_s) for each in self._recent)
        share = self._measured[present] = max(0.0, share - extra_share)
        shares = {}
        for bits in _WIDTHS:
            low, high = sorted((share, share * bits / present))
            shares[bits] = min(high, max(low, self._measured.get(bits, low)))
        return shares

    def _estimate_from_late_rounds(self) -> dict[int, float]:
        if self._num_rounds > self._memory:
            self._measured.clear()
        measured = min(self._measured.values(), default=0.0)
        # Steps and late rounds compete for the cores, which ends once steps wait.
        fastest_s, latest = min(each.wait_s for each in self._recent), self._recent[-1]
        latest = latest._replace(step_s=latest.step_s - latest.core_wait_s)
        min_wait_s = latest.slowest_work_s - latest.work_s  # however fast the link is
        return {
            bits: max(self._measured.get(bits, measured), latest.lost_share(max(min_wait_s, bits * fastest_s)))
            for bits in _WIDTHS
        }
