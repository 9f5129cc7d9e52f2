"""Measures what waiting for a round costs one peer, and turns that into its vote on the swarm's `Pace`."""

from __future__ import annotations

import statistics
from collections import deque
from typing import NamedTuple

from ray_gossip.mixing.pace import auto_interval, choose_waiting_bits

_MIN_ROUNDS, _RECENT_ROUNDS = 2, 16
_MIN_WAITED_ROUNDS = 8  # a vote for waiting holds for that long
_MIN_MEMORY, _MAX_MEMORY = 64, 4096  # rounds for which a peer remembers that waiting was too costly
_ROUND_CPU_S = 0.0015  # of the network process, however little it sends
_HYSTERESIS = 0.8  # of the present choice's wait, because each change of a vote reaches all members


class RoundCost(NamedTuple):
    """The times of a round that has averaged."""

    bits: int  # for which steps have waited; 0 if its mean came late
    wait_s: float  # how long they have waited; for a late mean, how long all-reduces of one bit would have taken
    step_s: float
    core_wait_s: float  # a part of `step_s`
    work_s: float  # of the device
    machine_s: float  # how long the machine's cores need for a step and a round of all its peers; 0 with a GPU
    slowest_work_s: float  # a lower bound on the `work_s` of the slowest member
    transfer_s: float  # the most that four further bits would add to its all-reduce

    @property
    def busy_s(self) -> float:
        return max(self.step_s + self.work_s, self.machine_s)

    def lost_share(self, wait_s: float) -> float:
        """Returns the time that a wait adds, relative to the rest. Peers that share cores use each other's waits."""
        return max(0.0, self.step_s + self.work_s + wait_s - self.busy_s) / self.busy_s


class PaceVoter:
    """Applies the rule of `mixing/pace.py` to this peer's rounds.

    The all-reduce of a late round only bounds the wait from below, because a step that waits also waits for slower
    groupmates. So the swarm tries it, and waits twice as long for the next try after each that has failed.

    Attributes:
        bits: the vote.
    """

    def __init__(self) -> None:
        self.bits = 0
        self._recent = deque[RoundCost](maxlen=_RECENT_ROUNDS)  # at the swarm's present pace
        self._measured: dict[int, float] = {}  # by bits: the latest `lost_share` of rounds for which steps waited
        self._num_rounds = 0  # at the present pace
        self._memory = _MIN_MEMORY // 2

    def record_round(self, cost: RoundCost, *, widths: tuple[int, ...], num_peers: int, is_rescaled: bool) -> None:
        """Records a round, and updates the vote.

        Args:
            widths: the bits among which it chooses.
        """
        if self._recent and self._recent[-1].bits != cost.bits:
            if not cost.bits:
                has_worked = self._num_rounds > 2 * _MIN_MEMORY
                self._memory = _MIN_MEMORY if has_worked else min(_MAX_MEMORY, 2 * self._memory)
            self._recent.clear()
            self._num_rounds = 0
        self._recent.append(cost)
        self._num_rounds += 1
        if self._num_rounds % _MIN_WAITED_ROUNDS if cost.bits else self._num_rounds < _MIN_ROUNDS:
            return
        # Waits are too noisy to tell eight bits from four, whereas the fastest transfer is the same in every run.
        extra_share = min(each.transfer_s for each in self._recent) / cost.busy_s
        narrow = tuple(bits for bits in widths if bits < 8)
        shares = (
            self._estimate_from_waits(narrow, extra_share) if cost.bits else self._estimate_from_late_rounds(narrow)
        )
        if min(4, self.bits) in shares:
            shares[min(4, self.bits)] *= _HYSTERESIS
        if 8 in widths:
            shares[8] = shares[4] + extra_share * (_HYSTERESIS if self.bits == 8 else 1.0)
        running_s = max(cost.step_s - cost.core_wait_s, 1e-5)
        work_s = cost.work_s * running_s / cost.step_s  # it waits for a core as often as a step does
        work_s += _ROUND_CPU_S if cost.machine_s > cost.step_s + cost.work_s else 0.0
        wait_s = {bits: share * (running_s + work_s) for bits, share in shares.items()}
        self.bits = choose_waiting_bits(
            wait_s,
            step_s=running_s,
            work_s=work_s,
            interval=auto_interval(step_s=cost.step_s, work_s=cost.work_s, core_wait_s=cost.core_wait_s),
            num_peers=num_peers,
            is_rescaled=is_rescaled,
        )

    def _estimate_from_waits(self, widths: tuple[int, ...], extra_share: float) -> dict[int, float]:
        """Another width waits as long as this one if latency is the limit, and in proportion if the link's rate is."""
        present = self._recent[-1].bits
        share = statistics.median(each.lost_share(each.wait_s) for each in self._recent)
        if present == 8:
            present, share = 4, max(0.0, share - extra_share)
        self._measured[present] = share
        shares = {}
        for bits in widths:
            low, high = sorted((share, share * bits / present))
            shares[bits] = min(high, max(low, self._measured.get(bits, low)))
        return shares

    def _estimate_from_late_rounds(self, widths: tuple[int, ...]) -> dict[int, float]:
        if self._num_rounds > self._memory:
            self._measured.clear()
        measured = min(self._measured.values(), default=0.0)
        # Steps and late rounds compete for the cores, which ends once steps wait.
        fastest_s, latest = min(each.wait_s for each in self._recent), self._recent[-1]
        latest = latest._replace(step_s=latest.step_s - latest.core_wait_s)
        min_wait_s = latest.slowest_work_s - latest.work_s  # however fast the link is
        return {
            bits: max(self._measured.get(bits, measured), latest.lost_share(max(min_wait_s, bits * fastest_s)))
            for bits in widths
        }
