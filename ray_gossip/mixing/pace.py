"""The rule of `gossip.steps=auto`: how often peers average, and whether their steps wait for the mean.

Running peers and `ray-gossip plan` both use it. docs/protocol.md gives the measurements behind its constants.
"""

from __future__ import annotations

from collections.abc import Mapping

WORK_BUDGET = 0.25  # the time that quantizing and applying rounds may take, relative to that of local steps
WAITING_BITS = (8, 4, 2)  # the widths of a round for which steps wait

_SHORT_STEP_S = 0.004  # a round costs about two milliseconds of CPU time however little it sends
# The samples that a swarm needs for a given loss, relative to waiting for four bits. With late means, that is
# num_peers ** _PEERS_EXPONENT * (steps that a round takes) ** _DELAY_EXPONENT.
_SAMPLES_BY_BITS = {2: 1.12, 8: 0.95}  # only a rescaled mean gains from eight
_PEERS_EXPONENT, _PLAIN_PEERS_EXPONENT = 0.2, 0.07  # if waiting lets rounds rescale their mean, and if not
_DELAY_EXPONENT = 0.1
_MAX_PEERS = 64  # nothing was measured beyond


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


def choose_waiting_bits(
    wait_s: Mapping[int, float], *, step_s: float, work_s: float, interval: int, num_peers: int, is_rescaled: bool
) -> int:
    """Returns the bits of a round for which every step should wait, or 0 if late means reach a given loss sooner.

    Args:
        wait_s: by bits, the training time that waiting for a round costs.
        work_s: the training time that a round costs in any case.
        interval: see `auto_interval`.
        is_rescaled: rounds for which steps wait would rescale their mean.
    """
    delay = max(interval, min(wait_s.values()) / step_s)
    seconds = {bits: (step_s + work_s + each) * samples_if_waiting(bits) for bits, each in wait_s.items()}
    if not is_rescaled and 4 in seconds:
        seconds.pop(8, None)
    seconds[0] = (step_s + work_s / interval) * samples_if_late(delay, num_peers=num_peers, is_rescaled=is_rescaled)
    return min(seconds, key=seconds.__getitem__)


def samples_if_waiting(bits: int) -> float:
    """Returns the samples that reach a given loss if every step waits for its round, relative to four bits."""
    return _SAMPLES_BY_BITS.get(bits, 1.0)


def samples_if_late(delay: float, *, num_peers: int, is_rescaled: bool) -> float:
    """Returns the same if it takes `delay` steps to average all parameters.

    Args:
        is_rescaled: the rounds with which it is compared rescale their mean.
    """
    exponent = _PEERS_EXPONENT if is_rescaled else _PLAIN_PEERS_EXPONENT
    return float(min(num_peers, _MAX_PEERS) ** exponent * delay**_DELAY_EXPONENT)
