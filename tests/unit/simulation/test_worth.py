"""Whose work stays. Each peer adds the seconds of its steps to a weight of its own, so the final model shows that."""

import math
import re
import time
from functools import partial

import pytest
import torch

import ray_gossip
from benchmarks.support.simulation.network import Link
from benchmarks.support.simulation.runner import simulated
from benchmarks.support.simulation.swarm import Swarm
from ray_gossip.swarm.network.channel import MessageKind

pytestmark = pytest.mark.thorough
both_modes = pytest.mark.parametrize("mode", ["weights", "gradients"])

BEFORE, DURING, AFTER = range(3)  # the fault
STEP_S = 0.25


class Training:
    """A swarm that trains until `finish`. The model has a weight for each phase and machine."""

    def __init__(self, mode, steps_s, *, link=None, num_weights=0, **gossip):
        self.swarm = Swarm()
        self.phase = BEFORE
        self.is_over = False
        self.rewind_step = math.inf
        self.evaluation_s = {}  # before the rewind, by machine
        self.peers = {}
        self._config = {"gossip": {"average": mode, **gossip}}
        self._num_founders = len(steps_s)
        self._num_weights = num_weights
        self.machines = [self.start(step_s, link=link) for step_s in steps_s]
        assert self.swarm.wait_until(lambda: len(self.peers) == len(steps_s), within_s=60)
        time.sleep(5)

    def start(self, step_s=STEP_S, *, link=None, loads=False):
        return self.swarm.start(partial(self._train, step_s, loads), link)

    def run_fault(self, for_s):
        self.phase = DURING
        time.sleep(for_s)
        self.phase = AFTER

    def finish(self, *, after_s=25):
        """Returns the model with which all have ended."""
        time.sleep(after_s)
        self.is_over = True
        self.swarm.wait_until_all_end()
        ended = [each for each in self.swarm.machines if not each.was_killed]
        assert [self.peers[each].final.outcome for each in ended] == ["averaged"] * len(ended)
        assert sum(self.peers[each].is_leader for each in ended) == 1
        assert all(each.result.equal(ended[0].result) for each in ended)
        return ended[0].result

    def dropped_s(self, machine):
        lines = [each for each in self.swarm.notices("missed_rounds") if each.machine == machine.number]
        return sum(float(re.search(r"drops ([\d.]+) s", each.text)[1]) for each in lines)

    def _train(self, step_s, loads, machine):
        model = torch.nn.ParameterList([torch.zeros(3, 9), torch.zeros(self._num_weights or 1)])
        initial = {name: each.clone() for name, each in model.state_dict().items()}
        optimizer = torch.optim.SGD(model.parameters(), 1.0)
        options = {"config": self._config, "founders": self._num_founders, "initial_peers": machine.initial_peers()}
        with ray_gossip.join(model, optimizer=optimizer, **options) as peer:
            self.peers[machine] = peer
            if loads:
                model.load_state_dict(initial)
            while not self.is_over:
                if peer.generation < 1 and peer.local_step >= self.rewind_step:
                    time.sleep(self.evaluation_s.get(machine, 0))
                    model.load_state_dict(initial)
                    peer.start_generation(1)
                time.sleep(step_s)
                optimizer.zero_grad()
                (0 * model[1].sum() - step_s * model[0][self.phase, machine.number]).backward()
                optimizer.step()
        return model[0].detach()


def shared_work(mode):
    """Settings with which no peer waits for a slower one, if the mode has any."""
    return {"equal_steps": False} if mode == "weights" else {}


@both_modes
@simulated
def test_one_wins_against_two_that_are_five_times_as_slow(mode):
    training = Training(mode, [0.1, 0.5, 0.5], **shared_work(mode))
    training.swarm.cut(training.machines[:1], 25)
    training.run_fault(25)

    work = training.finish()[DURING]
    assert work[0] > 12  # with gradients, it waits ten seconds for the silent peers
    assert work[1:].sum() < 1
    assert not training.dropped_s(training.machines[0])


@both_modes
@simulated
def test_three_win_against_one_that_is_twice_as_fast(mode):
    training = Training(mode, [0.25, 0.5, 0.5, 0.5], **shared_work(mode))
    training.swarm.cut(training.machines[:1], 20)
    training.run_fault(20)

    work = training.finish()[DURING]
    assert work[0] < 1
    assert work[1:].sum() > 8  # with gradients, they wait ten seconds for the silent peer
    assert training.dropped_s(training.machines[0]) > 8
    assert not any(map(training.dropped_s, training.machines[1:]))


@both_modes
@simulated
def test_two_win_against_one_after_five_of_eight_have_died(mode):
    training = Training(mode, [0.4] + [0.5] * 7, **shared_work(mode))
    for machine in training.machines[3:]:
        machine.kill(with_machine=True)
    time.sleep(25)
    training.swarm.cut(training.machines[:1], 25)
    training.run_fault(25)

    work = training.finish(after_s=125)[DURING]  # until then, the dead may be beyond a partition
    assert work[0] < 1
    assert work[1:].sum() > 12


@both_modes
@simulated
def test_one_that_was_awake_wins_against_two_that_wake_without_a_link(mode):
    training = Training(mode, [STEP_S] * 3, **shared_work(mode))
    for machine in training.machines[:2]:
        machine.freeze(40)
    training.swarm.cut(training.machines[:2], 44)
    training.run_fault(40)

    assert training.finish()[DURING, 2] > 27
    assert not training.dropped_s(training.machines[2])


@both_modes
@pytest.mark.parametrize("moment", ["HEADER", "MEAN", "in a step"])
@simulated
def test_one_of_two_sleeps_at_any_moment_of_a_round(mode, moment):
    training = Training(mode, [STEP_S] * 2, link=Link(latency_s=0.02), **shared_work(mode))
    sleeper = training.machines[0]

    def fall_asleep(content):
        if content[0] == MessageKind[moment]:
            sleeper.on_send = lambda content: None
            sleeper.freeze(30)

    if moment == "in a step":
        sleeper.freeze(30)
    else:
        sleeper.on_send = fall_asleep
    training.run_fault(30)
    assert training.finish(after_s=10)[DURING, 1] > 17


@both_modes
@pytest.mark.parametrize("other_step_s", [0.5, 0.4])
@simulated
def test_two_against_two(mode, other_step_s):
    training = Training(mode, [0.5, 0.5, other_step_s, other_step_s], **shared_work(mode))
    training.swarm.cut(training.machines[:2], 24)
    training.run_fault(24)

    smaller, larger = sorted(training.finish()[DURING].view(-1)[:4].view(2, 2).sum(1).tolist())
    if mode == "weights":
        assert smaller == pytest.approx(12, abs=2) == larger
    else:
        assert smaller < 1 < 11 < larger


@both_modes
@simulated
def test_peer_that_joins_and_then_loads_weights_takes_the_swarms_model_again(mode):
    training = Training(mode, [STEP_S] * 2)
    training.run_fault(20)
    joiner = training.start(loads=True)

    assert training.finish(after_s=10)[DURING].sum() > 19
    if mode == "weights":  # with gradients, each peer that joins takes the model in its first backward pass
        (notice,) = training.swarm.notices("took_swarm_model")
        assert notice.machine == joiner.number
        assert "takes the swarm's model again" in notice.text


@both_modes
@simulated
def test_peer_that_starts_a_generation_late_undoes_none_of_it(mode):
    training = Training(mode, [STEP_S] * 3, max_pause_s=5)
    training.rewind_step, training.evaluation_s = 120, {training.machines[1]: 30}
    assert training.swarm.wait_until(lambda: training.peers[training.machines[0]].generation, within_s=60)
    training.run_fault(25)

    work = training.finish(after_s=15)
    assert work[BEFORE].sum() < 0.5
    assert work[DURING].sum() > 18


@both_modes
@pytest.mark.parametrize("before_end_s", [0.2, 1.0, 1.5, 3.0, 12.0])
@simulated
def test_peer_that_comes_as_the_run_ends_gets_the_result_or_hears_that_it_is_late(mode, before_end_s):
    training = Training(mode, [STEP_S] * 2, link=Link(mbit_per_s=2), num_weights=40_000)
    training.run_fault(5)
    late = training.start(link=Link(mbit_per_s=0.15))
    time.sleep(before_end_s)
    training.is_over = True
    assert training.swarm.wait_until(lambda: not training.swarm.running, within_s=45)

    first, second = training.machines
    assert first.result.equal(second.result)
    assert first.result[DURING].sum() > 2  # with gradients, half of the time is spent on the link
    assert [each.is_leader for each in training.peers.values()].count(True) == 1
    if late.error is None:
        assert late.result.equal(first.result)
    else:
        assert re.search("too late|nobody answers", str(late.error))


@simulated
def test_minimum_of_two_that_the_user_has_set_is_a_quorum():
    training = Training("gradients", [STEP_S] * 3, min_group_size=2)
    alone = training.peers[training.machines[0]]
    training.swarm.cut(training.machines[:1], 25)
    local_step = alone.local_step
    training.run_fault(24)

    assert alone.local_step <= local_step + 1
    assert training.finish()[DURING, 1:].sum() > 11
