"""The training side of rounds and of the final average, on a fake network."""

from __future__ import annotations

import gc
import threading
import time
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from benchmarks.support.real_peers import VectorState
from ray_gossip.config.loading import load
from ray_gossip.config.schema import parse
from ray_gossip.errors import SwarmError
from ray_gossip.events.causes import Cause, Code
from ray_gossip.swarm.access.identity import ListenOptions, PeerIdentity, PeerSlot, SwarmSettings
from ray_gossip.swarm.codec.round_result import FinalResult, RoundResult
from ray_gossip.swarm.gossip.engine import GossipEngine
from ray_gossip.swarm.link import network_client
from ray_gossip.swarm.link.network_client import CallInterruptedError
from ray_gossip.swarm.protocol.members import MembershipView
from tests.unit.fake_network import FakeNetwork, answered
from tests.unit.members import member


class Rounds(FakeNetwork):
    """Answers each round with the next tuple of members. An empty tuple means that the network process dies."""

    def __init__(self, *seen: tuple[int, ...]) -> None:
        super().__init__()
        self._seen = iter(seen)
        self.requests = []
        self.see((0, 1))

    def see(self, present: tuple[int, ...]) -> None:
        self.view = MembershipView(tuple(member("AB"[index], index, began_as="0.0", data="same") for index in present))

    def call(self, command, **arguments):
        return answered("done")

    def start_round(self, request, wait_for_message):
        super().start_round(request, wait_for_message)
        self.requests.append(request)
        self.run_round(self._process.link.take_request().round)

    def run_round(self, round):
        result = RoundResult.from_interruption(round, "it died")
        if present := next(self._seen):
            self.see(present)
            result = replace(result, outcome="alone")
        self._process.link.reply(round, result, None)


class KilledInItsAllReduce(Rounds):
    """Dies during the first all-reduce. In later rounds it waits for late groupmates."""

    def run_round(self, round):
        if round == 0:
            self.signals.is_in_allreduce = True
            super().run_round(round)


def engine_on(network: Rounds, *overrides: str) -> GossipEngine:
    settings = load(overrides=["gossip.steps=1", *overrides])
    engine = GossipEngine(settings, network)
    engine.attach(VectorState(torch.zeros(4)))
    engine.join(num_initial_peers=2)
    return engine


def test_local_steps_do_not_block_after_network_process_dies_in_allreduce() -> None:
    engine = engine_on(KilledInItsAllReduce(()))
    started = time.monotonic()
    ended = [report.outcome for local_step in range(1, 5) for report in engine.after_step(local_step)]
    assert ended == ["failed"]
    assert time.monotonic() - started < 2.0


def test_data_is_split_again_only_after_membership_is_stable_for_two_rounds() -> None:
    engine = engine_on(Rounds((0,), (0, 1), (), (0,), (0,)), "gossip.delay=0")
    counted = []
    for local_step in range(1, 6):
        engine.after_step(local_step)
        counted.append(engine.peers_with_data_shard)
    assert counted == [(0, 1)] * 4 + [(0,)]


@pytest.mark.parametrize(("is_weighted", "weights"), [(True, [32.0, 8.0, 1.0]), (False, [1.0] * 3)])
def test_weight_is_the_samples_since_the_previous_round(is_weighted, weights):
    network = Rounds(*[(0, 1)] * 3)
    engine = engine_on(network, "gossip.delay=0", f"gossip.weight_by_samples={is_weighted}")
    for local_step, samples in enumerate([32, 40, 40], start=1):
        engine.snapshot.live_state.samples = samples
        engine.after_step(local_step)
    assert [request.weight for request in network.requests] == weights


# The end of training.


class Finishing(Rounds):
    """Answers the commands at the end of training with these values or errors, and records the commands."""

    def __init__(self, *answers):
        self.asked = []
        self._answers = iter(answers)
        super().__init__()

    def call(self, method, **arguments):
        if method.__name__ != "final_average" and not arguments.get("is_done"):
            return super().call(method, **arguments)
        self.asked.append((method.__name__, arguments))
        return answered(next(self._answers))


DIED = CallInterruptedError("it died")


@pytest.mark.thorough
def test_finished_peer_idles_until_run_ends():
    network, over = Finishing(DIED), threading.Event()
    engine = engine_on(network)
    for turn, _ in enumerate(engine.wait_for_driver_peers(7, over)):
        if turn == 2:
            over.set()
    assert network.asked == [("update_record", {"is_done": True})], "the client repeats it for a new process"
    assert network.num_checks == 3, "each check would restart a dead process"


@pytest.mark.parametrize(("peer_index", "has_driver"), [(2, True), (0, False)])
def test_external_and_standalone_peers_do_not_idle_after_finishing(peer_index, has_driver):
    place = PeerSlot(SwarmSettings(run_id="r", num_peers=2, has_driver=has_driver, shared={}), peer_index)
    network = Finishing()
    network.identity = PeerIdentity(peer_id="A", slot=place, multiaddrs=())
    engine = GossipEngine(parse({}), network)
    assert [*engine.wait_for_driver_peers(7, threading.Event())] == []


def final_result(outcome, *causes):
    return FinalResult(outcome=outcome, causes=causes, agreed=True, vanished_peers=(), bytes_sent=0, sketch=())


def test_final_average_begins_again_after_network_process_dies():
    network = Finishing(DIED, DIED, final_result("averaged"))
    engine = engine_on(network)
    network.memory.mean[:] = 3.0
    final = engine.run_final_round(7)
    assert (final.outcome, final.agreed) == ("averaged", True)
    assert engine.snapshot.live_state.values.tolist() == [3.0] * 4


def test_peer_does_not_claim_consensus_if_others_vanish_while_network_process_restarts():
    """The new process cannot know that other peers were present."""
    network = Finishing(DIED, final_result("alone", Cause(Code.NO_OTHERS)))
    engine = engine_on(network)
    network.memory.mean[:] = 3.0
    final = engine.run_final_round(7)
    assert (final.outcome, final.agreed) == ("alone", False)
    assert engine.snapshot.live_state.values.tolist() == [0.0] * 4


class EndlessAllReduce(Rounds):
    """Its first round stays in the all-reduce."""

    def run_round(self, round):
        self.signals.is_in_allreduce = True


@pytest.mark.thorough
@pytest.mark.parametrize("is_leaving", [True, False])
def test_local_steps_wait_for_allreduce_unless_peer_is_leaving(is_leaving):
    network = EndlessAllReduce()
    engine = engine_on(network)
    engine.pacer.timer.allreduces_s.append(60.0 if is_leaving else 0.5)  # the wait is twice as long
    if is_leaving:
        threading.Timer(0.2, lambda: setattr(network, "is_leaving", True)).start()
    started = time.monotonic()
    assert engine.after_step(1) == engine.after_step(2) == []
    took_s = time.monotonic() - started
    assert took_s < 30.0 if is_leaving else took_s >= 1.0
    assert network.num_checks > 2, "a network process that dies during the wait is restarted"


def busy_durations_during(call, signals):
    """Returns what the network process reads while a call runs in the training thread, and just after it."""
    durations = []
    with ThreadPoolExecutor(1) as training_thread:
        running = training_thread.submit(call)
        while not wait([running], timeout=0.01).done:
            durations.append(signals.trainer_busy_duration_s)
    running.result()
    return {*durations, signals.trainer_busy_duration_s}


@pytest.mark.thorough
def test_peer_that_waits_for_its_mean_is_not_busy():
    network = EndlessAllReduce()
    engine = engine_on(network)
    engine.pacer.timer.allreduces_s.append(1.25)  # the wait is twice as long, and a peer is busy after 2 s
    engine.after_step(1)
    assert busy_durations_during(lambda: engine.after_step(2), network.signals) == {0.0}


class SlowState(VectorState):
    read_s = 0.0

    def read_state(self, out):
        time.sleep(self.read_s)
        super().read_state(out)


def test_peer_is_busy_only_after_its_work_on_a_round(monkeypatch):
    monkeypatch.setattr("ray_gossip.swarm.link.shared_memory._BUSY_S", 0.3)
    network, state = Rounds((0, 1)), SlowState(torch.zeros(4))
    engine = engine_on(network)
    engine.attach(state)
    state.read_s = 0.6
    for _ in range(2):
        engine.pacer.timer.record_round_work(state.read_s)
    assert busy_durations_during(lambda: engine.after_step(1), network.signals) == {0.0}
    time.sleep(0.4)
    assert network.signals.trainer_busy_duration_s >= 0.4


# The client of the network process.


def num_files():
    return sum(1 for _ in Path("/proc/self/fd").iterdir())


def test_failed_network_start_leaks_no_file_descriptors(monkeypatch):
    def fail(on_event):
        raise SwarmError("it does not start")

    monkeypatch.setattr(network_client, "NetworkProcess", fail)
    gc.collect()  # closes files of earlier tests
    before = num_files()
    for _ in range(before):  # a leak then outweighs the files that threads of earlier tests may still close
        with pytest.raises(SwarmError):
            network_client.NetworkClient(parse({}), listen=ListenOptions(), initial_peers=[])
    gc.collect()
    assert num_files() <= before
