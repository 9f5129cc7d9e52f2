"""The rule of `gossip.steps=auto`: a round at every step, whose mean is at most one step late.

A mean that is one step late costs almost nothing, but rarer rounds cost accuracy, which a run of a fixed length never
makes up. So a round that is slower than a step sends less, or the step waits for it.

Running peers and `ray-gossip plan` both use it. Its constants are rules of thumb, fitted to single runs of a small GPT
on 4 to 64 real or simulated peers.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import NamedTuple

from ray_gossip.mixing.gain import gain_strength

MIN_ROUND_TIME_S = 0.02  # sending less saves little of it: the calls of a round remain, and low rank adds its own
_MAX_AWAITED_ROUNDS = 2.5  # times `round_time_s`; steps would mostly wait for a slower all-reduce

# The samples that a swarm needs for a given loss, relative to waiting for four bits in one group:
_SAMPLES_BY_BITS = {2: 1.08, 8: 0.98}  # eight bits help only with a gain
# What rounding leaves in a peer tells the model which classes that peer holds, and the model learns to rely on it. That
# costs accuracy, not only samples, so eight bits may double the time.
_SKEWED_SAMPLES_BY_BITS = _SAMPLES_BY_BITS | {8: 0.5}
_GROUPS_EXPONENT = 0.1  # of the number of groups
# Of the number of peers, if means are late: with SGD, with the whole gain, and if rounds are too rare for the gain.
_SGD_EXPONENT, _GAIN_EXPONENT, _RARE_EXPONENT = 0.07, 0.1, 0.2
_DELAY_EXPONENT = 0.1  # of the steps that a late round takes
_FRAGMENT_COST = 0.033  # for each further round that covering the model takes, and each doubling of the peers
_DDP_EXPONENT = 0.9  # of the number of peers, while their batches are small
_MAX_PEERS = _MAX_DELAY = 64  # nothing was measured beyond


def round_time_s(step_s: float) -> float:
    """Returns how long an all-reduce may take before it sends less."""
    return max(step_s, MIN_ROUND_TIME_S)


def is_worth_waiting(*, allreduce_s: float, step_s: float) -> bool:
    """Returns whether steps wait for such an all-reduce. Otherwise the network is too slow for a round at each step."""
    return allreduce_s <= _MAX_AWAITED_ROUNDS * round_time_s(step_s)


def samples_at_interval(interval: int) -> float:
    """Returns the samples for a given loss, relative to a round at every step. With Adam, they are more."""
    return float(interval**_DELAY_EXPONENT)


def ddp_speedup(num_peers: int) -> float:
    """Returns how many times more steps one machine needs than DDP for the same loss. It is a rule of thumb."""
    return float(num_peers**_DDP_EXPONENT)


class PaceChoices(NamedTuple):
    """The paces among which a swarm chooses, and how many samples each needs to reach a given loss."""

    num_peers: int
    group_size: int
    has_gain: bool  # its optimizer needs a gain, and gets it while rounds are frequent
    has_fixed_bits: bool  # the config sets the bits, and four bits stand for that setting
    has_skewed_shards: bool = False  # the peers are known to hold different classes

    def waiting_bits(self) -> list[int]:
        """Returns the widths of the rounds for which steps may wait."""
        return [8, 4] if (self.has_gain or self.has_skewed_shards) and not self.has_fixed_bits else [4]

    def samples_if_waiting(self, bits: int) -> float:
        """Returns the samples that reach a given loss if every step waits for a round of these bits."""
        num_groups = max(1.0, min(self.num_peers, _MAX_PEERS) / self.group_size)
        by_bits = _SKEWED_SAMPLES_BY_BITS if self.has_skewed_shards else _SAMPLES_BY_BITS
        return float(by_bits.get(bits, 1.0) * num_groups ** (_GROUPS_EXPONENT if self.has_gain else 0))

    def samples_if_late(self, delay: float, *, mixed_share: float = 1.0) -> float:
        """Returns the samples for a given loss if a round takes `delay` steps, and mixes a share of the model."""
        exponent, num_peers = _SGD_EXPONENT, min(self.num_peers, _MAX_PEERS)
        if self.has_gain:
            exponent = _RARE_EXPONENT + gain_strength(delay) * (_GAIN_EXPONENT - _RARE_EXPONENT)
        samples = float(self.samples_if_waiting(4) * (num_peers**exponent * delay**_DELAY_EXPONENT))

        # Peers that hardly mix learn no less than one machine.
        by_fragments = 1 + _FRAGMENT_COST * math.log2(num_peers) * (1 / mixed_share - 1)
        return max(samples, min(samples * by_fragments, ddp_speedup(self.num_peers)))

    def choose(self, wait_s: Mapping[int, float], *, step_s: float, work_s: float) -> int:
        """Returns the bits for which a step should wait to reach a given loss soonest, or 0 for a late mean.

        Args:
            wait_s: for each of the `waiting_bits`, the training time that waiting for a round costs.
            work_s: the training time that a round costs in any case.
        """
        seconds = {bits: (step_s + work_s + each) * self.samples_if_waiting(bits) for bits, each in wait_s.items()}
        delay = max(1, min(*wait_s.values(), _MAX_DELAY * step_s) / step_s)
        seconds[0] = (step_s + work_s) * self.samples_if_late(delay)
        return min(seconds, key=seconds.__getitem__)
