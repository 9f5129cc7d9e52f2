"""`emulate` and `Progress.compute_s` on real peers. `benchmarks/emulation.py` checks how exact the link is."""

import contextlib
import socket
import time

import pytest
import torch
from torch import distributed, nn

import ray_gossip
from benchmarks.support.real_peers import start_swarm
from ray_gossip.config.loading import load
from ray_gossip.errors import UserError
from ray_gossip.events.records import Notice, Progress
from tests import simulated_device
from tests.swarm.swarms import blocking, distance_from_mean, fill, finish
from tests.swarm.test_connections import PATIENT, TOLERANCE, average, free_ports
from tests.swarm.torch_jobs import run_job
from tests.swarm.workers import only, run, start_workers

SIZE, MBIT_PER_S = 250_000, 16
MODEL_S = 32 * SIZE / (MBIT_PER_S * 1e6)  # to send all parameters once
ONE_SLOW_LINK = f"emulate.mbit_per_s=[10000,{MBIT_PER_S}]"
STEP_S = 0.05


@contextlib.contextmanager
def taking_at_least(seconds):
    began = time.monotonic()
    yield
    assert time.monotonic() - began >= seconds


def download_model(peer):
    peer.network.memory.snapshot.fill_(-1)  # or it would have these parameters already
    return len(peer.engine.joiner.download().state)


def serve_model(peer):
    peer.engine.snapshot.serve_model_requests(peer.step, within_s=30)


def test_rounds_downloads_and_final_average_pass_the_link():
    with start_swarm(blocking(2, PATIENT, "gossip.compression=none", ONE_SLOW_LINK), SIZE) as peers:
        with taking_at_least(MODEL_S):
            assert average(peers) == [(), ()]

        for peer, donor in (peers, peers[::-1]):  # the slow peer sends, and then it receives
            donor.send(serve_model)
            with taking_at_least(0.9 * MODEL_S):
                assert peer.call(download_model) == SIZE
            donor.receive()

        peers.call_with_per_peer_argument(fill, [2, 3])
        with taking_at_least(MODEL_S):
            assert [final.outcome for final in peers.call_all(finish)] == ["averaged"] * 2
        assert max(peers.call_all(distance_from_mean, [2, 3])) < TOLERANCE


@pytest.mark.slow
def test_rounds_through_libp2p_pass_the_link():
    first, last = free_ports(3)
    settings = blocking(2, PATIENT, "gossip.compression=none", ONE_SLOW_LINK, f"swarm.port_range=[{first},{last}]")
    with socket.create_server(("127.0.0.1", last)), start_swarm(settings, SIZE) as peers:
        for _ in range(2):
            with taking_at_least(MODEL_S):
                assert average(peers) == [(1,), (0,)]


@pytest.mark.slow
def test_protocol_messages_get_the_latency():
    with start_swarm(blocking(2, PATIENT, "emulate.latency_ms=300"), 100) as peers:
        with taking_at_least(5 * 0.3):  # a proposal, the request for a connection, and an all-reduce
            average(peers)
        assert [final.outcome for final in peers.call_all(finish)] == ["averaged"] * 2


@pytest.mark.parametrize(
    ("overrides", "slowdowns"),
    [
        (["train.eval_every=1"], [1]),
        pytest.param(["gossip.group_size=1"], [1, 1], marks=pytest.mark.slow),
        pytest.param(["gossip.steps=1", "gossip.delay=0", "emulate.latency_ms=50"], [1, 3], marks=pytest.mark.slow),
        pytest.param(["engine=hivemind"], [1, 3], marks=pytest.mark.slow),
    ],
)
def test_builtin_loop_reports_its_compute_time(overrides, slowdowns):
    model = ["model.factory=tests.job.networks:Slow", f"model.args.step_s={STEP_S}", "train.local_steps=8"]
    swarm = [f"swarm.num_peers={len(slowdowns)}", f"emulate.slowdown={slowdowns}"]
    with start_workers(load(overrides=[*model, *swarm, *overrides])) as peers:
        records = peers.call_all(run)

    for own, slowdown in zip(records, slowdowns, strict=True):
        assert 0.85 < only(Progress, own)[-1].compute_s / (slowdown * STEP_S) < 1.6  # one step of seven is not slowed
    codes = [notice.code for notice in only(Notice, records[0])]
    assert codes.count("emulated") == (max(slowdowns) > 1)


def train_ranks(rank):
    """Returns the shortest time from one step to the next."""
    settings = {"gossip": {"group_size": 1}, "emulate": {"slowdown": [1, 4]}}
    model = ray_gossip.GossipDataParallel(nn.Linear(4, 1), config=settings)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    steps_s = []
    for _ in range(10):
        began = time.monotonic()
        time.sleep(STEP_S)
        model(torch.ones(4)).backward()
        optimizer.step()
        steps_s.append(time.monotonic() - began)
    distributed.destroy_process_group()
    return min(steps_s[2:])


@pytest.mark.slow
def test_slowdown_holds_all_ranks_of_its_peer():
    ended = run_job(train_ranks, machines=(1, 2))
    assert [each.result > 3 * STEP_S for each in ended] == [False, True, True]
    assert [each.stderr.count("[emulated]") for each in ended] == [1, 1, 0]


def train_on_device(slowdown, num_steps):
    """Returns the reported compute time, the mean time of a step, and how often the steps waited for the device."""
    with ray_gossip.join(
        nn.Linear(4, 1).to("sim"), config={"gossip": {"group_size": 1}, "emulate": {"slowdown": slowdown}}
    ) as peer:
        began, waits = time.monotonic(), torch.sim.counts["waits"]
        for _ in range(num_steps):
            torch.sim.current_stream().sleep(STEP_S)
            peer.step()
        step_s, waits = (time.monotonic() - began) / num_steps, torch.sim.counts["waits"] - waits
        peer.runtime.finish_round()
        return peer.runtime.take_progress()[-1].compute_s, step_s, waits


@pytest.mark.slow
def test_device_that_runs_behind_its_host():
    with simulated_device.process() as call:
        compute_s, _, waits = call(train_on_device, 1, 3)  # the host ends before the device has taken one step
        assert (compute_s, waits) == (pytest.approx(STEP_S, rel=0.1), 0)

        compute_s, step_s, _ = call(train_on_device, 3, 20)
        assert compute_s == pytest.approx(3 * STEP_S, rel=0.1)
        assert step_s > 2.75 * STEP_S


def test_join_refuses_list_that_does_not_fit_its_founders():
    with pytest.raises(UserError, match="latency_ms is a list of 2, but the swarm starts with 3 peers"):
        ray_gossip.join(nn.Linear(1, 1), founders=3, config={"emulate": {"latency_ms": [1, 2]}})
