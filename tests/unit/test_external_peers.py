"""The records of external peers: their serialization, and the buffer of the peer that forwards them."""

import pytest

from ray_gossip.gossip.external_peers import ExternalRecords, pack, unpack
from ray_gossip.gossip.members import Member, View
from ray_gossip.records import Notice, PeerLeft, PeerLost, Progress, RoundReport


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
    return View(tuple(Member(peer_id=peer_id, peer_index=index) for index, peer_id in enumerate(peer_ids)))


@pytest.mark.parametrize("record", [progress(4), report(), PeerLeft(peer_index=4, wall_time=1.0, local_step=9)])
def test_a_record_survives_serialization(record):
    assert unpack(pack(record)) == record


@pytest.mark.parametrize(
    "wire", [b"", b"nonsense", b"\x93\x01\x02\x03", pack(progress(4)).replace(b"local_step", b"local_stop")]
)
def test_invalid_records_are_refused(wire):
    with pytest.raises(ValueError, match="invalid record"):
        unpack(wire)


def notice(length=4):
    return Notice(peer_index=4, wall_time=0.0, text="x" * length)


def test_long_texts_are_truncated_or_refused():
    assert unpack(pack(notice(60_000))) == notice(2000)
    with pytest.raises(ValueError, match="invalid record"):
        unpack(pack(notice(70_000)))


def test_each_record_is_returned_once():
    buffer = ExternalRecords(num_peers=4)
    buffer.write("A", [progress(4), notice()])
    assert buffer.take(view("A")) == [progress(4), notice()]
    assert buffer.take(view("A")) == []


@pytest.mark.parametrize("indices", [(3,), (4, 5), (), (5,)])
def test_an_external_peer_may_send_only_its_own_records(indices):
    buffer = ExternalRecords(num_peers=4)
    buffer.write("A", [progress(4)])
    with pytest.raises(ValueError, match="sends records"):
        buffer.write("A", [progress(index) for index in indices])


def test_an_external_peer_that_vanishes_is_reported_lost():
    buffer = ExternalRecords(num_peers=4)
    buffer.write("A", [progress(4)])
    assert buffer.take(view()) == [progress(4)]  # its declaration may not have spread yet
    buffer.take(view("A"))
    (lost,) = buffer.take(view("B"))
    assert isinstance(lost, PeerLost)
    assert lost.peer_index == 4
    assert buffer.take(view("B")) == []


def test_an_external_peer_that_has_left_is_not_reported_lost():
    buffer = ExternalRecords(num_peers=4)
    left = PeerLeft(peer_index=4, wall_time=0.0, local_step=9)
    for name in "AB":
        buffer.write(name, [progress(4)])
        buffer.take(view("A", "B"))
        if name == "A":
            buffer.write("A", [left])
            assert buffer.take(view("B")) == [left]
    # its last record went to another peer
    assert buffer.take(View((Member(peer_id="B", peer_index=4, left=True),))) == []
    assert buffer.take(view()) == []
