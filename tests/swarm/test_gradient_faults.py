"""Real peers average gradients while one of them is killed, replaced or added.

Rounds take most of the time of a step, so a drawn moment usually lies within one.
"""

import contextlib
import hashlib
import itertools
import json
import random
import time

import psutil
import pytest
import torch
from torch import nn

import ray_gossip
from benchmarks.support.real_peers import START_S, RemotePeer, peer_processes

NUM_SAMPLES, BATCH_SIZE, DEADLINE_S = 10**7, 4, 120.0


def train(_, folder, name, options):
    """Trains with a plain scheduler, a GradScaler and two optimizers, of which `join` is told nothing."""
    torch.set_num_threads(1)
    model = nn.Sequential(nn.Linear(8, 300), nn.Tanh(), nn.Linear(300, options.pop("width")))
    optimizers = [torch.optim.AdamW(model[0].parameters()), torch.optim.SGD(model[2].parameters(), 0.1, 0.9)]
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizers[0], 77)
    scaler = torch.amp.GradScaler("cpu", init_scale=1, growth_factor=1.01, growth_interval=7)

    with ray_gossip.join(model, **options) as peer, (folder / name).open("w", buffering=1) as log:
        for batch in peer.loader(range(NUM_SAMPLES), BATCH_SIZE, shuffle=False).steps(10**5):
            model.zero_grad()
            inputs = (batch[:, None] * torch.arange(8)).sin()
            scaler.scale((model(inputs) - inputs[:, 1:2]).square().mean()).backward()
            for optimizer in optimizers:
                scaler.step(optimizer)
            scaler.update()
            scheduler.step()
            (report,) = peer.step()
            step = {"step": peer.local_step, "group": report.group, "samples": batch.tolist(), "at": time.monotonic()}
            print(json.dumps(step | {"digest": digest_of(model), "address": peer.multiaddrs[0]}), file=log)
            if (folder / "stop").exists():
                break
    return digest_of(model)


def digest_of(model):
    return hashlib.sha256(nn.utils.parameters_to_vector(model.parameters()).detach().numpy()).hexdigest()


class Swarm:
    def __init__(self, folder, stack):
        self.folder, self._stack = folder, stack
        self.peers, self.names = {}, []
        self.width, self.gossip = 100, {"average": "gradients"}

    def add(self, **options):
        peer = RemotePeer(int)
        self._stack.callback(peer.close)
        peer.receive(START_S)
        addresses = [steps[0]["address"] for steps in map(self.steps_of, self.peers) if steps]
        self.names.append(name := f"peer{len(self.names)}")
        (self.folder / name).touch()
        options |= {"initial_peers": addresses, "config": {"gossip": self.gossip}, "width": self.width}
        peer.send(train, self.folder, name, options)
        self.peers[name] = peer
        self.wait_for_steps()

    def steps_of(self, name):
        return [*map(json.loads, (self.folder / name).read_text().split("\n")[:-1])]

    def wait_for_steps(self, names=None):
        """Waits until these peers have taken some further steps in a group of their own."""
        names, since = names or [*self.peers], time.monotonic()
        for name in names:
            while sum(each["at"] > since and len(each["group"]) == len(names) for each in self.steps_of(name)) < 10:
                assert time.monotonic() < since + DEADLINE_S, self.peers[name].receive(0)
                time.sleep(0.3)

    def stop(self):
        (self.folder / "stop").touch()
        assert len({peer.receive(DEADLINE_S) for peer in self.peers.values()}) == 1

    def finish(self):
        """Checks that the peers have had the same model after each step. Returns when it has stopped them."""
        self.wait_for_steps()
        stopped_at = time.monotonic()
        self.stop()

        digests = {}
        for name in self.peers:
            steps = self.steps_of(name)
            assert all(one["step"] < other["step"] for one, other in itertools.pairwise(steps))
            assert all(digests.setdefault(each["step"], each["digest"]) == each["digest"] for each in steps)
        assert sorted(digests) == [*range(min(digests), max(digests) + 1)]
        return stopped_at


@pytest.fixture
def swarm(tmp_path):
    with contextlib.ExitStack() as stack:
        yield Swarm(tmp_path, stack)


def start(swarm, seed):
    swarm.width = [100, 4000][seed % 2]  # a large message travels in chunks, through other threads
    for _ in range(3):
        swarm.add()
    return random.Random(seed)


@pytest.mark.search(0)
def test_killed_peers_are_replaced_and_no_sample_is_skipped(swarm, seed):
    draw = start(swarm, seed)
    for _ in range(3 if seed else 1):
        victim = swarm.peers.pop(draw.choice([*swarm.peers]))
        time.sleep(draw.uniform(0, 0.2))
        victim.process.kill()
        swarm.wait_for_steps()
        swarm.add()
    stopped_at = swarm.finish()

    steps = [each for name in swarm.names for each in swarm.steps_of(name)]
    last = max(each["samples"][0] for each in steps if each["at"] < stopped_at - 0.1)
    unlogged = {*range(last)} - {sample for each in steps for sample in each["samples"]}
    assert len(unlogged) <= BATCH_SIZE * (len(swarm.names) - 3)  # a victim may die between its round and its line


@pytest.mark.slow
@pytest.mark.search(1)
def test_peer_survives_the_death_of_its_network_process(swarm, seed):
    draw = start(swarm, seed)
    trainer = draw.choice([*swarm.peers.values()]).process.pid
    for process in peer_processes(trainer):
        if process.pid != trainer:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
    swarm.finish()
