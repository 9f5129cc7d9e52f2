"""What must hold in every run, whatever has struck it. Each check yields a sentence for each violation."""

from __future__ import annotations

import hashlib
import itertools
import math
import re
import statistics
from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from ray_gossip.errors import DivergedError, SwarmError
from ray_gossip.mixing.bit_budget import MAX_STRIPES
from ray_gossip.swarm.pacing.speeds import SAME_SPEED

from ..simulation.swarm import Line
from .promises import check_duration, check_learned_samples, check_one_leader, find_leaders
from .run import NUM_SLOTS, SLOT_S, Peer, Run
from .scenarios import MAX_PEERS

_SEPARATING = ("freeze", "cut", "cut of a pair", "dead network process", "broken link")
_DEATHS = ("death", "replacement")
_SETTLE_S = 25.0  # for a death to be noticed, or for a healed cut
_FAULT_S = 20.0  # that the others may lose to notice a fault
_OUTDATED_S = 35.0  # after a fault, until every model counts again
_LONGEST_LOAN_S = 5.0  # of shared work on a slow link. Nobody can take over the last loan
_JOIN_S = 6.0  # until a peer averages with GPUs, whose link carries a model in a fraction of a second
_DOWNLOAD_MBIT = 4.0  # a model with Adam's state
_DROPPED_WEIGHT = 0.15  # of one peer's share. Work with less weight in the final model counts as dropped
_MEANS_TO_COVER = 4  # with three fragments and a late mean
_MAX_DILUTION = 0.25  # of a run, whatever its faults
_ROUNDS_TO_GAIN, _MIN_GAIN = 50, 1.1
_CLEARLY_MORE = 1.4  # computation of one side of a partition
_ROUND_S = 5.0  # about the longest time between two averages of a parameter


def find_violations(run: Run) -> list[str]:
    if hanging := [each for each in run.peers if each.machine.is_running]:
        if all(_is_still_training(run, each) for each in hanging):
            return []
        return [f"hang: {_names(hanging)} never ended"]
    checks = (
        _check_errors,
        check_one_leader,
        check_learned_samples,
        check_duration,
        _check_stalls,
        _check_recovery,
        _check_joins,
        _check_late_drops,
        _check_members,
        _check_result,
        _check_final_average,
        _check_gain,
        _check_work,
        _check_samples,
        _check_notices,
    )
    return [violation for check in checks for violation in check(run)]


def digest_run(run: Run) -> str:
    """Returns a digest of all lines, the moments of all steps, and the bits of all models."""
    steps = [each.steps for each in run.peers]
    digest = hashlib.sha256(repr((run.swarm.lines, steps)).encode())
    for peer in run.peers:
        digest.update(_bits_of(peer))
    return digest.hexdigest()[:16]


def _is_still_training(run: Run, peer: Peer) -> bool:
    """One slow peer may need longer for the whole work than a run may last."""
    has_work = len(run.samples) < run.num_steps * run.scenario.peers
    return has_work and bool(peer.steps) and peer.steps[-1].at_s > run.swarm.now_s - _SETTLE_S


def _names(peers: Sequence[Peer]) -> str:
    return ", ".join(map(str, peers))


def _bits_of(peer: Peer) -> bytes:
    return b"".join(each.detach().numpy().tobytes() for each in peer.model.parameters())


def _survivors(run: Run) -> list[Peer]:
    return [each for each in run.peers if each.outcome is not None and each.died_s == math.inf]


def _last_fault_s(run: Run, before_s: float) -> float:
    """Returns when the last one has ended. A joining peer disturbs until it has arrived."""
    faults_s = [each.ended_s for each in run.disturbances if each.began_s < before_s]
    return max([run.first_step_s, *faults_s, *(each.joined_s for each in run.peers if each.joined_s < before_s)])


def _settle_s(run: Run) -> float:
    """Returns the time after a fault until the swarm must be whole again. TCP may pause as long as a cut has lasted."""
    scenario = run.scenario
    download_s = 0.0 if scenario.links == "fast" else _DOWNLOAD_MBIT / scenario.slow_mbit_per_s
    return _SETTLE_S + 3 * download_s + 8 * max(scenario.steps_s)


# ---- no peer raises, and every wait ends -----------------------------------------------------------------------------


def _check_errors(run: Run) -> Iterator[str]:
    if any(line.text.startswith("Traceback") for line in run.swarm.lines):
        yield "error: a process has printed a traceback"

    for peer in run.peers:
        error = peer.machine.error
        if error is not None and not _is_documented(run, peer, error):
            yield f"error: {peer} has raised {error!r}"

    over_s = max((each.ended_s for each in _survivors(run) if each.outcome == "averaged"), default=math.inf)
    for peer in run.peers:
        is_cut_off = run.disturbances_of(_SEPARATING + _DEATHS, peer.started_s - _SETTLE_S)
        if peer.machine.error and not is_cut_off and peer.ended_s > max(over_s, peer.started_s) + _SETTLE_S:
            yield f"hang: {peer} has heard only after {peer.ended_s - over_s:.0f} s that the run is over"


def _is_documented(run: Run, peer: Peer, error: Exception) -> bool:
    if isinstance(error, DivergedError):  # no healthy peer was within its reach
        since_s = peer.ended_s - _SETTLE_S
        others = [each for each in run.peers if each is not peer and each.steps and each.finished_s > peer.ended_s]
        healthy = {*others} - {each for nan in run.disturbances_of(["NaN"], since_s) for each in nan.peers}
        healthy -= {each for each in healthy if each.died_s < math.inf or each.machine.error}
        generation = peer.steps[-1].generation if peer.steps else -1  # it must not take weights that it has discarded
        healthy = {each for each in healthy if _generation_at(each, peer.ended_s) >= generation}
        return not healthy or bool(run.disturbances_of(_SEPARATING, since_s, peer.ended_s))

    if "for a group of at least" in str(error):  # too few are left for the quorum
        return sum(each.joined_s < math.inf and each.died_s == math.inf for each in run.peers) < run.num_needed
    has_joined = peer.joined_s < math.inf and peer.saved is None  # a resumed peer joins again
    if not isinstance(error, SwarmError) or has_joined:
        return "too late" in str(error) and not peer.is_founder
    is_late = any(each.finished_s < peer.ended_s for each in run.peers)
    return is_late or bool(run.disturbances_of(_SEPARATING + _DEATHS, peer.started_s - _SETTLE_S, peer.ended_s))


def _generation_at(peer: Peer, at_s: float) -> int:
    return max((step.generation for step in peer.steps if step.at_s <= at_s), default=-1)


def _check_stalls(run: Run) -> Iterator[str]:
    """With shared work, a peer takes steps while others are struck. Only founders wait, for each other's first step."""
    scenario = run.scenario
    if (scenario.mode, scenario.work, scenario.links) != ("weights", "shared", "fast") or not scenario.has_defaults:
        return

    struck = {peer for each in run.disturbances for peer in each.peers}
    for peer in _survivors(run):
        for earlier, later in itertools.pairwise(peer.steps[2:] if peer not in struck else ()):
            if later.at_s - earlier.at_s > peer.step_s + _FAULT_S:
                yield f"stall: {peer} took no step from {earlier.at_s:.0f} to {later.at_s:.0f} s"


def _check_recovery(run: Run) -> Iterator[str]:
    """Soon after the last fault, all peers average again, and the swarm has its usual speed."""
    scenario, peers = run.scenario, _survivors(run)
    ended_s = min((each.finished_s for each in run.peers), default=0.0)
    window_s = max(8.0, 12 * max(scenario.steps_s))
    began_s = ended_s - window_s
    peers = [each for each in peers if each.started_s < ended_s]
    if not peers or began_s < _last_fault_s(run, ended_s) + _settle_s(run):
        return

    steps = {peer: [each for each in peer.steps if began_s <= each.at_s < ended_s] for peer in peers}
    idle_from_s = began_s - (_LONGEST_LOAN_S if scenario.work == "shared" and scenario.links != "fast" else 0.0)
    expected = [peer for peer in peers if _steps_ahead(run, peer, began_s) <= 8]
    if idle := [peer for peer in expected if not any(idle_from_s <= each.at_s < ended_s for each in peer.steps)]:
        yield f"recovery: {_names(idle)} took no step from {idle_from_s:.0f} to {ended_s:.0f} s"
    elif scenario.links == "fast" and scenario.latency == "near":
        slowest_s = max(each.step_s for each in peers)
        num_steps = min(len(steps[each]) + _steps_ahead(run, each, began_s) for each in expected)
        if (share := num_steps * slowest_s / window_s) < 0.6:
            yield f"recovery: the swarm has {share:.0%} of its speed from {began_s:.0f} to {ended_s:.0f} s"

    # With a minimum, or in listed groups, the remaining peers may have no group. Otherwise a few may sit out.
    has_groups = len(peers) >= max(2, scenario.min_group_size or 2) if scenario.groups == "one" else len(peers) > 3
    if has_groups and (scenario.minimum == "default" or scenario.groups == "one"):
        alone = [peer for peer in peers if steps[peer] and not any(each.has_averaged for each in steps[peer])]
        if len(alone) > (0 if scenario.groups == "one" else len(peers) // 2):
            yield f"recovery: {_names(alone)} did not average from {began_s:.0f} to {ended_s:.0f} s"


def _steps_ahead(run: Run, peer: Peer, at_s: float) -> int:
    """With equal steps, a peer that has trained without others waits until they have taken as many steps."""
    counts = {each: sum(step.at_s < at_s for step in each.steps) for each in _survivors(run) if each.is_founder}
    count = counts.get(peer, max(counts.values(), default=0))  # a joining peer follows the rounds of the foremost
    return count - min(counts.values(), default=0) if run.scenario.work == "equal steps" else 0


def _check_joins(run: Run) -> Iterator[str]:
    """A joining peer does not chase a swarm that makes means faster than it replays them."""
    for peer in run.peers:
        deadline_s = peer.started_s + _JOIN_S
        is_disturbed = any(each.kind != "join" and each.began_s < deadline_s for each in run.disturbances)
        if peer.is_founder or not run.scenario.replay_s or is_disturbed or run.first_end_s < deadline_s:
            continue
        if not any(step.has_averaged and step.at_s < deadline_s for step in peer.steps):
            yield f"recovery: {peer} has not averaged within {_JOIN_S:.0f} s of its start"


def _check_late_drops(run: Run) -> Iterator[str]:
    """A peer that was outdated soon counts again. A very slow one may be outdated now and then, but not for good."""
    if run.scenario.groups == "listed" and run.scenario.speeds > 3:  # see docs/limits.md
        return
    interval_s = run.scenario.config["gossip"].get("steps", 1) * max(run.scenario.steps_s)
    allowed_s = _OUTDATED_S + 8 * interval_s  # with fragments, it takes the mean in several rounds
    for peer in _survivors(run):
        drops_s = [line.at_s for line in _lines_of(run, peer) if _reported_s(line)]
        late_s = [at_s for at_s in drops_s if _last_fault_s(run, at_s) + allowed_s < at_s < run.first_end_s]
        if any(later - earlier < _SETTLE_S for earlier, later in itertools.pairwise(late_s)):
            yield f"recovery: {peer} still drops its training at {late_s[-1]:.0f} s"


def _check_members(run: Run) -> Iterator[str]:
    """A peer that is in contact with the others soon hears of a death."""
    for peer in _survivors(run):
        for step in peer.steps:
            since_s = step.at_s - _SETTLE_S
            num_living = sum(each.died_s > since_s and each.started_s < step.at_s for each in run.peers)
            has_old_news = any(since_s < each.joined_s < step.at_s for each in run.peers)  # from before a download
            had_slow_packets = run.disturbances_of(_SEPARATING, since_s - _SETTLE_S, step.at_s)  # they delay a verdict
            is_settled = not has_old_news and not had_slow_packets
            if step.num_members > num_living and is_settled:
                yield f"recovery: {peer} still counts a dead member at {step.at_s:.0f} s"
                break


# ---- one result ------------------------------------------------------------------------------------------------------


def _check_result(run: Run) -> Iterator[str]:
    survivors = _survivors(run)
    averaged = [each for each in survivors if each.outcome == "averaged"]
    if len({*map(_bits_of, averaged)}) > 1:
        yield f"result: {_names(averaged)} report `averaged`, but hold different models"
    if any(not each.model.weight.isfinite().all() for each in survivors):
        yield "result: a peer has ended with NaN"
    if _is_end_disturbed(run):
        return

    on_time = [each for each in survivors if each.joined_s < run.first_end_s]
    if len(on_time) > 1 and (others := [each for each in on_time if each.outcome != "averaged"]):
        yield f"result: {_names(others)} ended as {others[0].outcome}"


def _check_final_average(run: Run) -> Iterator[str]:
    """The result holds as much training as the model of a peer that has worked to the end, apart from a few steps."""
    finishers = [each for each in _survivors(run) if each.outcome == "averaged" and each.steps]
    if not finishers or any(each.kind in ("rewind", "load") for each in run.scenario.events):  # with huge values
        return

    lost_s = min(each.last_held_s for each in finishers) - float(finishers[0].model.cells().sum())
    if lost_s > _ROUND_S + 2 * max(run.scenario.steps_s):
        yield f"lost work: the final average has undone {lost_s:.0f} s of training"


def _check_gain(run: Run) -> Iterator[str]:
    """The peers' gradients are mostly noise, so Adam's steps must be longer than those of a lone peer."""
    scenario = run.scenario
    if (scenario.mode, scenario.optimizer, scenario.links) != ("weights", "Adam", "fast") or not scenario.has_defaults:
        return

    for peer in _survivors(run):
        if sum(step.has_averaged for step in peer.steps) > _ROUNDS_TO_GAIN and peer.largest_gain < _MIN_GAIN:
            yield f"gain: the steps of {peer} had a gain of at most {peer.largest_gain:.2f}"


def _is_end_disturbed(run: Run) -> bool:
    """Returns whether the last peers cannot know that they are the larger part: a machine that is off looks cut off."""
    if 2 * sum(each.machine.was_killed for each in run.peers) >= len(run.peers):
        return True
    return bool(run.disturbances_of(_SEPARATING + _DEATHS, run.first_end_s - _SETTLE_S))


# ---- no work is lost -------------------------------------------------------------------------------------------------


def _check_work(run: Run) -> Iterator[str]:
    survivors = [each for each in _survivors(run) if each.steps]
    if len(leaders := find_leaders(run)) != 1 or not survivors:
        return
    final = leaders[0]
    has_discarded_weights = final.generation or run.disturbances_of(["load"])
    if has_discarded_weights and (largest := float(final.model.cells()[:, :-1].abs().max())) > 5 * SLOT_S:
        yield f"result: the model holds a part of weights that had to be discarded, with a size of {largest:.0f}"

    # The seconds that each peer has trained in each slot, and their weight in the final model.
    trained_s = torch.zeros(MAX_PEERS, NUM_SLOTS)
    for peer in run.peers:
        for step in peer.steps:
            trained_s[peer.row, step.slot] += peer.step_s * (step.generation == final.generation)
    has_trained = trained_s > 0
    weights = final.model.cells() / trained_s.clamp(min=1e-9) * has_trained
    equal_shares = has_trained / has_trained.sum(0).clamp(min=1)

    # What a peer has not yet passed on is lost with its model.
    losses = [(each, min(each.died_s, each.ended_s)) for each in run.peers if each not in survivors]
    losses += [(each, nan.began_s) for nan in run.disturbances_of(["NaN"]) for each in nan.peers]
    for peer, lost_s in losses:
        slots = _unshared_slots(run, peer, lost_s)
        weights[peer.row, slots] = weights[peer.row, slots].maximum(equal_shares[peer.row, slots])

    for peer in run.peers:
        print(f"{peer!s:12}", *(f"{each:4.2f}" if each else "    " for each in weights[peer.row].tolist()))
    is_dropped = has_trained & (weights < _DROPPED_WEIGHT / has_trained.any(1).sum())
    yield from _check_dropped_work(run, trained_s, is_dropped)
    yield from _check_work_beside_sleepers(run, trained_s * is_dropped)
    if run.scenario.pace != "outer momentum":  # it does not keep sums
        yield from _check_stronger_side(run, weights)
        yield from _check_dilution(run, weights, has_trained.any(0) & (has_trained & ~is_dropped).any(0))


def _unshared_slots(run: Run, peer: Peer, at_s: float) -> list[int]:
    """Returns the slots of a peer's steps since the means that have last covered its model, up to its next step."""
    steps = peer.steps[: 1 + sum(each.at_s <= at_s for each in peer.steps)]
    means_s = [each.at_s for each in steps[:-1] if each.has_averaged]
    num_means = _MEANS_TO_COVER if run.scenario.links == "fast" else MAX_STRIPES
    since_s = means_s[-num_means] if len(means_s) >= num_means else 0.0
    return sorted({each.slot for each in steps if each.at_s >= since_s})


def _check_stronger_side(run: Run, weights: Tensor) -> Iterator[str]:
    """After a long partition, the model is that of the side that has computed clearly more, and no blend of both."""
    faults = [each for each in run.disturbances if each.kind != "change of links"]
    if len(faults) != 1 or faults[0].kind != "cut" or not run.scenario.has_defaults:
        return
    (cut,) = faults
    if cut.began_s < run.first_step_s or run.first_end_s < cut.ended_s:
        return

    # Peers count speeds near the fastest as equal, so a side must be stronger in both ways of counting.
    fastest_s = min(run.scenario.steps_s)
    speeds = {each: fastest_s / each.step_s for each in run.peers}
    rounded = {peer: 1.0 if speed * SAME_SPEED > 0.95 else speed for peer, speed in speeds.items()}
    first, last = (int((each - run.first_step_s) / SLOT_S) for each in (cut.began_s + _SETTLE_S, cut.ended_s))
    for side in ({*cut.peers}, {*run.peers} - {*cut.peers}):
        lead = sum(map(speeds.__getitem__, side)) / sum(rounded[each] for each in run.peers if each not in side)
        if lead > _CLEARLY_MORE and first < last:
            weight = float(weights[[each.row for each in side], first:last].sum(0).median())
            if weight < 0.9:
                yield f"lost work: the stronger side of the partition has only a weight of {weight:.2f}"


def _check_dilution(run: Run, weights: Tensor, is_kept: Tensor) -> Iterator[str]:
    """The weights of a slot add up to 1. They add up to less if the model was averaged with an older one."""
    totals, scenario = weights.sum(0), run.scenario
    is_awaited = scenario.work == "equal steps" and scenario.mode == "weights"  # also during an evaluation
    absences = _SEPARATING if is_awaited else (*_SEPARATING, "evaluation")
    has_waits = is_awaited or scenario.mode == "gradients" or scenario.pace in ("exact rounds", "delay")
    trainers = [each for each in _survivors(run) if each.steps]  # the final average leaves out the others
    for peer in trainers:  # a peer keeps its share while it waits for a round, or takes a long step
        if has_waits:
            totals[peer.steps[-1].slot + 1 :] += 1 / len(trainers)
        for earlier, later in itertools.pairwise(peer.steps):
            if not any(peer in each.peers for each in run.disturbances_of(absences, earlier.at_s, later.at_s)):
                totals[earlier.slot + 1 : later.slot] += 1 / len(trainers)
    lost_s = SLOT_S * float((1 - totals)[is_kept].clamp(min=0).sum())

    # A model that lags by a few steps still counts, and so does one of a peer that was there all along.
    step_s = statistics.median(run.scenario.steps_s)
    allowed_s = 3.0 + 2 * max(run.scenario.steps_s)
    if scenario.groups == "listed" and scenario.speeds > 3:  # the far end of a chain may use up its whole lag
        allowed_s += 64 * min(scenario.steps_s) / len(_survivors(run))
    for each in run.disturbances:
        lag_s = min(each.ended_s - each.began_s, (64 if each.kind == "evaluation" else 12) * step_s + _ROUND_S)
        num_members = sum(peer.is_founder or peer.joined_s < each.began_s for peer in _survivors(run))
        allowed_s += 1.0 + lag_s * min(1.0, len(each.peers) / max(1, num_members))
    allowed_s = min(allowed_s, _MAX_DILUTION * scenario.duration_s)
    if lost_s > allowed_s:
        yield f"lost work: older models have undone {lost_s:.1f} s of training, and {allowed_s:.1f} s are allowed"


def _check_dropped_work(run: Run, trained_s: Tensor, is_dropped: Tensor) -> Iterator[str]:
    """Work is dropped only for more work, and a peer that drops its work says so."""
    seconds = torch.zeros_like(trained_s)  # in which a peer has trained, including the waits for its rounds
    speeds = torch.zeros(MAX_PEERS, 1)  # relative to the fastest
    speeds[: len(run.peers), 0] = torch.tensor([min(run.scenario.steps_s) / each.step_s for each in run.peers])
    for peer in run.peers:
        gaps_s = [later.at_s - earlier.at_s for earlier, later in itertools.pairwise(peer.steps)]
        longest_s = 3 * statistics.median(gaps_s or [0.0])
        for step, gap_s in zip(peer.steps[1:], gaps_s, strict=True):
            seconds[peer.row, step.slot] += min(gap_s, longest_s) * bool(trained_s[peer.row, step.slot])

    has_drop = is_dropped.any(0).tolist()
    for is_span, span in itertools.groupby(range(NUM_SLOTS), has_drop.__getitem__):
        slots = list(span)
        if not any(trained_s[each.row, slots].any() for each in _survivors(run)):  # it has died with all who held it
            continue
        # The other model may have been trained earlier, while these peers slept.
        was_kept = ((trained_s > 0) & ~is_dropped)[is_dropped[:, slots].any(1), : slots[0]]
        parted_in = min((max(each.nonzero().flatten().tolist(), default=0) for each in was_kept), default=0)
        has_trained = trained_s[is_dropped[:, slots].any(1)].any(0)  # or later, while they waited or slept
        went_on_in = next((slot for slot in range(slots[-1] + 1, NUM_SLOTS) if has_trained[slot]), NUM_SLOTS)
        around = slice(parted_in, went_on_in + 1)
        dropped_s = float((speeds * trained_s * is_dropped)[:, slots].sum())
        kept_s = float((speeds * seconds * ~is_dropped)[:, around].sum())
        one_step_s = sum(each.step_s for each in run.peers if is_dropped[each.row, slots].any())  # of a missed round
        if is_span and dropped_s > kept_s + max(SLOT_S, 1.1 * one_step_s):
            yield f"lost work: in the slots {slots}, {dropped_s:.0f} s of training were dropped for {kept_s:.0f} s"

    for peer in _survivors(run):
        dropped_s = float((trained_s * is_dropped)[peer.row].sum())
        reported_s = sum(map(_reported_s, _lines_of(run, peer)))
        if peer.outcome != "averaged" and any(line.code == "final_average" for line in _lines_of(run, peer)):
            dropped_s = 0.0  # it has said that it ends with another model than the others
        may_replay = run.scenario.mode == "gradients" or run.scenario.work == "equal steps"  # to make up its steps
        if reported_s and run.scenario.groups != "one":  # it cannot know what other groups have done with its work
            dropped_s = 0.0
        if dropped_s > 2 * reported_s + 2 * SLOT_S + 2 * peer.step_s and not (may_replay and _has_caught_up(run, peer)):
            yield f"unreported: {peer} has dropped {dropped_s:.0f} s of training, and reported {reported_s:.0f} s"
        if reported_s > 1.1 * (peer.finished_s - peer.started_s) + peer.step_s + _ROUND_S:  # it awaits its last round
            yield f"false notice: {peer} has reported {reported_s:.0f} s of dropped training, more than it has done"


def _check_work_beside_sleepers(run: Run, dropped_s: Tensor) -> Iterator[str]:
    """A peer that stays awake and in contact drops nothing for those that sleep, unless it is slow."""
    if run.scenario.mode == "weights" and (run.scenario.speeds > 1 or run.scenario.groups != "one"):
        return
    for freeze in run.disturbances_of(["freeze"]):
        nearby = run.disturbances_of(_SEPARATING, freeze.began_s - SLOT_S, freeze.ended_s + SLOT_S)
        pauses = run.disturbances_of(["freeze", "evaluation"], freeze.began_s - _SETTLE_S, freeze.ended_s)
        first, last = (max(0, int((each - run.first_step_s) / SLOT_S)) for each in (freeze.began_s, freeze.ended_s))
        # The sleepers train for an interval before they meet it, and together that may be more.
        until_round_s = run.scenario.config["gossip"].get("steps", 1) * sum(each.step_s for each in freeze.peers)
        # Below the minimum, each of the others trains alone, and may then drop its work for that of another.
        are_apart = 1 < run.scenario.peers - len(freeze.peers) < (run.scenario.min_group_size or 0)
        for peer in _survivors(run):
            lost_s = float(dropped_s[peer.row, first : last + 1].sum())
            is_awake = peer.is_founder and not any(peer in each.peers for each in pauses)
            if nearby == [freeze] and is_awake and not are_apart and lost_s > max(SLOT_S + peer.step_s, until_round_s):
                yield f"lost work: {peer} has dropped {lost_s:.0f} s of training for peers that slept"


def _lines_of(run: Run, peer: Peer) -> list[Line]:
    return [line for line in run.swarm.lines if line.machine in {each.number for each in peer.machines}]


def _reported_s(line: Line) -> float:
    found = re.search(r"drops ([\d.]+) s of its own", line.text)
    return float(found[1]) if found else 0.0


def _has_caught_up(run: Run, peer: Peer) -> bool:
    return any(line.code == "catching_up" for line in _lines_of(run, peer))


def _check_samples(run: Run) -> Iterator[str]:
    num_missing = run.num_samples - len(run.samples)
    if run.scenario.work == "shared" and _survivors(run) and num_missing:
        yield f"samples: {num_missing} were not trained on"


# ---- each notice is true ---------------------------------------------------------------------------------------------


def _check_notices(run: Run) -> Iterator[str]:
    for peer in run.peers:
        for line in _lines_of(run, peer):
            if not _is_true(run, peer, line):
                yield f"false notice: {line}"


def _is_true(run: Run, peer: Peer, line: Line) -> bool:
    def has_happened(*kinds: str) -> bool:
        return bool(run.disturbances_of(kinds, ended_s=line.at_s))

    scenario = run.scenario
    match line.code:
        case "slow_link":
            named = {int(index) for index in re.findall(r"peer-(\d+)", line.text)}
            slow = {each.peer_index for each in run.peers if each.machine.link.mbit_per_s < 1000}
            return scenario.links == "changing" or (scenario.links == "unequal" and bool(named & slow))
        case "unused_setting":
            has_diverged = any(each.kind == "rewind" for each in scenario.events)
            return "low_rank" not in line.text or (has_diverged and "huge negative" in line.text)
        case "restored":
            return has_happened("NaN")
        case "restarted" | "restarting":
            return has_happened("dead network process", "broken link")
        case "began_apart" | "models_differ":
            return False
        case "long_pause":
            return has_happened("evaluation", "freeze")
    if "no other peer was ever here" in line.text:
        return not any(each.has_averaged for each in peer.steps if each.at_s > peer.joined_s)
    if "is slower or overloaded" in line.text:
        return scenario.speeds > 1 or has_happened("freeze", "evaluation")
    return True
