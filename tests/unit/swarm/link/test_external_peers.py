"""The records of external peers: their serialization, and the buffer of the peer that forwards them."""

import pytest

from ray_gossip.events.records import Notice, PeerLeft, PeerLost, Progress, RoundReport
from ray_gossip.swarm.link.external_records import ExternalRecordBuffer, pack_record, unpack_record
from ray_gossip.swarm.protocol.members import Member, MembershipView


def progress(peer_index):
    return Progress(
        peer_index=peer_index, wall_time=1.79e9 + 0.25, local_step=3, samples=96, data_epoch=0.5, loss=float("inf"),
        lr=0.1, samples_per_s=7.5,
    )  # fmt: skip


def report():
    return RoundReport(
        peer_index=5, wall_time=1.79e9 + 0.25, round=7, outcome="averaged", cause="", group=(1, 5), local_step=140,
        staleness_steps=2, matchmaking_s=0.1, allreduce_s=0.2, blocked_s=0.0, bytes_sent=10**6, moved=0.5,
        sketch_before=tuple(0.5 * i for i in range(256)), sketch_after=tuple(0.25 * i for i in range(256)),
    )  # fmt: skip


def view(*peer_ids):
    return MembershipView(tuple(Member(peer_id=peer_id, peer_index=index) for index, peer_id in enumerate(peer_ids)))


@pytest.mark.parametrize("record", [progress(4), report(), PeerLeft(peer_index=4, wall_time=1.0, local_step=9)])
def test_record_round_trips_through_serialization(record):
    assert unpack_record(pack_record(record)) == record


@pytest.mark.parametrize(
    "wire", [b"", b"nonsense", b"\x93\x01\x02\x03", pack_record(progress(4)).replace(b"local_step", b"local_stop")]
)
def test_invalid_records_are_rejected(wire):
    with pytest.raises(ValueError, match="invalid record"):
        unpack_record(wire)


def notice(length=4):
    return Notice(peer_index=4, wall_time=0.0, text="x" * length)


def test_long_notice_text_is_truncated_or_rejected():
    assert unpack_record(pack_record(notice(60_000))) == notice(2000)
    with pytest.raises(ValueError, match="invalid record"):
        unpack_record(pack_record(notice(70_000)))


def test_buffered_records_of_external_peer_are_returned_only_once():
    buffer = ExternalRecordBuffer(num_peers=4)
    buffer.add_records("A", [progress(4), notice()])
    assert buffer.take_records(view("A")) == [progress(4), notice()]
    assert buffer.take_records(view("A")) == []


@pytest.mark.parametrize("indices", [(3,), (4, 5), (), (5,)])
def test_external_peer_may_send_only_its_own_records(indices):
    buffer = ExternalRecordBuffer(num_peers=4)
    buffer.add_records("A", [progress(4)])
    with pytest.raises(ValueError, match="sends records"):
        buffer.add_records("A", [progress(index) for index in indices])


def test_vanished_external_peer_is_reported_lost():
    buffer = ExternalRecordBuffer(num_peers=4)
    buffer.add_records("A", [progress(4)])
    assert buffer.take_records(view()) == [progress(4)]  # its membership may not have spread yet
    buffer.take_records(view("A"))
    (lost,) = buffer.take_records(view("B"))
    assert isinstance(lost, PeerLost)
    assert lost.peer_index == 4
    assert buffer.take_records(view("B")) == []


def test_external_peer_leaving_cleanly_is_not_reported_lost():
    buffer = ExternalRecordBuffer(num_peers=4)
    left = PeerLeft(peer_index=4, wall_time=0.0, local_step=9)
    for name in "AB":
        buffer.add_records(name, [progress(4)])
        buffer.take_records(view("A", "B"))
        if name == "A":
            buffer.add_records("A", [left])
            assert buffer.take_records(view("B")) == [left]
    # its last record went to another peer
    assert buffer.take_records(MembershipView((Member(peer_id="B", peer_index=4, status="left"),))) == []
    assert buffer.take_records(view()) == []
