"""The rule of `gossip.steps=auto`: how often peers average, and whether their steps wait for the mean.

Running peers and `ray-gossip plan` both use it. docs/protocol.md gives the measurements behind its constants.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal, NamedTuple

WORK_BUDGET = 0.25  # the time that quantizing and applying rounds may take, relative to that of local steps

_SHORT_STEP_S = 0.004  # a round costs about two milliseconds of CPU time however little it sends
# The samples that a swarm needs for a given loss, relative to waiting for four bits in one group. With late means,
# that is num_peers ** _PEERS_EXPONENT * (steps that a round takes) ** _DELAY_EXPONENT.
_SAMPLES_BY_BITS = {2: 1.12, 8: 0.95}  # only a rescaled mean gains from eight
_PEERS_EXPONENT, _PLAIN_PEERS_EXPONENT = 0.2, 0.07  # if waiting lets rounds rescale their mean, and if not
_DELAY_EXPONENT = 0.1
_GRID_SAMPLES = 1.11  # of rescaled rounds along all axes: sixteen peers in groups of four
_MAX_PEERS = 64  # nothing was measured beyond


class Pace(NamedTuple):
    """Whether local steps wait for the mean. Each member votes, and all follow the median."""

    bits: Literal[0, 2, 4, 8] = 0  # of the round for which each step waits, unless the config fixes them; 0: none waits
    is_rescaled: bool = False  # such rounds rescale their mean


def auto_interval(*, step_s: float, work_s: float, core_wait_s: float = 0.0) -> int:
    """Returns the local steps between two rounds whose means come late: one, unless steps are too short for that.

    Args:
        work_s: how long the device works on a round.
        core_wait_s: the part of a step that it waits for a core. More rounds would only lengthen that.
    """
    running_s = max(step_s - core_wait_s, 1e-5)
    # If cores are scarce, the CPU time of the network process is also lost to training, which doubles a round's cost.
    crowding = min(2.0, max(1.0, step_s / running_s))
    shortness = crowding * _SHORT_STEP_S / running_s  # the shorter the step, the more that cost counts
    return max(1, round(max(work_s / WORK_BUDGET / step_s, shortness * min(6.0, shortness))))


class PaceChoices(NamedTuple):
    """The paces among which a swarm chooses, and how many samples each needs to reach a given loss."""

    num_peers: int
    num_axes: int  # of its grid
    can_rescale: bool
    has_fixed_bits: bool  # the config sets the bits, and a pace of four bits stands for that setting

    def waiting_paces(self) -> list[Pace]:
        """Returns the paces at which steps wait. A grid may prefer a plain mean, which takes one axis and not all."""
        rescaled = [Pace(8, True), Pace(4, True), Pace(2, True)] if self.can_rescale else []
        plain = [Pace(4), Pace(2)] if self.num_axes > 1 or not self.can_rescale else []
        return [pace for pace in rescaled + plain if pace.bits == 4 or not self.has_fixed_bits]

    def num_stages(self, pace: Pace) -> int:
        return max(1, self.num_axes) if pace.is_rescaled else 1

    def samples_if_waiting(self, pace: Pace) -> float:
        """Returns the samples that reach a given loss if every step waits for its round."""
        samples = _SAMPLES_BY_BITS.get(pace.bits, 1.0)
        if self.can_rescale and not pace.is_rescaled:
            return float(samples * min(self.num_peers, _MAX_PEERS) ** (_PEERS_EXPONENT - _PLAIN_PEERS_EXPONENT))
        return samples * _GRID_SAMPLES if self.num_stages(pace) > 1 else samples

    def choose(self, wait_s: Mapping[Pace, float], *, step_s: float, work_s: float, interval: int) -> Pace:
        """Returns the pace that reaches a given loss in the fewest seconds.

        Args:
            wait_s: for each of the `waiting_paces`, the training time that waiting for a round costs.
            work_s: the training time that a round costs in any case.
            interval: see `auto_interval`.
        """
        seconds = {pace: (step_s + work_s + each) * self.samples_if_waiting(pace) for pace, each in wait_s.items()}
        delay = max(interval, min(wait_s.values()) / step_s)
        samples = samples_if_late(delay, num_peers=self.num_peers, is_rescaled=self.can_rescale)
        seconds[Pace()] = (step_s + work_s / interval) * samples
        return min(seconds, key=seconds.__getitem__)


def samples_if_late(delay: float, *, num_peers: int, is_rescaled: bool) -> float:
    """Returns the samples that reach a given loss if it takes `delay` steps to average all parameters.

    Args:
        is_rescaled: the rounds with which it is compared rescale their mean.
    """
    exponent = _PEERS_EXPONENT if is_rescaled else _PLAIN_PEERS_EXPONENT
    return float(min(num_peers, _MAX_PEERS) ** exponent * delay**_DELAY_EXPONENT)
