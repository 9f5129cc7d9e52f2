"""The transfer of a model to a joining peer, without a network."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import AsyncIterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace
from typing import Any

import pytest
import torch
from hivemind.proto import averaging_pb2
from torch import nn

from ray_gossip.errors import SwarmError
from ray_gossip.state.loop_state import LoopState
from ray_gossip.state.tensors.model_state import ModelState
from ray_gossip.state.tensors.tensor_memory import is_finite
from ray_gossip.swarm.joining.snapshot import Snapshot, unaveraged_tensors_digest
from ray_gossip.swarm.link.ipc import StateTransfer
from ray_gossip.swarm.network import state_transfer as transfer
from ray_gossip.swarm.network.state_transfer import BadTransferError, download_model, receive_model, stream_model
from ray_gossip.swarm.protocol.messages import TensorInfo, TransferHeader, to_wire
from ray_gossip.system import usage


def sent(state_transfer: StateTransfer) -> AsyncIterator[averaging_pb2.DownloadData]:
    model = Future[StateTransfer]()
    model.set_result(state_transfer)
    return stream_model(model, layout=state_transfer.layout)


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
        averaging_state=KEPT,
        layout="abc",
    )


def test_received_model_matches_sent_model_bitwise(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transfer, "_CHUNK_BYTES", 1000)
    given = a_model(12_345)
    arrived = asyncio.run(receive_model(sent(given), size=12_345, layout="abc"))
    assert arrived is not None
    assert arrived.unaveraged_tensors is not None
    assert (arrived.local_step, arrived.layout, list(arrived.unaveraged_tensors)) == (300, "abc", list(REST))
    assert torch.equal(arrived.state, given.state)
    assert torch.equal(arrived.averaging_state, KEPT)
    for name, tensor in REST.items():
        assert (arrived.unaveraged_tensors[name].dtype, arrived.unaveraged_tensors[name].shape) == (
            tensor.dtype,
            tensor.shape,
        )
        assert torch.equal(arrived.unaveraged_tensors[name], tensor)
    assert list(arrived.optimizer_state) == list(MEMORY)
    assert all(torch.equal(arrived.optimizer_state[name], tensor) for name, tensor in MEMORY.items())


def test_unaveraged_tensors_are_downloaded_only_when_different() -> None:
    given = replace(a_model(100), unaveraged_digest=unaveraged_tensors_digest(REST))
    counted_on = {**REST, "norm.num_batches_tracked": torch.tensor(70)}
    for unaveraged_digest, num_messages in (
        (unaveraged_tensors_digest(counted_on), 6),
        (unaveraged_tensors_digest({**REST, "count": torch.tensor(8)}), 14),
    ):
        taken = 0

        async def counted() -> AsyncIterator[averaging_pb2.DownloadData]:
            nonlocal taken
            async for message in sent(given):
                taken += 1
                yield message

        arrived = asyncio.run(receive_model(counted(), size=100, layout="abc", unaveraged_digest=unaveraged_digest))
        assert arrived is not None
        assert torch.equal(arrived.state, given.state)
        assert all(torch.equal(arrived.optimizer_state[name], tensor) for name, tensor in MEMORY.items())
        assert (taken, arrived.unaveraged_tensors is None) == (num_messages, num_messages == 6)


def test_corrupted_model_fails_checksum_and_is_rejected() -> None:
    async def changed() -> AsyncIterator[averaging_pb2.DownloadData]:
        messages = [message async for message in sent(a_model(100))]
        spoiled = bytearray(messages[1].tensor_part.buffer)
        spoiled[7] ^= 1
        messages[1].tensor_part.buffer = bytes(spoiled)
        for message in messages:
            yield message

    with pytest.raises(BadTransferError, match="checksum"):
        asyncio.run(receive_model(changed(), size=100, layout="abc"))


def test_header_is_sent_before_tensors_are_serialized() -> None:
    async def test() -> None:
        messages = sent(a_model(50_000_000))
        started = time.monotonic()
        first = await anext(messages)
        assert time.monotonic() - started < 0.5
        assert first.metadata
        assert len(first.SerializeToString()) < 1000
        await messages.aclose()  # type: ignore[attr-defined]

    asyncio.run(test())


def test_model_with_different_layout_or_size_is_rejected() -> None:
    with pytest.raises(SwarmError, match="averages other tensors"):
        asyncio.run(receive_model(sent(a_model(10)), size=10, layout="another"))
    with pytest.raises(SwarmError, match="averages 10 elements, this peer has 11"):
        asyncio.run(receive_model(sent(a_model(10)), size=11, layout="abc"))


async def nothing() -> AsyncIterator[averaging_pb2.DownloadData]:
    messages: list[averaging_pb2.DownloadData] = []
    for message in messages:
        yield message


def test_receive_returns_none_when_donor_sends_nothing() -> None:
    assert asyncio.run(receive_model(nothing(), size=1, layout="abc")) is None


def test_truncated_transfer_raises_eof_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transfer, "_CHUNK_BYTES", 1000)

    async def cut() -> AsyncIterator[averaging_pb2.DownloadData]:
        messages = sent(a_model(12_345))
        for _ in range(4):
            yield await anext(messages)

    with pytest.raises(EOFError):
        asyncio.run(receive_model(cut(), size=12_345, layout="abc"))


@pytest.mark.thorough
def test_slow_transfer_succeeds_and_stalled_transfer_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transfer, "_PROGRESS_S", 0.3)
    monkeypatch.setattr(transfer, "_MIN_BYTES_PER_S", 1000.0)
    monkeypatch.setattr(transfer, "_CHUNK_BYTES", 1000)

    async def paused(pause_s: float) -> AsyncIterator[averaging_pb2.DownloadData]:
        async for message in sent(a_model(2_000)):
            await asyncio.sleep(pause_s)
            yield message

    assert asyncio.run(receive_model(paused(0.1), size=2_000, layout="abc")) is not None  # 16 chunks, 1.6 s
    with pytest.raises(asyncio.TimeoutError):
        asyncio.run(receive_model(paused(0.6), size=2_000, layout="abc"))


def asked_for() -> Future[StateTransfer]:
    """Returns the future of a model whose donor has begun to copy it."""
    model = Future[StateTransfer]()
    model.set_running_or_notify_cancel()
    return model


def test_transfer_waits_while_donor_copies_model(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transfer, "_PROGRESS_S", 0.3)
    model = asked_for()
    threading.Timer(1.0, model.set_result, [a_model(100)]).start()
    assert asyncio.run(receive_model(stream_model(model, layout="abc"), size=100, layout="abc")) is not None


def test_transfer_times_out_when_donor_never_finishes_copying(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression test: a keep-alive just before the deadline made joining peers wait forever."""
    monkeypatch.setattr(transfer, "_MAX_COPY_S", 0.05)

    async def copying() -> AsyncIterator[averaging_pb2.DownloadData]:
        began = time.monotonic()
        while time.monotonic() - began < 2.0:
            yield averaging_pb2.DownloadData(metadata=b"copies")
            await asyncio.sleep(0)

    for _ in range(10):
        with pytest.raises(asyncio.TimeoutError, match="has not copied its model in time"):
            asyncio.run(receive_model(copying(), size=100, layout="abc"))


def test_transfer_times_out_quickly_when_donor_training_process_is_suspended(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its network process is alive and has requested the model."""
    monkeypatch.setattr(transfer, "_PROGRESS_S", 0.3)
    coming = receive_model(stream_model(Future(), layout="abc"), size=100, layout="abc")
    started = time.monotonic()
    with pytest.raises(asyncio.TimeoutError):
        asyncio.run(asyncio.wait_for(coming, 10.0))
    assert time.monotonic() - started < 5.0


def test_model_requests_are_answered_between_steps_or_time_out() -> None:
    snapshot, model = Snapshot(torch.empty(10), averaging_state=list, usual_step_s=float), a_model(10)
    snapshot._copy_live_state = lambda local_step: model
    with ThreadPoolExecutor(3) as pool:
        asking = [pool.submit(snapshot._request_live_state, within_s=10.0) for _ in range(3)]
        assert snapshot._wakeup.wait(10.0)
        while not all(each.done() for each in asking):  # a later request is answered after the next step
            snapshot.serve_model_requests(1)
            time.sleep(0.01)
    assert [each.result() for each in asking] == [model] * 3
    assert snapshot._request_live_state(within_s=0.05) is None
    snapshot._copy_live_state = lambda local_step: pytest.fail("the model was copied although nobody waits for it")
    snapshot.serve_model_requests(2)
    assert not snapshot._requests


def test_transfer_below_minimum_throughput_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 0.0
    monkeypatch.setattr(transfer, "monotonic", lambda: now)

    async def trickles() -> AsyncIterator[averaging_pb2.DownloadData]:
        nonlocal now
        many = StateTransfer(
            local_step=1,
            state=torch.zeros(1),
            unaveraged_tensors={f"{n}": torch.zeros(1) for n in range(99)},
            layout="",
        )
        async for message in sent(many):
            yield message
            now += 10.0

    with pytest.raises(asyncio.TimeoutError, match="too slowly"):
        asyncio.run(receive_model(trickles(), size=1, layout=""))
    assert now < 60.0


class Donor:
    """Sends a model with this layout, or is unreachable if the layout is None."""

    def __init__(self, layout: str | None) -> None:
        self._layout = layout

    async def rpc_download_state(self, _: Any) -> AsyncIterator[averaging_pb2.DownloadData]:
        if self._layout is None:
            raise ConnectionError("nobody is there")
        return sent(StateTransfer(local_step=1, state=torch.zeros(1), unaveraged_tensors={}, layout=self._layout))


def fetched(**layouts: str | None) -> StateTransfer | str:
    donors = {name: Donor(layout) for name, layout in layouts.items()}
    return asyncio.run(download_model([*donors], stub=donors.__getitem__, size=1, layout="mine"))


def test_fetch_skips_mismatched_donor_and_raises_if_all_mismatch() -> None:
    assert isinstance(fetched(liar="another", honest="mine"), StateTransfer)
    answer = fetched(liar="another", gone=None)
    assert isinstance(answer, str)
    with pytest.raises(SwarmError, match="averages other tensors"):
        fetched(one="another", other="another")


def test_unsupported_tensor_dtypes_are_rejected() -> None:
    for dtype in ("quint8", "qint32", "Tensor", "nothing"):
        head = TransferHeader(1, True, "", 1, (TensorInfo("x", dtype, (3,)),), (), "", 0)

        async def offered(head: TransferHeader = head) -> AsyncIterator[averaging_pb2.DownloadData]:
            yield averaging_pb2.DownloadData(metadata=to_wire(head))

        with pytest.raises(BadTransferError, match="unsupported type"):
            asyncio.run(receive_model(offered(), size=1, layout=""))


# A donor with a large frozen base and little free memory.


BASE, ADAPTER = 400_000, 440  # bytes


def model():
    base, adapter = nn.Linear(1000, 100, bias=False).requires_grad_(requires_grad=False), nn.Linear(10, 10)
    return nn.Sequential(base, adapter)


def snapshot_of(own):
    averaged, kept = ModelState(own), torch.empty(0)
    snapshot = Snapshot(torch.empty(averaged.size), averaging_state=lambda: [kept], usual_step_s=lambda: 30.0)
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
    size = given.state.numel()
    return asyncio.run(
        receive_model(sent(given), size=size, layout="", unaveraged_digest=joining_peer.unaveraged_digest())
    )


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
    with pytest.raises(BadTransferError, match="no memory left"):
        received(without, snapshot_of(model()))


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
