"""Peers in one process, which run the real arithmetic of both sides of a round without the network."""

from dataclasses import replace
from functools import partial

import torch
from torch import nn

from ray_gossip.config.gossip import GossipConfig
from ray_gossip.mixing.schedule import groups_for_round, padded_grid_size
from ray_gossip.mixing.update_samples import SampleExchange
from ray_gossip.mixing.worth import Worth
from ray_gossip.state.loop_state import LoopState
from ray_gossip.state.tensors.model_state import ModelState
from ray_gossip.state.training_state import StateShape
from ray_gossip.swarm.codec.formats import can_hold
from ray_gossip.swarm.codec.fused import FusedCodec
from ray_gossip.swarm.codec.planning import RoundConditions
from ray_gossip.swarm.codec.quantization import BlockLayout, max_message_bytes
from ray_gossip.swarm.codec.round_memory import count_references
from ray_gossip.swarm.codec.round_result import MissedRound, RoundResult
from ray_gossip.swarm.codec.slices import MessageSlicer
from ray_gossip.swarm.gossip.gain_control import GainControl
from ray_gossip.swarm.protocol.group_formation import Group
from ray_gossip.swarm.protocol.round_decision import decide_round
from ray_gossip.swarm.protocol.round_plan import RecoveryPlan

NUM_STATISTICS = 10
WITHOUT_DOWNLOADS = RecoveryPlan(asks_to_rebuild=True)  # these peers cannot catch up


class LocalPeer:
    """Its model has `weights`, a tensor or a list of them, and the buffer `statistics`."""

    def __init__(self, gossip, weights, *, num_peers, is_shared=False, saved=None):
        model = nn.ParameterList(each.clone() for each in (weights if isinstance(weights, list) else [weights]))
        model.register_buffer("statistics", torch.ones(NUM_STATISTICS))
        self.weights, self.statistics = model[0].data, model.statistics
        self.state = LoopState(model, ModelState(model, extra_tensors=["statistics"]))
        self.state.optimizer_steps.declare(gossip.normalized_optimizers)
        self.gossip = gossip
        self.layout = BlockLayout.from_shape(StateShape.from_model_state(self.state.averaged), gossip.fragments)
        self.message, self.answer = torch.zeros(2, max_message_bytes(self.layout.size, len(model)), dtype=torch.uint8)
        self.codec = FusedCodec(gossip, self.layout)
        self.gain_control = GainControl(gossip, self.layout)
        self.samples = SampleExchange(
            num_tensors=len(model), num_parameters=self.layout.num_parameters, is_robust=gossip.robust != "none"
        )
        if saved is not None:
            self.codec.load_averaging_state(saved)
        self.codec.start(self.read(), num_axes=count_references(gossip, num_peers), is_shared=is_shared)
        self.restart_network_process()

    @property
    def references(self):
        return self.codec.planner.references

    def read(self):
        values = torch.empty(self.layout.size)
        self.state.read_state(values)
        return values

    def restart_network_process(self):
        self.slicer = None  # until it knows its name


class LocalSwarm:
    """Peers that start from `weights`. An all-reduce of 32 bits takes `uncompressed_steps`.

    Args:
        is_shared: they know that they start alike. Otherwise they build their references, as in a resumed run.
    """

    def __init__(self, num_peers, weights, *, uncompressed_steps=0.0, is_shared=True, waiting_bits=0, **gossip):
        self.gossip = GossipConfig(**gossip)
        self.waiting_bits = waiting_bits
        self.uncompressed_steps = uncompressed_steps
        self.peers = [
            LocalPeer(self.gossip, weights, num_peers=num_peers, is_shared=is_shared) for _ in range(num_peers)
        ]
        self.round = 0

    @property
    def values(self):
        """The parameters as rounds see them, float64 [peers, size]."""
        return torch.stack([peer.read()[:-NUM_STATISTICS] for peer in self.peers]).double()

    def groups(self, round):
        gossip, num_peers = self.gossip, len(self.peers)
        is_padded = gossip.is_quantized and gossip.schedule == "grid"
        groups = groups_for_round(
            "all" if gossip.is_exact_round(round) else gossip.schedule,
            round=round // gossip.fragments,
            num_members=padded_grid_size(num_peers, gossip.group_size) if is_padded else num_peers,
            group_size=gossip.group_size,
        )
        return [[index for index in group if index < num_peers] for group in groups]

    def run_round(self, *, absent=(), failing=(), listening=(), behind=(), weights=None, meanwhile=lambda: None):
        """Returns the result of each group.

        Args:
            failing: these peers send everything, but do not get the whole mean.
            listening, behind: these peers listen, or have an outdated model.
            meanwhile: is called before the peers apply the results.
        """
        groups = [[each for each in group if each not in absent] for group in self.groups(self.round)]
        groups = [group for group in groups if len(group) > 1 and {*group} - {*listening}]
        results = [self._average(group, failing, listening, behind, weights) for group in groups]
        for peer in self.peers:
            peer.state.optimizer_steps.end_local_step()
            peer.gain_control.begin_local_step(peer.state, num_peers=len(self.peers), next_round=self.round + 1)
        meanwhile()
        for group, result in zip(groups, results, strict=True):
            for index, peer in ((index, self.peers[index]) for index in group):
                own = replace(result, outcome="failed") if index in failing and not result.causes else result
                own = replace(own, is_behind=index in behind, comparisons=peer.comparisons)
                peer.gain_control.record_round(own)
                if index in listening:
                    missed = MissedRound(self.round % own.num_axes, peer.codec.planner.plan.reference_id, own, 0)
                    peer.codec.apply_missed_round(missed, peer.answer)
                else:
                    peer.codec.end_round(own, peer.state, peer.answer if own.outcome == "averaged" else None)
        self.round += 1
        return results

    def _average(self, indices, failing, listening, behind, weights):
        peers, plans = {str(index): self.peers[index] for index in indices}, {}
        for name, peer in peers.items():
            steps = peer.state.optimizer_steps
            plans[name] = peer.codec.planner.choose(
                self.round,
                RoundConditions(
                    within_s=1.0,
                    waiting_bits=self.waiting_bits,
                    has_second_moments=steps.has_second_moments(peer.state.parameters),
                ),
            )._replace(
                role="listener" if int(name) in listening else "sender",
                worth=Worth(age=int(int(name) not in behind), max_lag=0),
                recovery=WITHOUT_DOWNLOADS,
            )
            peer.codec.encode(peer.state, peer.message)
            peer.slicer = peer.slicer or MessageSlicer(self.gossip, peer.layout, name, peer.answer)
            peer.slicer._own = name  # its index changes if a test removes a peer
        self._compare_updates([*peers.values()])
        group = Group(f"{self.round} {indices}".encode(), tuple(peers), plans)
        num_axes = count_references(self.gossip, len(self.peers))
        decision = decide_round(group, can_hold=partial(can_hold, self.peers[0].layout))
        agreed, misfit = decision.plan, decision.obstacle
        if not misfit:
            slices = {name: peer.slicer.split(peer.message, decision, round=self.round) for name, peer in peers.items()}
            all_reduce(slices, {name: weights[int(name)] if weights else 1.0 for name in peers})
            for name, peer in peers.items():
                assert slices[name].is_finite
                if int(name) not in failing:
                    peer.slicer.finish(agreed.format, num_axes=num_axes)
        return RoundResult(
            round=self.round,
            outcome="alone" if misfit else "averaged",
            causes=misfit or (),
            allreduce_s=self.uncompressed_steps * agreed.format.bits_per_parameter / 32,
            plan=agreed,
            fragment_share=agreed.format.share,
            num_axes=num_axes,
        )

    def _compare_updates(self, peers):
        for peer in peers:
            peer.samples.unsent = peer.gain_control.take_sample(peer.state, self.round) or peer.samples.unsent
        sent = {peer: peer.samples.take_for_round(self.round, group_size=len(peers)) for peer in peers}
        for peer in peers:
            comparison = peer.samples.compare(sent[peer], [sent[each] for each in peers if each is not peer])
            peer.comparisons = (comparison,) if comparison else ()


def all_reduce(slices, weights):
    for owner, own in slices.items():
        others = {name: each for name, each in slices.items() if name != owner}
        for index in range(len(own.chunks[owner])):
            parts = {name: each.part(owner, index) for name, each in others.items() if name in own.part_bits}
            parts = {name: own.split_part(name, index, part) for name, part in parts.items()}
            mean = own.average(index, parts, weights)
            for each in others.values():
                each.store_mean(owner, index, each.split_mean(owner, index, mean))
