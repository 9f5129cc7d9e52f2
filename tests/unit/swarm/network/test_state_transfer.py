"""The transfer of a model to a joining peer, without a network."""

from __future__ import annotations

import asyncio
import threading
import time
import weakref
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace

import pytest
import torch
from torch import nn

from ray_gossip.errors import SwarmError
from ray_gossip.state.loop_state import LoopState
from ray_gossip.state.tensors.model_state import ModelState
from ray_gossip.state.tensors.tensor_memory import is_finite
from ray_gossip.swarm.codec.quantization import BlockLayout
from ray_gossip.swarm.joining.snapshot import Snapshot, unaveraged_tensors_digest
from ray_gossip.swarm.link.ipc import ModelRequest, StateTransfer
from ray_gossip.swarm.network import download_channels
from ray_gossip.swarm.network.download_channels import DonorChannel
from ray_gossip.swarm.protocol.messages import OfferRequest, TransferHeader
from ray_gossip.system import usage
from tests.unit.asynchronous import asynchronous
from tests.unit.swarm.network.local_donors import DonorStub, ScriptedStub, download, downloader_for

REST = {
    "mask": torch.full((3, 3), -torch.inf).triu(1),
    "count": torch.tensor(7),
    "codes": torch.arange(9, dtype=torch.uint8),
    "flags": torch.tensor([True, False]),
    "half": torch.randn(2, 5).to(torch.bfloat16),
    "wave": torch.randn(4, dtype=torch.complex64),
    "turned": torch.randn(3, 4).t(),
    "nothing": torch.zeros(0, 3),
}


KEPT = torch.randn(5)
MEMORY = {"Adam/0/exp_avg": torch.randn(3, 4), "Adam/0/step": torch.tensor(300.0)}


def a_model(size: int) -> StateTransfer:
    return StateTransfer(
        local_step=300,
        state=torch.randn(size),
        unaveraged_tensors=REST,
        optimizer_state=MEMORY,
        averaging_state={"gains": KEPT},
    )


def test_received_model_matches_sent_model_bitwise() -> None:
    given = a_model(123_456)
    arrived = download(DonorStub(given, BlockLayout(123_456, 100_001), layout_digest="abc"), layout_digest="abc")
    assert arrived.unaveraged_tensors is not None
    assert (arrived.local_step, arrived.donors, list(arrived.unaveraged_tensors)) == (300, ("0",), list(REST))
    assert torch.equal(arrived.state, given.state)
    assert torch.equal(arrived.averaging_state["gains"], KEPT)
    for name, tensor in REST.items():
        assert (arrived.unaveraged_tensors[name].dtype, arrived.unaveraged_tensors[name].shape) == (
            tensor.dtype,
            tensor.shape,
        )
        assert torch.equal(arrived.unaveraged_tensors[name], tensor)
    assert list(arrived.optimizer_state) == list(MEMORY)
    assert all(torch.equal(arrived.optimizer_state[name], tensor) for name, tensor in MEMORY.items())


@pytest.mark.parametrize(("changed", "is_sent"), [("norm.num_batches_tracked", False), ("count", True)])
def test_unaveraged_tensors_are_downloaded_only_when_different(changed, is_sent):
    stub = DonorStub(replace(a_model(100), unaveraged_digest=unaveraged_tensors_digest(REST)))
    arrived = download(stub, unaveraged_digest=unaveraged_tensors_digest({**REST, changed: torch.tensor(70)}))
    assert torch.equal(arrived.state, stub.model.state)
    assert all(torch.equal(arrived.optimizer_state[name], tensor) for name, tensor in MEMORY.items())
    assert (arrived.unaveraged_tensors is not None) == (stub.sent_bytes["unaveraged"] > 0) == is_sent


def test_equal_parameters_are_not_sent():
    stub = DonorStub(a_model(100), BlockLayout(100, 90))
    arrived = download(stub, own_state=torch.cat([stub.model.state[:90], torch.zeros(10)]))
    assert torch.equal(arrived.state, stub.model.state)
    assert stub.sent_bytes["parameters"] == 0


@pytest.mark.parametrize(
    ("alter", "reason"),
    [
        pytest.param(lambda chunk: bytes([chunk[0] ^ 1]) + chunk[1:], "checksum", id="one bit"),
        pytest.param(lambda chunk: None, "ended early", id="truncated"),
        pytest.param(lambda chunk: chunk[:1], "were due", id="single bytes"),
        pytest.param(lambda chunk: chunk + b"more", "were due", id="too long"),
    ],
)
def test_damaged_model_is_rejected_and_comes_from_next_donor(alter, reason):
    given = a_model(12_345)
    faulty = DonorStub(given)
    faulty.alter = alter
    assert reason in download(faulty)
    assert torch.equal(download(faulty, DonorStub(given)).state, given.state)


@asynchronous
async def test_offer_of_large_model_is_only_a_small_header():
    channel = DonorChannel((stub := DonorStub(a_model(1_000_000))).connect)
    messages = [each async for each in channel.call(OfferRequest())]
    channel.close()
    await stub.serving.pop()
    assert 0 < sum(map(len, messages)) < 1000


def test_model_with_different_layout_or_size_is_rejected() -> None:
    with pytest.raises(SwarmError, match="averages other tensors"):
        download(DonorStub(a_model(10)), layout_digest="another")
    with pytest.raises(SwarmError, match="averages 10 elements, this peer has 11"):
        download(DonorStub(a_model(10)), own_state=torch.zeros(11))


def test_refusal_reaches_the_receiver_as_one_printable_line():
    model = Future()
    model.set_exception(SwarmError("it does not share\nits model \x1b[2J yet"))
    reason = download(DonorStub(model, BlockLayout(10, 10)))
    assert reason.startswith("it does not share")
    assert reason.isprintable()


def test_stalled_donor_is_the_last_choice():
    stalled = DonorStub(replace(a_model(10), is_current=False))
    assert download(stalled, DonorStub(a_model(10))).is_current
    assert not stalled.sent_bytes
    assert not download(stalled).is_current


def test_next_donor_continues_an_equal_model():
    given = a_model(100_000)
    first, second = DonorStub(given), DonorStub(given)
    first.dies_after_bytes = 200_000
    assert torch.equal(download(first, second).state, given.state)
    assert 0 < second.sent_bytes["parameters"] == 400_000 - first.sent_bytes["parameters"]


@pytest.fixture
def short_silence(monkeypatch):
    monkeypatch.setattr(download_channels, "SILENT_S", 0.5)


@pytest.mark.thorough
@pytest.mark.usefixtures("short_silence")
def test_slow_transfer_succeeds_and_stalled_transfer_times_out():
    stub = DonorStub(a_model(32_768))
    stub.delay_s = lambda chunk: 0.1  # 16 chunks take 1.6 s, which is also longer than an unused copy lasts
    assert torch.equal(download(stub).state, stub.model.state)
    stub.delay_s = lambda chunk: 60.0
    assert download(stub) == "it has stopped answering"


@pytest.mark.thorough
@pytest.mark.usefixtures("short_silence")
def test_download_advances_again_after_a_fast_link_has_become_slow():
    stub = DonorStub(a_model(100_000))
    downloader = downloader_for(stub)
    download(stub, downloader=downloader, is_whole=False)

    stub.sent_bytes.clear()
    stub.delay_s = lambda chunk: 60.0 if len(chunk) > 2**13 else 0.0  # only the smallest chunks arrive in time
    for _ in range(2):
        download(stub, downloader=downloader, is_whole=False)
    assert stub.sent_bytes["parameters"] > 0


@pytest.mark.thorough
@pytest.mark.usefixtures("short_silence")
def test_transfer_waits_while_donor_copies_model():
    model = Future()
    model.set_running_or_notify_cancel()
    threading.Timer(1.2, model.set_result, [a_model(100)]).start()
    assert isinstance(download(DonorStub(model, BlockLayout(100, 100))), StateTransfer)


def test_transfer_times_out_when_donor_never_finishes_copying(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression test: a keep-alive just before the deadline made joining peers wait forever."""
    monkeypatch.setattr("ray_gossip.swarm.network.downloader._MAX_REPLY_S", 0.05)

    def copying():
        began = time.monotonic()
        while time.monotonic() - began < 2.0:
            yield download_channels.KEEP_ALIVE

    for _ in range(10):
        assert download(ScriptedStub(copying())) == "it has not answered in time"


@pytest.mark.usefixtures("short_silence")
def test_transfer_times_out_quickly_when_donor_training_process_is_suspended():
    """Its network process is alive and has requested the model."""
    started = time.monotonic()
    assert download(DonorStub(Future(), BlockLayout(100, 100))) == "it has stopped answering"
    assert time.monotonic() - started < 5.0


@pytest.mark.usefixtures("short_silence")
@pytest.mark.parametrize("is_cut_off", [False, True])
@asynchronous
async def test_donor_frees_its_copy_after_a_download(is_cut_off):
    values = torch.ones(100_000).numpy().copy()  # every view of the state keeps this array alive
    stub, copy = DonorStub(StateTransfer(local_step=1, state=torch.from_numpy(values))), weakref.ref(values)
    downloader = downloader_for(stub)
    await downloader.ask("0", OfferRequest(), TransferHeader)
    del values, stub.model
    assert copy() is not None

    if is_cut_off:
        downloader._channels["0"]._closing.cancel()
    else:
        await downloader.release("0")
    await asyncio.wait_for(stub.serving.pop(), 10.0)

    # The thread that has computed the digests drops its arguments only after it has delivered its result.
    deadline = time.monotonic() + 10.0
    while copy() is not None and time.monotonic() < deadline:
        await asyncio.sleep(0.01)
    assert copy() is None
    assert not stub.donor.is_donating
    await downloader.release("0")


def test_model_requests_are_answered_between_steps_or_time_out() -> None:
    snapshot, model = Snapshot(torch.empty(10), averaging_state=dict, usual_step_s=float), a_model(10)
    snapshot._copy_live_state = lambda *_: model
    with ThreadPoolExecutor(3) as pool:
        asking = [pool.submit(snapshot._request_live_state, ModelRequest(), within_s=10.0) for _ in range(3)]
        assert snapshot._wakeup.wait(10.0)
        while not all(each.done() for each in asking):  # a later request is answered after the next step
            snapshot.serve_model_requests(1)
            time.sleep(0.01)
    assert [each.result() for each in asking] == [model] * 3
    assert snapshot._request_live_state(ModelRequest(), within_s=0.05) is None
    snapshot._copy_live_state = lambda *_: pytest.fail("the model was copied although nobody waits for it")
    snapshot.serve_model_requests(2)
    assert not snapshot._requests


def test_fetch_skips_mismatched_donor_and_raises_if_all_mismatch() -> None:
    other, another, fitting, gone = (DonorStub(a_model(1), layout_digest=each) for each in ("a", "b", "", ""))
    gone.dies_after_bytes = 0
    assert isinstance(download(other, fitting), StateTransfer)
    assert isinstance(download(other, gone), str)
    with pytest.raises(SwarmError, match="averages other tensors"):
        download(other, another)


# A donor with a large frozen base and little free memory.


BASE, ADAPTER = 400_000, 440  # bytes


def model():
    base, adapter = nn.Linear(1000, 100, bias=False).requires_grad_(requires_grad=False), nn.Linear(10, 10)
    return nn.Sequential(base, adapter)


def snapshot_of(own):
    averaged = ModelState(own)
    snapshot = Snapshot(torch.empty(averaged.size), averaging_state=dict, usual_step_s=lambda: 30.0)
    snapshot.attach(LoopState(own, averaged))
    return snapshot


def given_by(snapshot):
    """Returns the copy that a joining peer gets while the donor trains."""
    with ThreadPoolExecutor(1) as pool:
        asked = pool.submit(snapshot.copy_for_transfer)
        while not asked.done():
            snapshot.serve_model_requests(7, within_s=0.1)
        return asked.result()


def received(given, joining_peer):
    return download(DonorStub(given), unaveraged_digest=joining_peer.unaveraged_digest())


def test_low_memory_donor_serves_only_peers_with_same_frozen_weights(monkeypatch):
    own = model()
    donor, same, another = snapshot_of(own), snapshot_of(nn.Sequential(own[0], nn.Linear(10, 10))), snapshot_of(model())
    free = 2 * BASE + 3 * ADAPTER
    monkeypatch.setattr(usage, "free_and_total_memory", lambda: (free, free))
    whole = given_by(donor)
    assert whole.unaveraged_tensors["0.weight"].data_ptr() != own.get_parameter("0.weight").data_ptr()
    monkeypatch.setattr(usage, "free_and_total_memory", lambda: (free - 1, free))
    without = given_by(donor)
    assert (without.unaveraged_tensors, without.unaveraged_digest) == (None, whole.unaveraged_digest)
    monkeypatch.undo()
    for given in (whole, without):
        arrived = received(given, same)
        assert same.load_transferred_model(arrived) == []
    arrived = received(whole, another)
    assert another.load_transferred_model(arrived) == [
        "frozen parameters differed from the swarm's and were overwritten: 0.weight"
    ]
    assert "no memory left" in received(without, snapshot_of(model()))


def test_donor_without_memory_for_state_copy_raises(monkeypatch):
    monkeypatch.setattr(usage, "free_and_total_memory", lambda: (3 * ADAPTER - 1, BASE))
    with pytest.raises(SwarmError, match="no memory left"):
        given_by(snapshot_of(model()))


def test_finiteness_check_does_not_copy_large_state():
    values = torch.zeros(2**24 + 1)
    with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU], profile_memory=True) as profile:
        assert is_finite(values)
    assert max(event.cpu_memory_usage for event in profile.events()) <= 2**26
    for wrong in (torch.nan, torch.inf, -torch.inf):
        values[-1] = wrong
        assert not is_finite(values)
