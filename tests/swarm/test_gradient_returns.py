"""Peers that join or stall in scripts whose other waits could deadlock with a round of gradients."""

import os
import time

import pytest
import torch
from torch import distributed, nn

import ray_gossip
from benchmarks.support.real_peers import START_S, RemotePeer, RemotePeerGroup, peer_processes
from ray_gossip.swarm.protocol.membership import DEAD_S
from tests.swarm.swarms import stopped, wait_until
from tests.swarm.test_gradient_faults import DEADLINE_S, digest_of

pytestmark = pytest.mark.slow

CONFIG = {"gossip": {"average": "gradients"}}


@pytest.fixture
def processes():
    with RemotePeerGroup([RemotePeer(int), RemotePeer(int)]) as started:
        for each in started:
            each.receive(START_S)
        yield started


def train_gan(_, folder, addresses):
    """The critic has two rounds in each iteration, and its step lies between them."""
    models = generator, critic = nn.Linear(4, 4), nn.Linear(4, 1)
    optimizers = [torch.optim.Adam(each.parameters()) for each in models]
    peers = [
        ray_gossip.join(model, optimizer=optimizer, initial_peers=addresses[number : number + 1], config=CONFIG)
        for number, (model, optimizer) in enumerate(zip(models, optimizers, strict=True))
    ]

    while peers[0].rounds["averaged"] < 30:
        time.sleep(0.02)
        fake = generator(torch.randn(8, 4))
        for optimizer, inputs in zip(reversed(optimizers), (fake.detach(), fake), strict=True):
            optimizer.zero_grad()
            critic(inputs).square().mean().backward()
            optimizer.step()
        if peers[0].local_step == 10 and not addresses:
            (folder / "addresses").write_text(" ".join(each.multiaddrs[0] for each in peers))

    digests = [*map(digest_of, models)]
    for peer in peers:
        peer.leave()
    return digests


def test_peer_joins_both_swarms_of_a_gan(processes, tmp_path):
    (file := tmp_path / "addresses").touch()
    processes[0].send(train_gan, tmp_path, [])
    wait_until(file.read_text)
    processes[1].send(train_gan, tmp_path, file.read_text().split())
    assert processes[0].receive(DEADLINE_S) == processes[1].receive(DEADLINE_S)


def train_with_barriers(_, folder, rank):
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    distributed.init_process_group("gloo", (folder / "store").as_uri(), world_size=2, rank=rank)
    model = ray_gossip.GossipDataParallel(nn.Linear(4, 1), average="gradients")
    optimizer = torch.optim.Adam(model.parameters())
    for _ in range(3):
        for _ in range(20):
            time.sleep(0.1)
            optimizer.zero_grad()
            model(torch.randn(8, 4) + rank).square().mean().backward()
            optimizer.step()
        distributed.barrier()
        (folder / "begun").touch()

    result = digest_of(model), dict(model.peer.rounds)
    distributed.destroy_process_group()
    return result


def test_stalled_rank_is_awaited_as_under_ddp(processes, tmp_path):
    for rank, process in enumerate(processes):
        process.send(train_with_barriers, tmp_path, rank)
    wait_until((tmp_path / "begun").exists)
    with stopped([each.pid for each in peer_processes(processes[0].process.pid)]):
        time.sleep(5 * DEAD_S)  # by then, libp2p has closed its connection

    first, second = (each.receive(DEADLINE_S) for each in processes)
    assert first == second
    assert first[1] == {"averaged": 60}
