"""Who waits for whom, and for how long, in scripts with equal steps, barriers, skipped steps and pauses."""

import random
import time

import pytest
from torch import nn

import ray_gossip
from benchmarks.support.simulation.runner import simulated
from benchmarks.support.simulation.swarm import Swarm
from ray_gossip.events.causes import Code, cause_codes
from ray_gossip.swarm.codec import kernel_cache
from tests.unit.simulation.loops import TorchJob, Training, slow

pytestmark = pytest.mark.thorough

STEP_S, MAX_PAUSE_S = 0.2, 30.0
PACES = [{}, {"steps": 4}, {"steps": 1, "delay": 0}, {"steps": 4, "delay": 2}]
FIXED_PACES = [
    {"steps": 2, "compression": "none"},
    {"steps": 5, "delay": 3, "group_size": 2, "compression": "4bit"},
    {"steps": 2, "delay": 0, "group_size": 2, "schedule": "random"},
    {"steps": 1, "delay": 1, "groups": [[[0, 1], [2, 3]], [[1, 2]], [[0, 2, 3]]]},
]


def start(steps_s, **options):
    return Training(steps_s, **{"equal_steps": True, "max_pause_s": MAX_PAUSE_S} | options)


def take_steps(count):
    def script(trainer):
        for _ in range(count):
            trainer.step()

    return script


def epochs_with_barrier(job, num_batches, *, num_epochs=2):
    """Returns a script in which each peer has its own number of batches."""

    def script(trainer):
        for _ in range(num_epochs):
            take_steps(num_batches[trainer.index])(trainer)
            job.barrier()

    return script


def duration_s(training):
    """Waits for the end, and returns the time from the first step to the last."""
    training.wait_until_all_end(within_s=600)
    times_s = [at_s for trainer in training.trainers for at_s, *_ in trainer.steps]
    return max(times_s) - min(times_s)


def incomplete_rounds(trainer):
    expected = {Code.IS_DONE, Code.SCHEDULED_ALONE, Code.NEW_REFERENCE}
    return [each for each in trainer.reports if each.causes and not expected & {*cause_codes(each.causes)}]


@pytest.mark.parametrize("schedule", ["grid", slow("ring"), slow("random")])
def test_groups_and_means_of_a_fixed_pace_do_not_depend_on_speeds(schedule):
    @simulated
    def outcome(steps_s):
        training = start(steps_s, script=take_steps(14), steps=4, delay=1, group_size=2, schedule=schedule)
        training.wait_until_all_end()
        return [[(each.round, each.local_step, each.group) for each in peer.reports] for peer in training.trainers]

    with_equal_speeds = outcome([0.1] * 4)
    assert all(len(rounds) == 3 for rounds in with_equal_speeds)
    assert outcome([0.1] * 3 + [2.5]) == with_equal_speeds


@pytest.mark.parametrize("seed", [1, 3])
@simulated
def test_first_round_has_all_founders_that_arrive_together(seed):
    def loop(machine):
        model = nn.Linear(32, 32)
        config = {"gossip": {"steps": 1, "delay": 1}}
        with ray_gossip.join(model, founders=4, initial_peers=machine.initial_peers()[:1], config=config) as peer:
            return [report.group for _ in range(5) for report in peer.step()]

    def wait_for_compiler():  # all peers of a node see its result at nearly the same time
        time.sleep(rng.uniform(5.0, 5.3) - swarm.now_s)
        return True

    swarm, rng = Swarm(), random.Random(seed)
    kernel_cache.CACHE.wait = wait_for_compiler  # the simulation has a process of its own
    for _ in range(4):
        swarm.start(loop)
    swarm.wait_until_all_end()
    assert {group for machine in swarm.machines for group in machine.result} == {(0, 1, 2, 3)}


@pytest.mark.parametrize("gossip", PACES, ids=str)
@simulated
def test_skipped_steps_beside_a_reduced_loss_cost_neither_time_nor_a_round(gossip):
    def script(trainer):
        for batch in range(30):
            job.barrier()  # where the script reduces its loss
            if trainer.index == 1 and batch in (5, 6, 7, 8, 9, 20):
                time.sleep(STEP_S)
            else:
                trainer.step()

    job = TorchJob(2)
    training = start([STEP_S] * 2, script=script, **gossip)
    assert duration_s(training) < 30 * STEP_S + 2
    assert training.trainers[0].longest_gap_s < STEP_S + 0.5
    assert [*map(incomplete_rounds, training.trainers)] == [[], []]


@pytest.mark.parametrize("equal_steps", [True, False])
@pytest.mark.parametrize("gossip", PACES, ids=str)
@simulated
def test_barrier_after_uneven_data_costs_nothing(gossip, equal_steps):
    script = epochs_with_barrier(TorchJob(3), [15, 15, 5])
    training = start([STEP_S] * 3, script=script, equal_steps=equal_steps, **gossip)
    assert duration_s(training) < 30 * STEP_S + 2
    assert training.trainers[0].longest_gap_s < STEP_S + 0.5
    assert not training.notices("long_pause")


@simulated
def test_barrier_of_files_costs_the_long_wait_once_however_many_peers_are_in_it():
    script = epochs_with_barrier(TorchJob(4, is_visible=False), [12, 4, 4, 4], num_epochs=3)
    training = start([STEP_S] * 4, script=script, steps=2)
    assert MAX_PAUSE_S < duration_s(training) < 2 * MAX_PAUSE_S
    assert training.notices("long_pause")


@simulated
def test_others_keep_their_delay_while_a_peer_hangs():
    training = start([STEP_S] * 3, steps=2, delay=0)
    training.run(1)
    training.trainers[2].pause(100)
    training.run(MAX_PAUSE_S + 8)
    assert {(each.group, each.staleness_steps) for each in training.trainers[0].reports[-8:]} == {((0, 1), 0)}
    assert any("peer-02" in line.text for line in training.notices("long_pause"))


@simulated
def test_silent_death_costs_a_few_seconds():
    training = start([STEP_S] * 3, steps=4, delay=0)
    training.run(1)
    training.trainers[2].freeze(100)
    training.run(16)
    assert training.trainers[0].longest_gap_s < 7
    assert training.trainers[0].steps[-1][0] > training.now_s - 1


@simulated
def test_fast_guest_averages_with_peers_that_keep_equal_steps():
    training = start([0.3, 1.0], steps=4, equal_steps=None)
    training.run(2)
    guest = training.add(0.3)
    training.run(40)
    assert {each.group for each in guest.reports} == {(0, 1, 2)}
    assert not {"left_out", "long_pause", "waiting_for_step"} & {line.code for line in training.lines}


@pytest.mark.parametrize("seed", [0, slow(1)])
@pytest.mark.parametrize("gossip", FIXED_PACES, ids=str)
@simulated
def test_speeds_barriers_and_short_pauses_neither_cost_nor_move_a_round(seed, gossip):
    rng = random.Random(f"{seed} {gossip}")
    steps_s = [STEP_S * rng.choice([1, 1.1, 1.5, 4]) for _ in range(4)]
    training = start(steps_s, script=epochs_with_barrier(TorchJob(4), [12] * 4), **gossip)
    training.run(rng.uniform(0, 3))
    rng.choice(training.trainers).pause(4)

    assert duration_s(training) < 24 * sum(sorted(steps_s)[-2:]) + 4
    assert len({tuple((each.round, each.local_step) for each in peer.reports) for peer in training.trainers}) == 1
    assert not {"left_out", "long_pause", "missed_delay"} & {line.code for line in training.lines}
    for trainer in training.trainers:
        assert incomplete_rounds(trainer) == []
        delays = {each.staleness_steps for each in trainer.reports if each.outcome == "averaged"}
        assert "delay" not in gossip or delays == {gossip["delay"]}


@pytest.mark.slow
@pytest.mark.search(0)
@pytest.mark.parametrize("gossip", [{}, {"group_size": 2}, *FIXED_PACES], ids=str)
@simulated
def test_scripts_with_faults_end_in_time_and_leave_nobody_out_silently(seed, gossip):
    rng = random.Random(f"{seed} {gossip}")
    steps_s = [STEP_S * rng.choice([1, 1.5, 4]) for _ in range(4)]
    training = start(steps_s, script=epochs_with_barrier(TorchJob(4), [12] * 4, num_epochs=3), **gossip)
    paused, frozen, killed = rng.sample(training.trainers, 3)
    pause_s, freeze_s = rng.choice([4, 15, 50]), rng.choice([4, 15])
    faults = [lambda: paused.pause(pause_s), lambda: frozen.freeze(freeze_s), killed.machine.kill]
    for fault in rng.sample(faults, 2):
        training.run(rng.uniform(1, 3))
        fault()

    assert duration_s(training) < 36 * 2 * max(steps_s) + pause_s + freeze_s + 24
    assert pause_s + freeze_s >= MAX_PAUSE_S or not training.notices("long_pause")
    notices = " ".join(line.text for code in ("left_out", "long_pause") for line in training.notices(code))
    survivors = [each for each in training.trainers if not each.machine.was_killed]
    for trainer in survivors:
        causes = [cause for each in incomplete_rounds(trainer) for cause in each.causes]
        absent = {cause.peer_index for cause in causes} & {each.index for each in survivors if each is not trainer}
        assert all(f"peer-{index:02d}" in notices for index in absent), causes
        assert sum(cause.code in (Code.AHEAD, Code.CAME_LATE) for cause in causes) <= 8, "they soon meet again"
