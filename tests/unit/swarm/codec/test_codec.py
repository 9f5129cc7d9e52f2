"""Rounds between peers in one process: references, fragments, outer momentum and the averaging state."""

import random

import numpy as np
import pytest
import torch

from ray_gossip.config.gossip import GossipConfig
from ray_gossip.migrations.checkpoints import upgrade_averaging_state
from ray_gossip.mixing.outer_momentum import OuterMomentum
from ray_gossip.state.tensors.tensor_memory import concatenate_on_cpu
from ray_gossip.swarm.codec.planning import RoundConditions, RoundPlanner
from ray_gossip.swarm.codec.quantization import BlockLayout
from ray_gossip.swarm.codec.round_result import RoundResult
from ray_gossip.swarm.codec.sketch import ChangeMeter
from tests.unit.swarm.codec.local_swarm import LocalPeer, LocalSwarm

pytestmark = pytest.mark.usefixtures("mixed_arithmetic")

SIZE = 20_001  # four stripes
UPDATE = 1e-3  # the size of a local step for each value


class Swarm(LocalSwarm):
    """Peers whose local steps are random."""

    def __init__(self, num_peers, size=SIZE, **options):
        self.noise = torch.Generator().manual_seed(0)
        start = torch.randn(size, generator=self.noise)
        super().__init__(num_peers, start, **options)
        self.expected_mean = start.double()

    @property
    def spread(self):
        """In local steps."""
        return float(self.values.std(dim=0, correction=0).square().mean().sqrt()) / UPDATE

    @property
    def error_of_mean(self):
        """In local steps."""
        return float((self.values.mean(dim=0) - self.expected_mean).square().mean().sqrt()) / UPDATE

    def step(self):
        for peer in self.peers:
            update = UPDATE * torch.randn(len(peer.weights), generator=self.noise)
            peer.weights += update
            self.expected_mean += update / len(self.peers)

    def train(self, num_rounds):
        results = []
        for _ in range(num_rounds):
            self.step()
            results += self.run_round()
        return results

    def replace_peer(self, index, saved=None):
        self.peers[index] = LocalPeer(self.gossip, self.peers[index].weights, num_peers=len(self.peers), saved=saved)

    def averaging_state(self, index):
        return {name: concatenate_on_cpu(each) for name, each in self.peers[index].codec.averaging_state().items()}

    def assert_references_are_equal_within_groups(self):
        for axis in range(self.peers[0].codec.planner.num_axes):
            for group in self.groups(axis * self.gossip.fragments):
                first, *others = (self.peers[index].references[axis] for index in group)
                assert all(each.id == first.id and torch.equal(each.values, first.values) for each in others)


def sent(results):
    """Returns the bits and the fragment share of each round, or None if it did not average."""
    return [(each.plan.format.bits, each.fragment_share) if each.outcome == "averaged" else None for each in results]


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("num_peers", "gossip", "spread"),
    [
        (4, {"compression": "8bit"}, 0.01),
        (4, {"compression": "4bit"}, 0.1),
        (4, {"compression": "2bit"}, 0.35),
        (4, {"compression": "2bit", "fragments": 2}, 0.9),
        (4, {"compression": "2bit", "alpha": 0.5}, 0.65),
        (8, {"compression": "2bit", "group_size": 2}, 1.1),
        (8, {"compression": "2bit", "group_size": 2, "fragments": 2}, 1.8),
    ],
)
def test_peers_stay_together_and_their_mean_follows_the_local_steps(num_peers, gossip, spread):
    swarm = Swarm(num_peers, **gossip)
    results = swarm.train(40)
    assert {*sent(results)} == {(swarm.gossip.bits, 1 / swarm.gossip.fragments)}
    assert swarm.spread < spread  # without rounds it would be above 5
    assert swarm.error_of_mean < 0.65  # the residuals keep it from growing
    swarm.assert_references_are_equal_within_groups()


def test_peers_agree_exactly_when_training_stops():
    swarm = Swarm(4, compression="2bit")
    swarm.train(20)
    for _ in range(15):
        swarm.run_round()
    assert swarm.spread < 0.01
    assert swarm.error_of_mean < 0.01


@pytest.mark.thorough
@pytest.mark.parametrize("kept_of_64", [1, 6, 32])
def test_rounds_stay_stable_if_the_loop_resets_most_values(kept_of_64):
    """As pruning does, and as the padding of the last block is."""
    swarm = Swarm(4, compression="2bit")
    for _ in range(50):
        swarm.step()
        for peer in swarm.peers:
            peer.weights *= torch.arange(SIZE) % 64 < kept_of_64
        before = swarm.values
        swarm.run_round()
    assert (swarm.values - before).abs().max() < 8 * UPDATE


@pytest.mark.parametrize("compression", ["none", "8bit"])
def test_mean_is_weighted(compression):
    swarm = Swarm(3, compression=compression)
    swarm.train(2)
    swarm.step()
    expected = (torch.tensor([1.0, 2.0, 5.0]).double() / 8) @ swarm.values
    swarm.run_round(weights=[1.0, 2.0, 5.0])
    assert (swarm.values - expected).abs().max() < 0.05 * UPDATE


@pytest.mark.parametrize("compression", ["2bit", "8bit", "none"])
def test_reported_sketch_and_norm_match_the_applied_update(compression):
    swarm = Swarm(2, compression=compression, fragments=2)
    swarm.train(5)
    swarm.step()
    peer, before = swarm.peers[0], swarm.values[0]
    (result,) = swarm.run_round()
    format = peer.codec.planner.plan.format
    norm, change = ChangeMeter(peer.layout).measure(peer.message, format, peer.answer, result.plan.format)
    sketch_before = peer.layout.message(peer.message, format).summary[1:].clone()
    peer.codec.encode(peer.state, peer.message)
    moved = (peer.layout.message(peer.message, format).summary[1:] - sketch_before).numpy()
    assert norm == pytest.approx(float((swarm.values[0] - before).norm()), rel=0.01)
    assert abs(moved - change).max() < 0.3 * abs(change).max()


@pytest.mark.parametrize("value", [torch.nan, torch.inf, -torch.inf, -1e30, torch.finfo().min])
@pytest.mark.parametrize("tensor", ["weights", "statistics"])
def test_norm_in_message_is_finite_exactly_if_state_is(tensor, value):
    peer = Swarm(2).peers[0]
    getattr(peer, tensor)[3:6] = value
    peer.codec.encode(peer.state, peer.message)
    message = peer.layout.message(peer.message, peer.codec.planner.plan.format)
    assert bool(message.summary.isfinite().all()) == bool(np.isfinite(value))


@pytest.mark.parametrize("compression", ["none", "8bit", "2bit"])
def test_statistics_get_plain_mean_without_rounding(compression):
    swarm = Swarm(2, compression=compression, outer="nesterov")
    swarm.peers[0].statistics[:] = 1e6 + 1  # more than 16 bits hold
    swarm.train(1)
    assert all((peer.statistics == 5e5 + 1).all() for peer in swarm.peers)


@pytest.mark.parametrize(("size", "fragments"), [(SIZE, 3), (SIZE, 100), (100, 5)])
def test_fragments_average_each_value_once(size, fragments):
    swarm = Swarm(2, size, compression="none", fragments=fragments)
    swarm.step()
    swarm.peers[0].statistics += 1.0
    num_changes = 0
    for _ in range(fragments):
        before = swarm.peers[0].read()
        assert sent(swarm.run_round()) == [(32, 1 / fragments)]
        num_changes += swarm.peers[0].read() != before
    assert num_changes.max() == 1
    torch.testing.assert_close(swarm.peers[0].read(), swarm.peers[1].read(), rtol=0, atol=1e-6)


@pytest.mark.parametrize("rule", ["clip", "trimmed"])
def test_robust_mean_holds_back_outlier(rule):
    swarm = Swarm(5, robust=rule)
    before = swarm.values[0]
    swarm.peers[2].weights += 1e6
    swarm.train(4)
    assert (swarm.values[[0, 1, 3, 4]] - before).abs().max() < 15 * UPDATE


# Outer momentum.


@pytest.mark.thorough
@pytest.mark.parametrize("outer", ["nesterov", "heavy_ball"])
@pytest.mark.parametrize(("compression", "error"), [("none", 0.01), ("8bit", 0.1), ("4bit", 0.5)])
def test_outer_step_matches_reference_implementation(outer, compression, error):
    swarm = Swarm(4, compression=compression, outer=outer)
    expected = OuterMomentum(swarm.expected_mean.numpy(), lr=0.7, momentum=0.5, nesterov=outer == "nesterov")
    for _ in range(10):
        swarm.train(1)
        swarm.expected_mean = torch.from_numpy(expected.step(swarm.expected_mean.numpy()))
    assert swarm.error_of_mean < error
    assert swarm.spread < error


def test_outer_step_on_fragments_matches_step_on_whole_state():
    whole, by_fragments = (Swarm(2, outer="nesterov", fragments=each) for each in (1, 3))
    for swarm in (whole, by_fragments):
        for _ in range(3):
            swarm.step()
            for _ in range(swarm.gossip.fragments):
                swarm.run_round()
    torch.testing.assert_close(whole.values, by_fragments.values, rtol=0, atol=1e-6)


def test_outer_step_keeps_local_steps_taken_during_round():
    waiting, overlapping = (Swarm(2, outer="nesterov") for _ in range(2))
    waiting.train(1)
    waiting.step()
    overlapping.step()
    overlapping.run_round(meanwhile=overlapping.step)
    torch.testing.assert_close(waiting.values, overlapping.values, rtol=0, atol=1e-6)


def test_exact_round_takes_no_outer_step_and_becomes_anchor():
    swarm = Swarm(2, outer="nesterov", outer_momentum=0.0, exact_every=2)
    swarm.train(1)
    swarm.step()
    mean = swarm.values.mean(dim=0)
    for _ in range(2):
        swarm.run_round()
        assert (swarm.values - mean).abs().max() < 1e-6


# The averaging state.


@pytest.mark.thorough
@pytest.mark.parametrize("outer", ["none", "nesterov"])
@pytest.mark.usefixtures("each_arithmetic")  # it compares the bits of two runs
def test_peer_continues_from_its_averaging_state(outer):
    undisturbed, resumed = (Swarm(4, outer=outer, group_size=2, exact_every=3, compression="none") for _ in range(2))
    undisturbed.train(5)
    resumed.train(4)
    resumed.replace_peer(1, resumed.averaging_state(1))
    assert {*sent(resumed.train(1))} == {(resumed.gossip.bits, 1.0)}
    assert torch.equal(undisturbed.values, resumed.values)


@pytest.mark.parametrize(
    ("flag", "arrays", "expected"),
    [(1, [2, 3, 4], [2, 3]), (0, [2, 3, 0], [2, 3]), (0, [2, 3], [2, 3]), (1, [4], [9, 0])],
)
def test_stored_averaging_state_is_flag_anchor_velocity_and_reference(flag, arrays, expected):
    """What it lacks starts from the weights, which are 9. No group has a use for its reference."""
    gossip = GossipConfig(compression="8bit", outer="nesterov")
    saved = torch.tensor([flag, *np.repeat(arrays, 100)], dtype=torch.float32)
    peer = LocalPeer(
        gossip, torch.full((100,), 9.0), num_peers=2, saved=upgrade_averaging_state(saved, num_parameters=100)
    )
    found = {name: concatenate_on_cpu(each).tolist() for name, each in peer.codec.averaging_state().items()}
    assert found == {name: [value] * 100 for name, value in zip(("anchor", "velocity"), expected, strict=True)}


def test_lasting_groups_store_no_reference():
    swarm = Swarm(4, compression="2bit")
    swarm.train(2)
    assert not len(swarm.averaging_state(0))


@pytest.mark.parametrize(("schedule", "bits"), [("ring", 8), ("random", 32)])
def test_peers_ignore_a_stored_reference(schedule, bits):
    swarm = Swarm(4, compression="8bit", schedule=schedule, group_size=2)
    for index in range(4):
        swarm.replace_peer(index, {"reference": torch.full((SIZE,), 1e3)})
    results = swarm.train(12)
    assert {result.outcome for result in results} == {"averaged"}
    assert results[-1].plan.format.bits == bits
    assert swarm.error_of_mean < 0.1


# The references of lasting groups, and the budget.


@pytest.mark.parametrize(
    ("gossip", "expected"),
    [
        ({"compression": "8bit"}, [(32, 1 / 4)] * 4 + [(8, 1.0)]),
        ({"compression": "2bit", "fragments": 2}, [(32, 1 / 32)] * 32 + [(2, 0.5)]),
        ({"uncompressed_steps": 7}, [(32, 1 / 16)] * 2 + [(32, 1 / 8)] * 7 + [(4, 1.0)]),
    ],
    ids=str,
)
def test_reference_is_built_stripe_by_stripe_within_budget(gossip, expected):
    swarm = Swarm(2, 2**17, is_shared=False, **gossip)
    assert sent(swarm.train(len(expected))) == expected
    swarm.train(5)  # the first quantized rounds also carry the updates that have waited
    swarm.assert_references_are_equal_within_groups()
    assert swarm.error_of_mean < 0.65


def test_every_stripe_is_averaged_although_references_are_lost_before_they_are_built():
    swarm = Swarm(3, compression="2bit", is_shared=False)
    swarm.peers[0].weights += 1.0
    for _ in range(8):
        swarm.replace_peer(2)
        swarm.train(3)
    assert swarm.values.std(dim=0).max() < 20 * UPDATE


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("uncompressed_steps", "schedule", "bits", "share"),
    [
        (0.1, "grid", 4, 1.0),
        (6, "grid", 4, 1.0),
        (12, "grid", 2, 1.0),
        (28, "grid", 2, 0.5),
        (0.1, "ring", 4, 1.0),
        (0.1, "random", 32, 1.0),
        (1.7, "random", 32, 0.5),
    ],
)
def test_auto_compression_matches_bandwidth_without_losing_rounds(uncompressed_steps, schedule, bits, share):
    swarm = Swarm(4, uncompressed_steps=uncompressed_steps, schedule=schedule, group_size=2)
    results = swarm.train(40)
    assert {result.outcome for result in results} == {"averaged"}
    assert (results[-1].plan.format.bits, results[-1].fragment_share) == (bits, share)
    assert swarm.error_of_mean < 0.6


def test_auto_compression_does_not_quantize_tiny_model():
    planner = RoundPlanner(GossipConfig(), BlockLayout(1000, 1000))
    planner.num_axes = 1
    assert planner.choose(0, RoundConditions(within_s=1e-6)).pace.bit_budget == 32


def test_rounds_across_nodes_get_more_time_to_build_their_reference():
    planner, shares = RoundPlanner(GossipConfig(schedule="local"), BlockLayout(2**20, 2**20)), {}
    planner.num_axes = 2
    for round in range(12):
        plan = planner.choose(round, RoundConditions(within_s=1.0))
        shares[round] = plan.format.share
        planner.end_round(RoundResult(round=round, outcome="averaged", plan=plan, allreduce_s=7 * plan.format.share))
    assert (shares[2], shares[11]) == (1 / 8, 1 / 2)  # the third round of each axis


def test_auto_compression_adapts_to_changing_bandwidth():
    swarm, chosen = Swarm(4), []
    for swarm.uncompressed_steps in (0.1, 12, 0.1, 6):
        results = swarm.train(15)
        assert {result.outcome for result in results} == {"averaged"}
        chosen.append(results[-1].plan.format.bits)
    assert chosen == [4, 2, 4, 4]


@pytest.mark.parametrize("fault", ["absent", "failing"])
def test_group_loses_one_more_round_after_member_misses_round(fault):
    swarm = Swarm(4, compression="2bit")
    swarm.train(5)
    swarm.run_round(**{fault: [2]})
    assert sent(swarm.train(6)) == [None, *[(32, 0.25)] * 4, (2, 1.0)]
    swarm.assert_references_are_equal_within_groups()


def test_death_of_a_member_costs_no_round():
    swarm = Swarm(4, compression="2bit")
    swarm.train(5)
    del swarm.peers[1]
    assert {(result.outcome, result.plan.format.bits) for result in swarm.train(3)} == {("averaged", 2)}


@pytest.mark.slow
@pytest.mark.parametrize(("num_peers", "group_size"), [(4, 4), (4, 2)])
def test_references_are_equal_after_a_thousand_rounds_with_faults(num_peers, group_size):
    swarm, faults = Swarm(num_peers, uncompressed_steps=20, group_size=group_size), random.Random(0)
    outcomes = []
    for _ in range(1000):
        swarm.step()
        fault, victim = faults.randrange(100), faults.randrange(num_peers)
        if fault == 0:  # it is replaced, or resumes
            swarm.replace_peer(victim)
        elif fault == 1:
            swarm.peers[victim].restart_network_process()
        results = swarm.run_round(absent=[victim] * (fault == 2), failing=[victim] * (fault == 3))
        outcomes += [result.outcome for result in results]
        assert swarm.spread < 2.5
    swarm.train(6)
    swarm.assert_references_are_equal_within_groups()
    assert 0.95 < outcomes.count("averaged") / len(outcomes) < 1.0
    assert swarm.error_of_mean < 2.5, "the mean has moved by 16 local steps"


def test_bfloat16_weights_that_all_peers_prune_stay_zero():
    swarm = LocalSwarm(3, torch.ones(256, dtype=torch.bfloat16), compression="none")
    swarm.peers[0].weights += 2**-7
    swarm.run_round()
    for peer in swarm.peers:
        peer.weights.zero_()
    swarm.run_round()
    assert not swarm.values.any()


def test_exact_rounds_leave_each_fragment_its_outer_steps():
    swarm = LocalSwarm(2, torch.zeros(2**14), outer="nesterov", outer_momentum=0.9, fragments=4, exact_every=4)
    for _ in range(80):
        for peer in swarm.peers:
            peer.weights += 1
        swarm.run_round()
    assert swarm.values.max() < 1.1 * swarm.values.min()


def test_every_stripe_mixes_although_member_fails_at_regular_times():
    swarm = LocalSwarm(3, torch.zeros(2**16), compression="2bit", is_shared=False)
    swarm.peers[0].weights += 1
    for round in range(160):
        swarm.run_round(failing=[1] if round % 8 == 7 else [])
    assert (swarm.values[0] - swarm.values[2]).abs().max() < 0.5
