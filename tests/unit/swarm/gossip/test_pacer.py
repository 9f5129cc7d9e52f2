"""When local steps wait for a mean with `gossip.steps=auto`. The clock is simulated."""

from types import SimpleNamespace

import pytest
import torch

from ray_gossip.config import GossipConfig
from ray_gossip.mixing.pace import Pace
from ray_gossip.state.loop_state import LoopState
from ray_gossip.state.tensors.model_state import ModelState
from ray_gossip.swarm.codec.planning import Reference, RoundConditions, RoundPlanner
from ray_gossip.swarm.gossip import pacer
from tests.unit.fake_network import FakeNetwork, averaged_in

STEP_S = 0.1


def started_pacer(planner, *, is_cpu=True):
    policy = pacer.Pacer(GossipConfig(), FakeNetwork(), planner)
    model = torch.nn.Linear(1, 1)
    policy.state = LoopState(model, ModelState(model), None)
    policy.start(policy.timer)
    policy.timer.usual_step_s = STEP_S
    policy.timer.record_round_work(0.0)  # so it chooses a round at every step
    policy._is_cpu = is_cpu  # this process can have no other device
    return policy


@pytest.fixture
def train(monkeypatch):
    """Returns a function that runs 1,000 rounds, and returns their usual staleness and the relative speed."""
    clock = SimpleNamespace(now=0.0, ends_at=0.0, core_wait_share=0.0)

    def wait(timeout_s=0.0):
        clock.now = min(clock.now + timeout_s, max(clock.now, clock.ends_at))
        return clock.now >= clock.ends_at

    monkeypatch.setattr(pacer, "time", SimpleNamespace(monotonic=lambda: clock.now, process_time=lambda: 0.0))
    monkeypatch.setattr(pacer, "core_wait_s", lambda: clock.now * clock.core_wait_share)
    pending = SimpleNamespace(wait=wait, request=SimpleNamespace(local_step=0))

    def run(allreduce_steps, *, matchmaking_steps=0.0, is_saturated=False, is_cpu=True, stalls_every=10**6):
        clock.core_wait_share = 0.5 * is_saturated
        policy = started_pacer(RoundPlanner(GossipConfig(), num_stripes=1, num_parameters=1), is_cpu=is_cpu)
        stalenesses = []
        for round in range(1, 1001):
            allreduce_s = STEP_S * (20 if round % stalls_every == 0 else allreduce_steps)
            clock.ends_at, staleness = clock.now + allreduce_s + matchmaking_steps * STEP_S, 0
            while not policy.wait(pending, staleness):
                clock.now += STEP_S
                staleness += 1
            policy.begin_step()
            policy.end_round(averaged_in(allreduce_s, matchmaking_steps * STEP_S), began_at=0, local_step=staleness)
            stalenesses.append(staleness)
        num_steps = sum(stalenesses)
        return sorted(stalenesses)[900], num_steps * STEP_S / clock.now

    return run


@pytest.mark.parametrize(
    ("allreduce_steps", "staleness", "speed"),
    [(0.05, 1, 0.999), (0.9, 1, 0.999), (1.08, 1, 0.92), (1.3, 2, 0.98), (4.5, 5, 0.999)],
)
def test_peer_waits_for_the_mean_only_while_that_costs_at_most_a_tenth(train, allreduce_steps, staleness, speed):
    found = train(allreduce_steps)
    assert found[0] == staleness
    assert found[1] > speed


def test_peer_never_waits_for_a_slower_groupmate(train):
    assert train(0.05, matchmaking_steps=2.5) == (3, pytest.approx(1.0))


def test_rare_long_rounds_do_not_end_the_waiting(train):
    assert train(1.05, stalls_every=50)[0] == 1


@pytest.mark.parametrize(("is_cpu", "staleness"), [(True, 1), (False, 2)])
def test_waiting_is_free_on_saturated_cores_unless_a_gpu_idles(train, is_cpu, staleness):
    assert train(1.3, is_saturated=True, is_cpu=is_cpu)[0] == staleness


@pytest.mark.parametrize(("reference", "num_steps"), [(Reference(1), 9), (Reference(1, num_missing=1), 1), (None, 1)])
def test_step_does_not_wait_for_a_slow_groupmate_while_the_reference_is_built(monkeypatch, reference, num_steps):
    clock = SimpleNamespace(now=0.0)

    def wait(timeout_s=0.0):
        clock.now = min(clock.now + timeout_s, 9 * STEP_S)
        return clock.now >= 9 * STEP_S

    monkeypatch.setattr(pacer, "time", SimpleNamespace(monotonic=lambda: clock.now, process_time=lambda: 0.0))
    planner = RoundPlanner(GossipConfig(), num_stripes=2, num_parameters=10**6)
    planner.num_axes, planner.references = 1, {0: reference} if reference else {}
    planner.choose(0, RoundConditions(pace=Pace(4)))
    policy = started_pacer(planner)
    policy.timer.is_waiting = True

    has_ended = policy.wait(SimpleNamespace(wait=wait, request=SimpleNamespace(local_step=0)), 0)
    assert (has_ended, policy.blocked_s) == (num_steps == 9, pytest.approx(num_steps * STEP_S))
