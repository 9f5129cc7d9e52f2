"""Three of the four promises of the manual, as a user sees them. `invariants.py` checks that no loop raises."""

from __future__ import annotations

import itertools
import math
import statistics
from collections.abc import Iterator, Mapping

from .run import Peer, Run

_MIN_LEARNED = 0.99  # of the samples
_LEARNED_WEIGHT = 0.2  # of one peer's share
_TIME_FACTOR, _FAULT_S = 1.3, 20.0
_TICK_S = 0.1
_NOTICE_S = 25.0  # for a death to be noticed, or for a healed cut
_PARTITIONS = ("freeze", "cut", "cut of a pair", "dead network process")
_DEATHS = ("death", "replacement")


def find_leaders(run: Run) -> list[Peer]:
    return [each for each in run.peers if each.outcome is not None and each.is_leader]


def check_one_leader(run: Run) -> Iterator[str]:
    """Each side of a partition that lasts until the end has a leader. One that dies while it leaves has no heir."""
    finishers = [each for each in run.peers if each.outcome is not None and each.finished_s < math.inf]
    num_leaders = len(find_leaders(run))
    if not finishers or num_leaders == 1:
        return

    if num_leaders > 1:
        is_split = run.disturbances_of(_PARTITIONS, run.first_end_s - _NOTICE_S)
        is_excused = is_split or any({*finishers} <= {*each.peers} for each in run.disturbances_of(["broken link"]))
    else:
        is_excused = bool(run.disturbances_of(_DEATHS, run.first_end_s))
    if not is_excused:
        yield f"promise: {num_leaders} peers lead"


def check_learned_samples(run: Run) -> Iterator[str]:
    """No loop can repeat what a peer takes with it after the work is done, and a rewind discards work on purpose."""
    if run.scenario.work != "shared" or not (leaders := find_leaders(run)):
        return

    leader = max(leaders, key=lambda each: each.outcome == "averaged")
    late_faults = run.disturbances_of(_DEATHS + _PARTITIONS, run.first_end_s)
    struck_late = {peer for each in late_faults for peer in (run.peers if each.kind in _PARTITIONS else each.peers)}
    wanted = set(range(run.num_samples))
    for peer in run.peers:
        for step in peer.steps:
            if peer in struck_late or step.generation < leader.generation:
                wanted.difference_update(step.samples)

    is_learned = (leader.model.samples > _LEARNED_WEIGHT / len(run.peers)).tolist()
    num_missing = sum(not is_learned[each] for each in wanted)
    if num_missing > (1 - _MIN_LEARNED) * run.num_samples:
        print("missing:", [(str(each), round(step.at_s)) for each in run.peers for step in each.steps
                           if any(sample in wanted and not is_learned[sample] for sample in step.samples)])  # fmt: skip
        yield f"promise: the leader's model lacks {num_missing} of {run.num_samples} samples"


def check_duration(run: Run) -> Iterator[str]:
    """On a slow or far link, steps wait for their rounds also without a fault. That time counts as needed."""
    scenario = run.scenario
    if scenario.work != "shared" or not scenario.has_defaults or run.first_end_s == math.inf:
        return

    has_waits = (scenario.links, scenario.latency) != ("fast", "near")
    steps_s = {each: _undisturbed_step_s(run, each) if has_waits else each.step_s for each in run.peers}
    needed_s, num_possible = run.first_step_s, 0.0
    while num_possible < run.num_samples and needed_s < run.first_end_s:
        num_possible += _TICK_S * _possible_speed(run, steps_s, needed_s)
        needed_s += _TICK_S

    num_faults = sum(each.kind != "change of links" for each in run.disturbances)
    if run.first_end_s > _TIME_FACTOR * needed_s + _FAULT_S * num_faults:
        yield f"promise: the work has taken {run.first_end_s:.0f} s, where {needed_s:.0f} s were needed"


def _failed_s(peer: Peer) -> float:
    return math.inf if peer.machine.error is None else peer.ended_s


def _undisturbed_step_s(run: Run, peer: Peer) -> float:
    """Returns the mean time between two steps, away from all faults."""
    kinds = [each.kind for each in run.disturbances if each.kind != "change of links"]
    gaps_s = [
        later.at_s - earlier.at_s
        for earlier, later in itertools.pairwise(peer.steps)
        if not run.disturbances_of(kinds, earlier.at_s - _NOTICE_S, later.at_s)
    ]
    return statistics.mean(gaps_s or [peer.step_s])


def _possible_speed(run: Run, steps_s: Mapping[Peer, float], at_s: float) -> float:
    """Returns the samples per second of the peers that nothing keeps from working."""
    present = [each for each in run.peers if each.started_s <= at_s < min(each.died_s, _failed_s(each))]
    idle = set[Peer]()
    for fault in run.disturbances_of([*_PARTITIONS, "evaluation", "broken link"], at_s, at_s):
        if fault.kind == "broken link":
            idle.update(sorted(fault.peers, key=lambda each: each.step_s)[:1])
        else:
            idle.update(present if (fault.kind, run.scenario.mode) == ("evaluation", "gradients") else fault.peers)

    speeds = [1 / steps_s[each] for each in present if each not in idle]
    return sum(speeds) if run.scenario.mode == "weights" else len(speeds) * min(speeds, default=0.0)
