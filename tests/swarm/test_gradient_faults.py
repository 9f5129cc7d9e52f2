"""Real peers average gradients while one of them is killed, frozen, cut off, replaced or added.

Rounds take most of the time of a step, so a drawn moment usually lies within one.
"""

import contextlib
import ctypes
import hashlib
import itertools
import json
import os
import random
import socket
import time

import psutil
import pytest
import torch
from torch import nn

import ray_gossip
from benchmarks.support.real_peers import START_S, RemotePeer, peer_processes
from ray_gossip.swarm.protocol.membership import DEAD_S
from tests.pages import ROOT

NUM_SAMPLES, BATCH_SIZE, DEADLINE_S = 10**7, 4, 120.0
PIDFD_GETFD = 438  # the number of this system call


def train(_, folder, name, options):
    """Trains with a plain scheduler, a GradScaler and two optimizers, of which `join` is told nothing."""
    torch.set_num_threads(1)
    if place := options.pop("place", None):
        place.enter()
        options["host_maddrs"] = [f"/ip4/{place.ip_address}/tcp/0"]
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


def start(swarm, seed, *, places=(None,) * 3):
    swarm.width = [100, 4000][seed % 2]  # a large message travels in chunks, through other threads
    for place in places:
        swarm.add(place=place)
    return random.Random(seed)


@pytest.mark.search(0, pytest.param(1, marks=pytest.mark.slow))
def test_killed_peers_are_replaced_and_no_sample_is_skipped(swarm, seed):
    draw = start(swarm, seed)
    for _ in range(3 if seed else 1):
        victim = swarm.peers.pop(draw.choice([*swarm.peers]))
        time.sleep(draw.uniform(0, 0.2))
        killed_at = time.monotonic()
        victim.process.kill()
        swarm.wait_for_steps()
        for name in swarm.peers:
            times = [killed_at, *(each["at"] for each in swarm.steps_of(name) if each["at"] > killed_at)]
            pause_s = max(later - earlier for earlier, later in itertools.pairwise(times))
            print(f"pause: {pause_s:.2f} s")
            assert pause_s < DEAD_S / 2  # nobody has waited for a timeout
        swarm.add()
    stopped_at = swarm.finish()

    steps = [each for name in swarm.names for each in swarm.steps_of(name)]
    last = max(each["samples"][0] for each in steps if each["at"] < stopped_at - 0.1)
    unlogged = {*range(last)} - {sample for each in steps for sample in each["samples"]}
    assert len(unlogged) <= BATCH_SIZE * (len(swarm.names) - 3)  # a victim may die between its round and its line


@pytest.mark.slow
@pytest.mark.search
def test_frozen_peer_is_awaited_at_first_and_later_takes_the_model(swarm, seed):
    draw = start(swarm, seed)
    victim = draw.choice([*swarm.peers])
    others = [name for name in swarm.peers if name != victim]
    for is_long in (False, True):
        processes = peer_processes(swarm.peers[victim].process.pid)
        time.sleep(draw.uniform(0, 0.2))
        frozen_at = time.monotonic()
        for process in processes:
            process.suspend()
        try:
            swarm.wait_for_steps(others) if is_long else time.sleep(draw.uniform(2, 7))
        finally:
            for process in processes:
                process.resume()
        swarm.wait_for_steps()
        for name in [victim] if is_long else swarm.peers:
            assert all(len(each["group"]) == 3 for each in swarm.steps_of(name) if each["at"] > frozen_at)
    swarm.finish()


@pytest.mark.slow
@pytest.mark.search
def test_peer_survives_the_death_of_its_network_process(swarm, seed):
    draw = start(swarm, seed)
    trainer = draw.choice([*swarm.peers.values()]).process.pid
    for process in peer_processes(trainer):
        if process.pid != trainer:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
    swarm.finish()


@pytest.fixture
def links(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "benchmarks")
    from support.links import Link, Links, why_not

    if reason := why_not(Link()):
        pytest.skip(reason)
    with Links(3) as links:
        yield links


@pytest.mark.slow
@pytest.mark.search
def test_healed_partition_ends_with_one_model(links, swarm, seed):
    start(swarm, seed, places=links.places)
    links.set(links.places[2], "down")
    swarm.wait_for_steps(swarm.names[:2])
    swarm.wait_for_steps(swarm.names[2:])
    links.set(links.places[2], "up")
    swarm.wait_for_steps()

    healed_at = time.monotonic()
    swarm.wait_for_steps()
    later = [{each["digest"] for each in swarm.steps_of(name) if each["at"] > healed_at} for name in swarm.names]
    assert len(set.intersection(*later)) >= 8
    swarm.stop()


@pytest.mark.slow
@pytest.mark.search
def test_broken_connections_split_rounds_but_cost_no_step(swarm, seed):
    if os.geteuid():
        pytest.skip("only root may take the socket of another process")
    draw = start(swarm, seed)
    since, num_broken = time.monotonic(), 0
    for _ in range(30):
        time.sleep(draw.uniform(0.3, 0.6))
        num_broken += break_direct_connection(draw.choice([*swarm.peers.values()]), draw)
    assert num_broken > 10
    stopped_at = swarm.finish()
    for name in swarm.names:
        assert all(len(each["group"]) == 3 for each in swarm.steps_of(name) if since < each["at"] < stopped_at)


def break_direct_connection(peer, draw):
    """Shuts down one of the sockets on which the network process of a peer sends its rounds, if it has any now."""
    processes = [each for each in peer_processes(peer.process.pid) if each.name().startswith("sidecar")]
    network = min(processes, key=lambda each: each.create_time())
    if connections := [each for each in network.net_connections("tcp") if each.status == "ESTABLISHED"]:
        process = os.pidfd_open(network.pid)
        file = ctypes.CDLL(None).syscall(PIDFD_GETFD, process, draw.choice(connections).fd, 0)
        os.close(process)
        if file >= 0:
            with contextlib.suppress(OSError), socket.socket(fileno=file) as connection:
                connection.shutdown(socket.SHUT_RDWR)
                return True
    return False
