"""Peers of any speed meet in their rounds, and lose little when one of them is late."""

import itertools
import threading
import time
from collections import defaultdict

import pytest

from benchmarks.support.simulation.gpu import Gpu, Times, charge_rounds
from benchmarks.support.simulation.runner import simulated
from ray_gossip.events.causes import Code
from tests.unit.simulation.loops import Training, named, share_averaged, slow

pytestmark = pytest.mark.thorough


def longest_without_averaging(reports):
    runs = itertools.groupby(reports, lambda each: each.outcome == "averaged")
    return max((len(list(run)) for is_averaged, run in runs if not is_averaged), default=0)


@pytest.mark.parametrize("schedule", ["grid", slow("random"), slow("ring"), slow("all"), slow("local")])
@simulated
def test_peers_of_any_speed_average_at_pace_of_fastest_peer(schedule):
    training = Training([0.1, 0.13, 0.3, 1.0], steps=10, group_size=2, schedule=schedule)
    training.run(12)
    for trainer in training.trainers:
        assert share_averaged(trainer.reports_since(0)) >= 0.95
        assert len(trainer.reports) >= (9 if trainer.step_s < 0.5 else 5)


@pytest.mark.parametrize(
    ("fault", "schedule"),
    [
        ("pause", "grid"),
        *(slow("freeze", schedule) for schedule in ("grid", "random")),
        *(slow("death", schedule) for schedule in ("ring", "all")),
        *(slow("join", schedule) for schedule in ("ring", "local")),
    ],
)
@simulated
def test_averaging_recovers_after_peer_pauses_freezes_dies_or_joins(fault, schedule):
    training = Training([0.5, 0.65, 1.0, 1.5], steps=4, group_size=2, schedule=schedule)
    training.run(7)
    if fault == "join":
        training.add(0.5)
    elif fault == "death":
        training.machines[-1].kill()
    else:
        getattr(training.trainers[-1], fault)(12)
    training.run(26)
    over_at_s = training.now_s
    training.run(20)
    for trainer in training.living:
        assert sum(at_s > over_at_s for at_s, _ in trainer.rounds) >= 6
        assert share_averaged(trainer.reports_since(over_at_s)) >= 0.9


@simulated
def test_quantized_rounds_wait_for_slow_peer_and_run_in_order():
    """Either would cost the group its reference parameters. Nobody listens at this interval."""
    training = Training([2.0, 2.0, 2.5, 20.0], steps=2, compression="2bit")
    training.run(100)  # before its first step, the slow peer cannot be told from a busy one
    began_s = training.now_s
    training.run(100)
    for trainer in training.trainers:
        reports = trainer.reports_since(began_s)
        assert [each.round - reports[0].round for each in reports] == [*range(5)]
        assert {each.group for each in reports} == {(0, 1, 2, 3)}


@pytest.mark.slow
@simulated
def test_quantized_rounds_on_a_grid_all_average_although_groups_are_out_of_step():
    training = Training([1.0] * 6 + [1.3, 2.0], steps=1, group_size=2, compression="2bit")
    training.run(25)
    assert training.outcomes_since(0) == {("averaged", ())}


@simulated
def test_peer_returns_to_quantized_rounds_after_a_pause():
    training = Training([1.0] * 4, steps=1, group_size=2, compression="2bit")
    training.run(6)
    training.trainers[3].pause(20)
    training.run(40)
    assert training.outcomes_since(training.now_s - 10) == {("averaged", ())}


@simulated
def test_frozen_groupmate_is_awaited_for_one_interval_then_briefly():
    training = Training([0.1] * 3, steps=30)
    training.run(5)
    training.trainers[1].freeze(60)
    training.run(9)
    (before_s, _), (first_s, first), (second_s, second), *_ = training.trainers[0].rounds
    assert first_s - before_s == pytest.approx(6.0, abs=0.3)
    assert named(first.causes) == named(second.causes) == [(Code.SILENT, 1)]
    assert first.group == second.group == (0, 2)
    assert second_s - first_s < 1.0


@simulated
def test_busy_groupmate_declines_round_and_is_not_awaited():
    training = Training([0.1] * 3, steps=50)
    training.run(0.5)
    training.trainers[2].pause(8)
    training.run(5.5)
    assert [(each.group, named(each.causes)) for each in training.trainers[0].reports] == [((0, 1), [(Code.BUSY, 2)])]


@pytest.mark.parametrize(
    ("gossip", "step_s", "at_s", "lasts_s"),
    [
        ({"steps": 10}, 0.3, 8.0, 2.0),
        slow({"steps": 100}, 1.0, 95.0, 30.0),
        ({"seconds": 20.0, "matchmaking_s": 5.0}, 1.0, 39.0, 4.0),
    ],
    ids=str,
)
@simulated
def test_averaging_recovers_after_pause_with_long_intervals(gossip, step_s, at_s, lasts_s):
    training = Training([step_s, 1.05 * step_s], **gossip)
    training.run(at_s)
    training.trainers[1].pause(lasts_s)
    training.run(8.5 * (gossip.get("seconds") or gossip["steps"] * step_s) - at_s)
    for trainer in training.trainers:
        assert longest_without_averaging(trainer.reports) <= 2
        assert len(trainer.reports) >= 6


@pytest.mark.parametrize("step_s", [1.0, slow(20.0)])
@simulated
def test_peer_that_misses_round_trains_until_next_one_even_without_overlap(step_s):
    """A caller must wait for the end of the other's local step, however long that is, or the two keep missing."""
    training = Training([step_s] * 2, seconds=40 * step_s, delay=0)
    training.run(36 * step_s)
    training.trainers[1].pause(20.75 * step_s)
    training.run(174 * step_s)
    for trainer in training.trainers:
        assert len(trainer.steps) >= 210 - 21 * trainer.index - 16, "it loses hardly more than the pause"
        assert sum(each.outcome == "averaged" for each in trainer.reports) >= 3
        assert longest_without_averaging(trainer.reports) <= 1


@simulated
def test_group_of_slow_peers_learns_of_rounds_from_its_neighbours():
    training = Training([0.1, 0.1, 0.5, 0.5], steps=20, group_size=2)
    training.run(21)
    assert sum(each.group == (2, 3) for each in training.trainers[2].reports) >= 4


@pytest.mark.parametrize("is_gpu_shared", [False, True])
@pytest.mark.parametrize("equal_steps", [False, slow(True)])
@simulated
def test_peers_at_a_gpus_pace_average_at_every_step(is_gpu_shared, equal_steps):
    training = Training([0.0027] * 4, size=2**15, equal_steps=equal_steps)
    gpus = defaultdict(Gpu)
    times = Times(step=2.7, arithmetic=2.6, low_rank=4.9, allreduce=24.0)
    charge_rounds(times, lambda: gpus[is_gpu_shared or threading.get_ident()])
    training.run(1)
    began_s = training.now_s
    training.run(2)
    for trainer in training.trainers:
        paces = {(each.interval_steps, each.staleness_steps) for each in trainer.reports_since(began_s)}
        assert paces in ({(1, 0)}, {(1, 1)})


@pytest.mark.parametrize("group_size", [4, slow(2)])
@simulated
def test_founders_that_share_the_work_average_from_the_first_step_although_one_compiles(group_size):
    def script(trainer):
        trainer.pause(8.0 if trainer.index == 3 else 0.0)
        for _ in trainer.peer.loader(range(240)).steps(60):
            trainer.step()

    training = Training([0.003] * 4, script=script, group_size=group_size, equal_steps=None)
    training.wait_until_all_end()
    for trainer in training.trainers:
        assert len(trainer.steps) == pytest.approx(60, abs=10)
        assert {len(each.group) for each in trainer.reports[:20]} == {group_size}
        assert max(each.staleness_steps for each in trainer.reports[:20]) == 1


@simulated
def test_founders_average_at_every_step_when_they_stop_waiting_for_a_first_step():
    def script(trainer):
        trainer.pause(45.0 if trainer.index == 2 else 0.0)
        for _ in trainer.peer.loader(range(300)).steps(100):
            trainer.step()

    training = Training([0.03] * 3, script=script, equal_steps=None)
    training.wait_until_all_end()
    for trainer in training.trainers[:2]:
        assert trainer.steps[-1][0] < 40
        assert sum(each.outcome == "averaged" for each in trainer.reports) > 0.9 * len(trainer.steps)


@pytest.mark.parametrize("group_size", [2, slow(4)])
@simulated
def test_slow_arithmetic_of_one_peer_does_not_make_rounds_rarer(group_size):
    training = Training([0.05] * 4, group_size=group_size)
    exchange = training.trainers[3].peer.runtime.call_on_rank_zero(lambda client: client.engine.exchange)
    apply = exchange.apply
    exchange.apply = lambda result: time.sleep(0.2) or apply(result)
    training.run(8)
    began_s = training.now_s
    training.run(5)
    for trainer in training.trainers:
        reports = trainer.reports_since(began_s)
        assert len(reports) >= 8
        assert {(each.outcome, each.interval_steps) for each in reports} == {("averaged", 1)}
