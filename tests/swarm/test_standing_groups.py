"""A seeded search on real peers: a member of a standing group fails before any of its messages of a round."""

import hashlib
import itertools
import random
import time
from collections import defaultdict

import pytest
import torch

from benchmarks.support.real_peers import GossipPeer, start_swarm
from ray_gossip.swarm.link.commands import Commands
from ray_gossip.swarm.network.channel import Channel, MessageKind
from tests.swarm.changed import die, patch_network_processes
from tests.swarm.swarms import at_one_round, blocking, gossip, wait_until

NUM_PEERS, UPDATE = 3, 0.01
SOON_S = 8.0  # nobody waits for a deadline
FAULTS = {"dies": lambda channel: die(), "hangs": lambda channel: time.sleep(0.4), "is cut off": Channel.abort}


class UnreliablePeer(GossipPeer):
    def __init__(self, *arguments):
        self.fault = torch.zeros(2, dtype=torch.int64).share_memory_()  # its index, and the messages until it strikes
        patch_network_processes(lambda: fail_on_countdown(self.fault.numpy()))
        super().__init__(*arguments)

    def fail_before_message(self, fault, number):
        self.fault[:] = torch.tensor([[*FAULTS].index(fault), number])

    def change_plan(self, fields):
        """Changes the next plan, as another budget would."""
        planner = self.engine.codec.planner

        def choose(*arguments):
            del planner.choose
            plan = planner.choose(*arguments)
            planner.plan = plan._replace(format=plan.format._replace(**fields))
            return planner.plan

        planner.choose = choose

    def take_step(self):
        network = self.network
        network.wait_for_restart(60.0)
        if network.has_listened:  # a peer that still catches up would train on without a round
            wait_until(lambda: network.wait(network.call(Commands.has_caught_up)))
            assert network.stop_listening(60.0)

        noise = torch.Generator().manual_seed(1000 * self.step + self.engine.peer_index)
        self.state.values += UPDATE * torch.randn(len(self.state.values), generator=noise)
        return self.get_values()

    def references(self):
        found = self.engine.codec.planner.references.values()
        return [(each.id, hashlib.sha256(each.values.numpy()).digest()) for each in found]


def fail_on_countdown(fault):
    send = Channel.send

    def send_or_fail(channel, kind, payload=b""):
        if kind not in (MessageKind.HELLO, MessageKind.PACKET, MessageKind.VOID):
            fault[1] -= 1
            if fault[1] == 0:
                [*FAULTS.values()][fault[0]](channel)
        return send(channel, kind, payload)

    Channel.send = send_or_fail


def run_checked_round(peers, references):
    """Asserts the invariants of rounds. Returns the reports if all have averaged together."""
    before = torch.stack(peers.call_all(UnreliablePeer.take_step))
    ended = at_one_round(peers).call_all(gossip)
    assert max(each.seconds for each in ended) < SOON_S, str([(each.seconds, each.report.cause) for each in ended])
    averaged = {each.report.peer_index: each.report for each in ended if each.report.outcome == "averaged"}
    assert all(each.unchanged for each in ended if each.report.outcome != "averaged")
    for reference_id, digest in itertools.chain(*peers.call_all(UnreliablePeer.references)):
        references[reference_id].add(digest)
        assert len(references[reference_id]) == 1
    shift = (torch.stack(peers.call_all(GossipPeer.get_values)) - before).mean(dim=0).std()
    is_split = any(member not in averaged for each in averaged.values() for member in each.group)
    assert shift < 0.5 * UPDATE + (before.std(dim=0, correction=0).square().mean().sqrt() / 2 if is_split else 0)
    return [*averaged.values()] if [len(each.group) for each in averaged.values()] == [NUM_PEERS] * NUM_PEERS else []


@pytest.mark.parametrize(
    ("size", "num_messages", "faults"),
    [
        (20_000, 4, ["is cut off"]),
        pytest.param(1_600_000, 6, [*FAULTS], marks=pytest.mark.slow),
    ],
)
def test_invariants_hold_whenever_a_member_fails_or_changes_its_plan(size, num_messages, faults):
    rng, references = random.Random(0), defaultdict(set)
    cases = [*itertools.product(faults, range(1, num_messages + 1))]
    cases += [("plan", {"bits": 8}), ("plan", {"first_stripe": 3, "num_stripes": 2, "share": 0.5})]
    rng.shuffle(cases)
    config = blocking(NUM_PEERS, "gossip.compression=4bit", "gossip.matchmaking_s=30")
    with start_swarm(config, size, build=UnreliablePeer) as peers:
        assert run_checked_round(peers, references)
        for fault, detail in cases:
            if fault == "plan":
                rng.choice(peers).call(UnreliablePeer.change_plan, detail)
            else:
                rng.choice(peers).call(UnreliablePeer.fail_before_message, fault, detail)
            assert run_checked_round(peers, references) or fault in ("dies", "is cut off"), (fault, detail)
            later = (run_checked_round(peers, references) for _ in range(20))  # a new reference takes eight
            assert any(reports and reports[0].bits == 4 for reports in later), (fault, detail)
