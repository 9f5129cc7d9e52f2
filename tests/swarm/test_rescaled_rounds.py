"""Real peers with AdamW: their steps get a gain, and a slow one listens, in one group and on a grid."""

import time

import numpy as np
import pytest
import torch
from torch import nn

from benchmarks.support.real_peers import START_S, GossipPeer, RemotePeer, start_swarm
from ray_gossip.config.loading import load
from ray_gossip.config.schema import parse
from ray_gossip.mixing.pace import PaceChoices
from ray_gossip.state.loop_state import LoopState
from ray_gossip.state.tensors.model_state import ModelState
from ray_gossip.swarm.protocol.round_plan import NO_REFERENCE
from tests.swarm.swarms import blocking, notices, values_of, wait_until, without
from tests.swarm.test_quantized_rounds import references

SIZE, LR = 40_000, 0.01
STEP_S = 0.25  # a round is short beside it even on a busy machine
# Rows that share each block with rows that only decay. The server that forks peers imports this file, where torch's
# arithmetic would start OpenMP, on which its forks then hang.
HAS_GRADIENT = torch.from_numpy(np.arange(SIZE) // 16 % 2 == 0)


class AdamPeer(GossipPeer):
    def __init__(self, *arguments):
        super().__init__(*arguments)
        model = nn.ParameterList([values_of(0, SIZE)])
        self.weights, self.optimizer = model[0], torch.optim.AdamW(model.parameters(), LR, weight_decay=1.0)
        self.state = LoopState(model, ModelState(model))
        self.optimizer.register_step_post_hook(self.state.optimizer_steps.record)
        self.engine.attach(self.state)
        self.noise = torch.Generator().manual_seed(1 + self.engine.peer_index)

    def get_values(self):
        return self.weights.detach().clone()

    def train(self, num_steps, step_s=0.0):
        reports = []
        for _ in range(num_steps):
            time.sleep(step_s)
            self.weights.grad = noisy_gradient(self.noise)
            self.optimizer.step()
            self.step += 1
            reports += self.engine.after_step(self.step)
        return reports

    def train_until(self, end_s):
        """The last peer is five times slower."""
        reports, is_slow = [], self.engine.peer_index == self.engine.swarm.num_peers - 1
        while time.monotonic() < end_s:
            reports += self.train(1, STEP_S * (5 if is_slow else 1))
        return reports

    def finish_round(self):
        """Returns the id of the reference along the first axis, which changes with each round."""
        self.engine.finish_round(self.step)
        return self.engine.codec.planner.reference_ids[0]


class LatePeer(AdamPeer):
    """Never waits for a round, as on a slow link, and sums what its optimizer changes."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        PaceChoices.choose = lambda *_, **__: 0
        self.updates = torch.zeros(SIZE)
        self.optimizer.register_step_pre_hook(lambda *_: self.add_weights(-1))
        self.optimizer.register_step_post_hook(lambda *_: self.add_weights(1))

    def add_weights(self, sign):
        self.updates += sign * self.weights.detach()

    def idle(self, num_steps):
        """Runs rounds without updates, which deliver what rounding has held back."""
        for _ in range(num_steps):
            time.sleep(STEP_S)
            self.step += 1
            self.engine.after_step(self.step)

    def get_updates(self):
        return self.updates


def end_at_same_round(peers, *, num_groups):
    """Returns whether the members of each group have applied the same last round.

    A peer that stops first misses the last mean of the others. In a run, it replays that in the final average.
    """
    reference_ids = set(peers.call_all(AdamPeer.finish_round))
    return len(reference_ids) == num_groups and NO_REFERENCE not in reference_ids


def noisy_gradient(noise):
    return (torch.randn(SIZE, generator=noise) + 0.05) * HAS_GRADIENT


def train_as_ddp(num_steps, *, num_peers):
    weights, noise = values_of(0, SIZE).requires_grad_(), torch.Generator().manual_seed(0)
    optimizer = torch.optim.AdamW([weights], LR, weight_decay=1.0)
    for _ in range(num_steps):
        weights.grad = sum(noisy_gradient(noise) for _ in range(num_peers)) / num_peers
        optimizer.step()
    return weights.detach()


def kept_share(values):
    """Returns what weight decay has left of the rows without a gradient."""
    start = values_of(0, SIZE)[~HAS_GRADIENT]
    return float(values[~HAS_GRADIENT] @ start / start.square().sum())


@pytest.mark.parametrize("group_size", [pytest.param(4, marks=pytest.mark.slow), 2])
def test_swarm_moves_and_decays_as_ddp_does_in_one_group_and_on_a_grid(group_size):
    settings = blocking(4, "gossip.compression=4bit", f"gossip.group_size={group_size}")
    with start_swarm(settings, SIZE, build=AdamPeer) as peers:
        for _ in range(70):  # together, or a peer that hears of the pace late may skip a round, and end alone
            reports, *_ = peers.call_all(AdamPeer.train, 1)
        values = torch.stack(peers.call_all(AdamPeer.get_values))
        told = peers.call_all(notices)
    ddp, decayed = train_as_ddp(70, num_peers=4), values_of(0, SIZE) * (1 - LR) ** 70
    assert (values - decayed).mean() / (ddp - decayed).mean() == pytest.approx(1, abs=0.15), "the plain mean gives 0.5"
    assert kept_share(values[0]) == pytest.approx((1 - LR) ** 70, rel=0.005)
    assert values.std(dim=0).mean() < LR / 2
    assert len(reports[-1].group) == group_size
    assert 1.6 < reports[-1].rescale_factor <= 2
    assert [sum("peers rescale their steps" in text for text in each) for each in told] == [1, 0, 0, 0]


def test_defaults_wait_on_a_fast_link_and_a_slow_peer_listens():
    with start_swarm(load(overrides=["swarm.num_peers=3"]), SIZE, build=AdamPeer) as peers:

        def has_settled():  # on a busy machine, the first rounds are slow
            fast, _, slow = peers.call_all(AdamPeer.train_until, time.monotonic() + 20 * STEP_S)
            on_time = [
                each for each in fast if (each.interval_steps, each.staleness_steps) == (1, 0) and each.bits in (4, 8)
            ]
            whole = [each for each in on_time if each.rescale_factor and each.group == (0, 1, 2)]
            return len(whole) >= max(12, 0.8 * len(fast), 2.5 * len(slow))

        wait_until(lambda: has_settled() and end_at_same_round(peers, num_groups=1), 120.0)
        assert len({each[0] for each in peers.call_all(references)}) == 1
        first, _, slow = peers.call_all(AdamPeer.get_values)
    # A listener keeps its weights, so it lags by at most the five steps that the others take during one of its own.
    assert (first - slow).abs().mean() < 5 * LR
    assert kept_share(slow) == pytest.approx(kept_share(first), rel=5 * LR)


@pytest.mark.parametrize(
    ("num_peers", "group_size", "alpha"), [pytest.param(3, 3, 1, marks=pytest.mark.slow), (4, 2, 0.9)]
)
def test_slow_peer_listens_to_late_rounds_and_the_swarm_keeps_all_updates(num_peers, group_size, alpha):
    settings = parse({"swarm": {"num_peers": num_peers}, "gossip": {"group_size": group_size, "alpha": alpha}})
    with start_swarm(settings, SIZE, build=LatePeer) as peers:

        def has_settled():
            fast, *_, slow = peers.call_all(LatePeer.train_until, time.monotonic() + 20 * STEP_S)
            whole = [each for each in fast if (each.interval_steps, len(each.group)) == (1, group_size)]
            return len(whole) >= max(12, 2.5 * len(slow))

        def deliver_updates():
            peers.call_all(LatePeer.idle, 10)
            return end_at_same_round(peers, num_groups=num_peers // group_size)

        wait_until(has_settled, 120.0)
        wait_until(deliver_updates)
        assert len({each[0] for each in peers.call_all(references)}) == num_peers // group_size
        values, updates = (torch.stack(peers.call_all(each)) for each in (LatePeer.get_values, LatePeer.get_updates))
    assert (values.mean(dim=0) - values_of(0, SIZE) - updates.mean(dim=0)).abs().mean() < LR / 10
    assert values.std(dim=0).mean() < 2 * LR


def estimated_gain(peer):
    return float(peer.engine.gain_control.estimator.compute(2)[0][0])


def take_saved_gain(peer):
    saved = peer.engine.copy_averaging_state()
    peer.engine.gain_control.estimator.state[:] = 0
    peer.engine.load_averaging_state(saved)
    return estimated_gain(peer)


def serve_model(peer):
    peer.engine.snapshot.serve_model_requests(peer.step)


def join_and_get_gain(peer):
    peer.engine.join_running_swarm()
    return estimated_gain(peer)


def test_peer_that_joins_or_resumes_gets_the_gains():
    settings = blocking(2, "gossip.compression=8bit")
    with start_swarm(settings, SIZE, build=AdamPeer) as peers:
        for _ in range(12):
            peers.call_all(AdamPeer.train, 1)
        gain = peers[0].call(estimated_gain)
        assert peers[0].call(take_saved_gain) == gain > 1.25
        late = RemotePeer(AdamPeer, settings, 2, SIZE, peers[0].call(GossipPeer.multiaddrs))
        try:
            late.receive(START_S)
            late.send(join_and_get_gain)

            def serve_and_look():  # a donor that has stopped serving would send its weights without the gains
                peers.call_all(serve_model)
                return late.has_answered()

            wait_until(serve_and_look)
            assert late.receive(START_S) == pytest.approx(gain, rel=1e-3)
        finally:
            late.close()


def count_steps(peer, num_steps):
    """Adds 1 to the weights in each step. Returns the lowest mean that they have had after a step."""
    lowest = float("inf")
    for _ in range(num_steps):
        time.sleep(0.03)
        peer.state.values += 1
        peer.step += 1
        peer.engine.after_step(peer.step)
        lowest = min(lowest, float(peer.state.values.mean()))
    return lowest


def finish_and_get_mean(peer):
    peer.engine.finish_round(peer.step)
    return float(peer.state.values.mean())


@pytest.mark.parametrize("num_last_steps", [40, pytest.param(0, marks=pytest.mark.slow)])
def test_peer_that_returns_after_most_of_the_run_sets_nobody_back(num_last_steps):
    settings = load(overrides=["swarm.num_peers=3", "gossip.alpha=0.5"])
    with start_swarm(settings, SIZE) as peers:
        peers.call_all(count_steps, 20)
        without(peers, 2).call_all(count_steps, 200)
        assert min(peers.call_all(count_steps, num_last_steps)[:2]) > 210, "the plain mean gives 153"
        assert peers.call_all(finish_and_get_mean) == pytest.approx([220 + num_last_steps] * 3, abs=15)
