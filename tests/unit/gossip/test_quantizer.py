"""Quantized rounds between peers in one process: the real arithmetic of both sides, without the network."""

import random
from dataclasses import replace

import pytest
import torch

from benchmarks.support.real_peers import VectorState
from ray_gossip.config import GossipConfig
from ray_gossip.events.causes import Cause, Code
from ray_gossip.gossip.quantization import BlockLayout
from ray_gossip.gossip.quantizer import Quantizer
from ray_gossip.gossip.round_result import RoundResult
from ray_gossip.gossip.shared_memory import SharedBuffers
from ray_gossip.hive.quantized_mean import QuantizedAverager, agree_on_encoding
from ray_gossip.mixing.schedule import groups_for_round, num_lasting_groups
from ray_gossip.protocol.group_formation import Group

NUM_PARAMETERS, SIZE = 20_001, 20_011  # four stripes, and ten statistics
UPDATE = 1e-3  # the size of a local step for each value


class Peer:
    def __init__(self, gossip, values):
        self.layout = BlockLayout(SIZE, NUM_PARAMETERS)
        self.state = VectorState(values.clone())
        self.quantizer = Quantizer(gossip, self.layout, torch.device("cpu"))
        self.memory = SharedBuffers(SIZE, averaging_state_size=0)
        self.restart_network_process()

    def restart_network_process(self):
        self.means = QuantizedAverager(self.layout, self.memory)


class Swarm:
    """Peers whose local steps are random. An all-reduce of 32 bits takes `uncompressed_steps`."""

    def __init__(self, num_peers, *, uncompressed_steps=0.0, **gossip):
        self.gossip = GossipConfig(**gossip)
        self.uncompressed_steps = uncompressed_steps
        self.noise = torch.Generator().manual_seed(0)
        start = torch.randn(SIZE, generator=self.noise)
        self.peers = [Peer(self.gossip, start) for _ in range(num_peers)]
        self.expected_mean = start.double()
        self.round = 0

    @property
    def values(self):
        return torch.stack([peer.state.values for peer in self.peers]).double()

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
            update = UPDATE * torch.randn(SIZE, generator=self.noise)
            peer.state.values += update
            self.expected_mean += update / len(self.peers)

    def train(self, num_rounds):
        results = []
        for _ in range(num_rounds):
            self.step()
            results += self.run_round()
        return results

    def groups(self, round):
        gossip = self.gossip
        return groups_for_round(
            gossip.schedule, round=round // gossip.fragments, num_members=len(self.peers), group_size=gossip.group_size
        )

    def run_round(self, *, absent=(), failing=(), weights=None):
        """Returns the result of each group. The `failing` peers send everything, but do not get the whole mean."""
        groups = [[each for each in group if each not in absent] for group in self.groups(self.round)]
        results = [self._run_group(group, failing, weights) for group in groups if len(group) > 1]
        self.round += 1
        return results

    def _run_group(self, indices, failing, weights):
        peers, encodings = {str(index): self.peers[index] for index in indices}, {}
        weights = {name: weights[int(name)] if weights else 1.0 for name in peers}
        for name, peer in peers.items():
            encodings[name] = peer.quantizer.choose_encoding(self.round, within_s=1.0)
            peer.quantizer.encode(peer.state, peer.memory.message)
        group = Group(f"{self.round} {indices}".encode(), tuple(peers), encodings=encodings)
        agreed, fits = agree_on_encoding(group, self.peers[0].layout)
        share = agreed.num_stripes / self.peers[0].layout.num_stripes
        num_axes = num_lasting_groups(self.gossip.schedule, len(self.peers), self.gossip.group_size)
        result = RoundResult(
            round=self.round,
            outcome="averaged" if fits else "alone",
            causes=() if fits else (Cause(Code.NEW_REFERENCE),),
            allreduce_s=self.uncompressed_steps * agreed.bits * share / 32,
            encoding=agreed,
            fragment_share=share,
            num_axes=num_axes,
        )
        means = {name: peer.means.begin(group, name, agreed) for name, peer in peers.items()} if fits else {}
        all_reduce(means, weights)
        for name, peer in peers.items():
            if not fits or int(name) in failing:
                peer.quantizer.end_round(replace(result, outcome="failed") if fits else result, peer.state, None)
            else:
                peer.means.keep_residual(means[name], num_axes=num_axes)
                peer.quantizer.end_round(result, peer.state, peer.memory.answer)
        self.means = means
        return result

    def assert_references_are_equal_within_groups(self):
        num_axes = num_lasting_groups(self.gossip.schedule, len(self.peers), self.gossip.group_size)
        for axis in range(num_axes):
            for group in self.groups(axis * self.gossip.fragments):
                first, *others = (self.peers[index].quantizer.references[axis] for index in group)
                assert all(each.id == first.id and torch.equal(each.values, first.values) for each in others)


def all_reduce(means, weights):
    for owner, mean in means.items():
        others = {name: each.blocks[owner] for name, each in means.items() if name != owner}
        for position, block in enumerate(mean.blocks[owner]):
            for name, blocks in others.items():
                block.add_part(name, blocks[position].encode_part().tobytes(), weights)
            block.finish_mean(weights)
            for name, blocks in others.items():
                blocks[position].store_mean(block.encode_mean(name).tobytes())
        statistics = sum(weights[name] * each.message.others for name, each in means.items()) / sum(weights.values())
        mean.answer.others.copy_(statistics - mean.message.others)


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
    assert {result.outcome for result in results} == {"averaged"}
    assert (results[0].encoding.bits, results[-1].encoding.bits) == (16, swarm.gossip.bits)
    assert results[-1].fragment_share == 1 / swarm.gossip.fragments
    assert swarm.spread < spread  # without rounds it would be above 5
    assert swarm.error_of_mean < 0.65  # the residuals keep it from growing
    swarm.assert_references_are_equal_within_groups()


def test_peers_agree_exactly_when_training_stops():
    swarm = Swarm(4, compression="2bit")
    swarm.train(20)
    for _ in range(15):
        swarm.run_round()
    assert swarm.spread < 0.01
    assert swarm.error_of_mean < 0.05  # the first round, of 16 bits, keeps no residual


@pytest.mark.parametrize("kept_of_64", [1, 6, 32])
def test_rounds_stay_stable_if_the_loop_resets_most_values(kept_of_64):
    """As pruning does, and as the padding of the last block is."""
    swarm = Swarm(4, compression="2bit")
    for _ in range(50):
        swarm.step()
        for peer in swarm.peers:
            peer.state.values *= torch.arange(SIZE) % 64 < kept_of_64
        before = swarm.values
        swarm.run_round()
    assert (swarm.values - before).abs().max() < 8 * UPDATE


def test_mean_is_weighted():
    swarm = Swarm(3, compression="8bit")
    swarm.train(2)
    swarm.step()
    expected = (torch.tensor([1.0, 2.0, 5.0]).double() / 8) @ swarm.values
    swarm.run_round(weights=[1.0, 2.0, 5.0])
    assert (swarm.values - expected).abs().max() < 0.05 * UPDATE


def test_reported_sketch_and_norm_match_the_applied_update():
    swarm = Swarm(2, compression="2bit", fragments=2)
    swarm.train(4)
    swarm.step()
    peer, before = swarm.peers[0], swarm.values[0]
    (result,) = swarm.run_round()
    norm, change = swarm.means["0"].measure_change()
    _, sketch_before = peer.means.decode_norm_and_sketch(result.encoding)
    peer.quantizer.encode(peer.state, peer.memory.message)
    _, sketch_after = peer.means.decode_norm_and_sketch(result.encoding)
    assert norm == pytest.approx(float((swarm.values[0] - before)[:NUM_PARAMETERS].norm()), rel=0.01)
    assert abs(sketch_after - sketch_before - change).max() < 0.3 * abs(change).max()


@pytest.mark.parametrize(
    ("uncompressed_steps", "schedule", "bits", "share"),
    [
        (0.1, "grid", 32, 1.0),
        (3, "grid", 8, 1.0),
        (28, "grid", 2, 0.5),
        (0.1, "random", 32, 1.0),
        (3.5, "random", 16, 0.5),
    ],
)
def test_auto_compression_matches_bandwidth_without_losing_rounds(uncompressed_steps, schedule, bits, share):
    swarm = Swarm(4, uncompressed_steps=uncompressed_steps, schedule=schedule, group_size=2)
    results = swarm.train(40)
    assert {result.outcome for result in results} == {"averaged"}
    assert (results[-1].encoding.bits, results[-1].fragment_share) == (bits, share)
    assert bool(swarm.peers[0].quantizer.references) == (bits < 16), "they take device memory"
    assert swarm.error_of_mean < 0.6


def test_auto_compression_does_not_quantize_tiny_model():
    quantizer = Quantizer(GossipConfig(), BlockLayout(1000, 1000), torch.device("cpu"))
    assert quantizer.choose_encoding(0, within_s=1e-6).bits == 32


def test_auto_compression_adapts_to_changing_bandwidth():
    swarm, chosen = Swarm(4), []
    for swarm.uncompressed_steps in (0.1, 12, 0.1, 6):
        results = swarm.train(15)
        assert {result.outcome for result in results} == {"averaged"}
        chosen.append(results[-1].encoding.bits)
    assert chosen == [32, 2, 32, 4]


@pytest.mark.parametrize("fault", ["absent", "failing"])
def test_group_loses_one_more_round_after_member_misses_round(fault):
    swarm = Swarm(4, compression="2bit")
    swarm.train(5)
    swarm.run_round(**{fault: [2]})
    results = swarm.train(3)
    assert [result.outcome for result in results] == ["alone", "averaged", "averaged"]
    assert [result.encoding.bits for result in results[1:]] == [16, 2]
    swarm.assert_references_are_equal_within_groups()


def test_death_of_a_member_costs_no_round():
    swarm = Swarm(4, compression="2bit")
    swarm.train(5)
    del swarm.peers[1]
    assert {(result.outcome, result.encoding.bits) for result in swarm.train(3)} == {("averaged", 2)}


@pytest.mark.slow
@pytest.mark.parametrize(("num_peers", "group_size"), [(4, 4), (4, 2)])
def test_references_are_equal_after_a_thousand_rounds_with_faults(num_peers, group_size):
    swarm, faults = Swarm(num_peers, uncompressed_steps=20, group_size=group_size), random.Random(0)
    outcomes = []
    for _ in range(1000):
        swarm.step()
        fault, victim = faults.randrange(100), faults.randrange(num_peers)
        if fault == 0:  # it is replaced, or resumes
            swarm.peers[victim] = Peer(swarm.gossip, swarm.peers[victim].state.values)
        elif fault == 1:
            swarm.peers[victim].restart_network_process()
        results = swarm.run_round(absent=[victim] * (fault == 2), failing=[victim] * (fault == 3))
        outcomes += [result.outcome for result in results]
        assert swarm.spread < 2.5
    swarm.train(6)
    swarm.assert_references_are_equal_within_groups()
    assert 0.95 < outcomes.count("averaged") / len(outcomes) < 1.0
    assert swarm.error_of_mean < 2.5, "the mean has moved by 16 local steps"
