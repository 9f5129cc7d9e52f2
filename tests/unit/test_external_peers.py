"""Records of guests: over the wire, and in the book of the peer that passes them on."""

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
def test_a_record_comes_over_the_wire_as_it_is(record):
    assert unpack(pack(record)) == record


@pytest.mark.parametrize(
    "wire", [b"", b"nonsense", b"\x93\x01\x02\x03", pack(progress(4)).replace(b"local_step", b"local_stop")]
)
def test_what_is_no_record_is_refused(wire):
    with pytest.raises(ValueError, match="this is no record"):
        unpack(wire)


def notice(length=4):
    return Notice(peer_index=4, wall_time=0.0, text="x" * length)


def test_long_texts_of_guests_are_cut_or_refused():
    assert unpack(pack(notice(60_000))) == notice(2000)
    with pytest.raises(ValueError, match="no record"):
        unpack(pack(notice(70_000)))


def test_the_book_gives_what_was_written_once():
    book = ExternalRecords(num_peers=4)
    book.write("A", [progress(4), notice()])
    assert book.take(view("A")) == [progress(4), notice()]
    assert book.take(view("A")) == []


@pytest.mark.parametrize("indices", [(3,), (4, 5), (), (5,)])
def test_a_guest_writes_records_of_itself_alone(indices):
    book = ExternalRecords(num_peers=4)
    book.write("A", [progress(4)])
    with pytest.raises(ValueError, match="sends records"):
        book.write("A", [progress(index) for index in indices])


def test_a_guest_that_was_seen_and_is_gone_without_a_word_is_lost():
    book = ExternalRecords(num_peers=4)
    book.write("A", [progress(4)])
    assert book.take(view()) == [progress(4)]  # its declaration may not have spread yet
    book.take(view("A"))
    (lost,) = book.take(view("B"))
    assert isinstance(lost, PeerLost)
    assert lost.peer_index == 4
    assert book.take(view("B")) == []


def test_a_guest_that_said_goodbye_is_not_lost():
    book = ExternalRecords(num_peers=4)
    goodbye = PeerLeft(peer_index=4, wall_time=0.0, local_step=9)
    for name in "AB":
        book.write(name, [progress(4)])
        book.take(view("A", "B"))
        if name == "A":
            book.write("A", [goodbye])
            assert book.take(view("B")) == [goodbye]
    assert book.take(View((Member(peer_id="B", peer_index=4, left=True),))) == []  # it told another peer
    assert book.take(view()) == []
