"""A trial's step, seconds, bytes and score belong to one moment."""

import math
import random
from dataclasses import replace

import pytest

from ray_gossip.config.emulate import EmulateConfig
from ray_gossip.config.schema import Config
from ray_gossip.events.records import Reported
from ray_gossip.loop.round_sampling import RoundSampler
from ray_gossip.telemetry.state.swarm_state import SwarmState
from ray_gossip.tuning import sweep as sweeps
from ray_gossip.tuning.ddp_costs import DdpCosts, slowest_compute_s
from ray_gossip.tuning.measurements import Measurements
from ray_gossip.tuning.metrics import Scores
from tests.unit.telemetry_records import (
    a_swarm,
    distance,
    evaluation,
    finished,
    fold,
    lost,
    progress,
    report,
    sketches,
    started,
)

SUMMARY = {"merged_accuracy": 0.9, "merged_loss": 0.1}


def settings(*words):
    return sweeps.load(None, ["tune.baselines=all", "tune.objectives=seconds_to_target", *words]).settings


def measure(state, records, metric=None):
    measurements, found = Measurements(state, metric), []
    for record in records:
        state.apply_record(record)
        found += measurements.observe(record)
    return found


def training(peer, *, step_s, num_steps=30, every=10):
    """Yields the records of a peer that sends 1 MB in each step, and whose accuracy is a hundredth of its step."""
    yield progress(peer, 1, wall_time=1000.0)
    for step in range(1, num_steps + 1):
        now = 1000 + step * step_s
        yield from (replace(report(peer, step), wall_time=now), progress(peer, step, wall_time=now))
        if step % every == 0:
            yield replace(evaluation(peer, step, step / 100), wall_time=now)


@pytest.mark.search
def test_figures_do_not_depend_on_the_order_in_which_records_arrive(seed):
    rng, streams, records = random.Random(seed), [[*training(peer, step_s=1 + peer)] for peer in range(3)], []
    while any(streams):
        stream = rng.choice(streams)
        records += [stream.pop(0) for _ in stream[: rng.randint(1, 50)]]
    found = [
        (each.step, each.train_s, each.bytes_sent, each.scores["peer_accuracy"])
        for each in measure(a_swarm(3), records)
    ]
    assert found == [(step, 3 * step, 3e6 * step, pytest.approx(step / 100)) for step in (10, 20, 30)]


def test_bytes_include_the_rounds_that_a_peer_only_sums_up():
    records = [*training(0, step_s=0.001, num_steps=900, every=400)]
    fewer = RoundSampler(Config(), peer_index=0, num_peers=1).summarize_omitted_rounds(records, age_s=1)
    assert len(fewer) < len(records) - 500
    assert [each.bytes_sent for each in measure(a_swarm(1), fewer)] == [400e6, 800e6]


def test_consensus_distance_is_that_of_the_evaluation_also_in_later_results():
    state, (x, y) = a_swarm(2), sketches(2, seed=1)
    apart = [report(0, 0, before=x, after=x), report(1, 0, before=y, after=y)]
    (found,) = measure(state, [*apart, evaluation(0, 10, 0.5), evaluation(1, 10, 0.5)])
    fold(state, [report(0, 1, before=x, after=x), report(1, 1, before=y, after=x)])
    metrics = Scores(state).compute_trial_metrics(local_step=10, measurement=found)
    assert (metrics["consensus_distance"], state.consensus_distance) == (pytest.approx(distance(x, y)), 0)


def test_lost_peer_holds_back_no_measurement():
    state = a_swarm(3)
    records = [evaluation(0, 10, 0.5), evaluation(0, 20, 0.9), evaluation(1, 10, 0.7), progress(2, 15), lost(2)]
    (found,) = measure(state, records)
    metrics = Scores(state).compute_trial_metrics(local_step=found.step, measurement=found)
    assert (metrics["local_step"], metrics["peer_accuracy"], metrics["lost_peers"]) == (10, pytest.approx(0.6), 1)


@pytest.mark.parametrize("evaluating", [(0, 1), (0,)], ids=["all peers", "one peer"])
@pytest.mark.parametrize(("name", "more"), [("loss", ""), ("error", ", 'max:other', 'min:error'")])
def test_target_applies_to_the_metric_of_a_loop(evaluating, name, more):
    chosen = settings("train.loop=a:b", "tune.target_loss=0.05", f"tune.objectives=[seconds_to_target{more}]")
    state, records = SwarmState(peers=range(2), total_steps=None), [started(0), started(1)]
    records += [Reported(peer_index=peer, wall_time=0, local_step=0, metrics={name: 9.0}) for peer in range(2)]
    for step in range(1, 36):
        for peer in range(2):
            reports = [{"other": 0.0}, {name: 1 / step}] if step % 10 == 0 and peer in evaluating else [{"other": 0.0}]
            records.append(progress(peer, step, wall_time=step))
            records += [Reported(peer_index=peer, wall_time=step, local_step=step, metrics=each) for each in reports]

    scores = Scores(state, chosen)
    found = measure(state, records, chosen.score.of_peers)
    *_, last = (scores.compute_trial_metrics(local_step=each.step, measurement=each) for each in found)
    assert [each.step for each in found] == [10, 20, 30]
    assert (last["steps_to_target"], last["seconds_to_target"], last["best_score"]) == (20, 19, 1 / 30)


def test_target_that_only_the_averaged_model_reaches_costs_the_final_average():
    state = a_swarm(1)
    scores = Scores(state, settings("tune.target_accuracy=0.8"))
    fold(state, [*training(0, step_s=0.1)])
    assert math.isnan(scores.compute_trial_metrics(local_step=30)["seconds_to_target"])
    fold(state, [finished(0, bytes_sent=40_000_000)])
    last = scores.compute_trial_metrics(local_step=30, summary=SUMMARY)
    assert (last["seconds_to_target"], last["bytes_to_target"]) == (10.0, 40e6)


def test_costs_continue_from_a_checkpoint():
    chosen, first, second = settings("tune.target_accuracy=0.1"), a_swarm(1), a_swarm(1)
    (found,) = measure(first, training(0, step_s=1, num_steps=10))
    fold(first, [progress(0, 15, wall_time=1015.0)])
    before = Scores(first, chosen).compute_trial_metrics(local_step=10, measurement=found)

    scores = Scores(second, chosen, before=before)
    assert scores.compute_trial_metrics(local_step=10)["peer_accuracy"] == 0.1
    fold(second, [*training(0, step_s=1)])
    after = scores.compute_trial_metrics(local_step=40)
    assert (after["train_s"], after["bytes_sent"], after["rounds_averaged"]) == (45.0, 40e6, 40)
    assert (after["peer_accuracy"], after["seconds_to_target"]) == (0.3, 10.0)


@pytest.mark.parametrize(
    ("emulate", "compute_s", "step_s"),
    [
        ({}, 0.5, 0.5),
        ({"slowdown": [1, 1, 1, 3]}, None, 2.0 / 4 * 3),
        ({"mbit_per_s": [8, 8, 0.8, 8]}, 0.0, 1.5 * 19_600 / 1e5),
    ],
)
def test_ddp_has_calculated_costs_at_the_step_of_its_score(emulate, compute_s, step_s):
    state = a_swarm(1)
    first, *_ = measure(state, [*training(0, step_s=2), replace(progress(0, 31), compute_s=2.0)])
    scores = Scores(state, ddp=DdpCosts(4, EmulateConfig(**emulate), compute_s))
    metrics = scores.compute_trial_metrics(local_step=10, measurement=first)
    assert metrics["bytes_sent"] == 10 * 4 * (2 * 3 / 4) * 19_600
    assert metrics["train_s"] == pytest.approx(10 * step_s)


@pytest.mark.parametrize(("second_peer", "step_s"), [((1, 1, 4), 2), ((4, 1, 1), 3), ((5, 5, 5), 5), ((), 2)])
def test_step_of_ddp_waits_for_the_peer_that_is_slowest_in_it(second_peer, step_s):
    state = a_swarm(2)
    for peer, steps_s in enumerate([(1, 1, 4), second_peer]):
        state.apply_record(replace(progress(peer, 4), compute_s=sum(steps_s) / 3, first_steps_s=steps_s))
        state.apply_record(replace(progress(peer, 5), compute_s=sum(steps_s) / 3))
    assert slowest_compute_s(state) == pytest.approx(step_s)


def test_training_loss_is_that_of_the_evaluated_step_although_a_peer_is_ahead():
    state = a_swarm(2)
    ahead = [progress(0, 10, loss=2.0), evaluation(0, 10, 0.5), progress(0, 19, loss=0.5)]
    (measured,) = measure(state, [*ahead, progress(1, 10, loss=3.0), evaluation(1, 10, 0.5)])
    assert Scores(state).compute_trial_metrics(local_step=10, measurement=measured)["train_loss"] == 2.5
