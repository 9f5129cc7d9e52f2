"""Every input from the network is either parsed or refused with a defined error."""

import contextlib
import itertools
import json
import math
from typing import get_args

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ray_gossip.errors import SwarmError
from ray_gossip.events.causes import Cause, Code
from ray_gossip.events.records import KINDS, Notice, RoundReport
from ray_gossip.mixing.worth import Worth
from ray_gossip.swarm.access.identity import SwarmSettings
from ray_gossip.swarm.link.external_records import ExternalRecordBuffer, pack_record, unpack_record_batch
from ray_gossip.swarm.network import discovery, peer_indices
from ray_gossip.swarm.protocol.history import History
from ray_gossip.swarm.protocol.members import Member, PartialMean, SwarmProgress
from ray_gossip.swarm.protocol.messages import (
    GROUP_ID_BYTES,
    MAX_NOTE_BYTES,
    MAX_RECORDS,
    NUM_BUCKETS,
    SUMMARY_SKETCH_SIZE,
    AbortMessage,
    AnswerInfo,
    AnswerList,
    AnswersRequest,
    CallBackReply,
    CallBackRequest,
    ConnectReply,
    ConnectRequest,
    FinalProposal,
    Header,
    MalformedMessageError,
    Message,
    ModelOrigin,
    Note,
    OfferRequest,
    Packet,
    ParameterSummary,
    PartRequest,
    Ping,
    Proposal,
    Records,
    Stage,
    SyncRequest,
    TensorInfo,
    TransferHeader,
    from_wire,
    header_from_wire,
    header_to_wire,
    packet_from_wire,
    packet_to_wire,
    to_wire,
    unpack_untrusted,
)
from ray_gossip.swarm.protocol.round_plan import MessageFormat, PacePlan, RecoveryPlan, RoundPlan
from tests.unit.members import change_plan, joined_peer, member
from tests.unit.swarm.network.local_donors import ScriptedStub, download

PROTOCOL = SwarmSettings.protocol
MEMBER = Member(
    "B", 3, 1, 2**41, "left", ("/ip4/127.0.0.1/tcp/9",), "node", "4.abc", "initial", "data", 7, 4, True,
    PartialMean(1, 16, 2**55), True,
)  # fmt: skip
PROPOSAL = Proposal(
    Stage(7, 1),
    (1, 2**32 - 1),
    (Cause(Code.BUSY, "5", 2),),
    True,
    RoundPlan(MessageFormat("lasting", 2, 9, 4, 3), 2**55),
)
OF_PACKETS = [
    Records((MEMBER, Member("C", 0)), True),
    SyncRequest(bytes(4 * NUM_BUCKETS), MEMBER),
    Ping("A", "B", True),
    PROPOSAL,
    FinalProposal(2**56, 5, True),
    ParameterSummary(7, bytes(4 * (1 + SUMMARY_SKETCH_SIZE))),
    Note(b"note"),
]
HISTORY = History(5, round=6, digest=2**55)
TRANSFER = TransferHeader(
    3,
    True,
    "abc",
    100,
    (TensorInfo("mask", "float32", (3, 4)),),
    (),
    (),
    "id",
    {"rest": "digest"},
    7,
    ModelOrigin(Worth(9000, 40, 7000, 250, 64), 5, 9, HISTORY),
    ("B",),
)
MESSAGES = [
    *OF_PACKETS,
    MEMBER,
    ConnectRequest("127.0.0.1", True),
    ConnectReply(9, bytes(16), 16),
    CallBackRequest("B", "C", ("/ip4/127.0.0.1/tcp/9",)),
    CallBackReply(True),
    AbortMessage("B", Cause(Code.LOST)),
    TRANSFER,
    OfferRequest(1, False),
    AnswerList((AnswerInfo(5, 9, PROPOSAL.plan, (0, 3), (b"state",)),)),
    PartRequest("answers", 4, 8, AnswersRequest(1, 5, 9, 6)),
]
PROGRESS = SwarmProgress(7, 140)
LEAVES = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(-(2**63), 2**64 - 1),
    st.floats(),
    st.text(max_size=20),
    st.binary(max_size=20),
)
ANYTHING = st.recursive(
    LEAVES, lambda each: st.lists(each, max_size=6) | st.dictionaries(st.text(max_size=5), each, max_size=4)
)
WIRE = st.one_of(st.binary(max_size=300), ANYTHING.map(msgpack.packb))


def altered(message):
    """Returns a strategy that replaces some fields of a valid message, which gets further than random bytes."""
    fields = [*message]
    return st.dictionaries(st.integers(0, len(fields) - 1), ANYTHING, min_size=1, max_size=3).map(
        lambda others: msgpack.packb([others.get(i, field) for i, field in enumerate(fields)])
    )


@pytest.mark.parametrize("message", MESSAGES, ids=lambda message: type(message).__name__)
def test_message_round_trips_through_serialization(message):
    assert from_wire(type(message), to_wire(message)) == message


@pytest.mark.thorough
@pytest.mark.parametrize("valid", MESSAGES, ids=lambda message: type(message).__name__)
@given(data=st.data())
@settings(max_examples=25)
def test_arbitrary_bytes_parse_as_message_or_raise_malformed(valid, data):
    with contextlib.suppress(MalformedMessageError):
        message = from_wire(type(valid), data.draw(altered(valid) | WIRE))
        assert from_wire(type(valid), to_wire(message)) == message


HEADER_PLAN = RoundPlan(
    MessageFormat("lasting", 4, 70, 5, 3, 0.25, True, 1, False, True, (7, 9)),
    reference_id=-1,
    role="listener",
    worth=Worth(900, 40, 300, 20, 64),
    pace=PacePlan(0.5, True, 0.25, 4, 30, 2, 0.125),
    recovery=RecoveryPlan(5, True, False, True),
)
HEADER = Header(
    bytes(GROUP_ID_BYTES), 3.0, Packet(2**32 - 1, PROGRESS, 120, Proposal(Stage(7, 1), plan=HEADER_PLAN)), b"sample"
)
GRADIENTS_PROPOSAL = Proposal(
    Stage(7), plan=change_plan(HEADER_PLAN, kind="gradients", history=HISTORY, trained_ms=40, is_behind=True)
)
GRADIENTS_HEADER = HEADER._replace(proposal=HEADER.proposal._replace(message=GRADIENTS_PROPOSAL), attachment=b"state")
each_header = pytest.mark.parametrize("valid", [HEADER, GRADIENTS_HEADER], ids=["weights", "gradients"])


@each_header
def test_header_round_trips_and_leaves_the_part_aligned(valid):
    wire = header_to_wire(valid)
    assert header_from_wire(memoryview(wire + b"part")) == (valid, b"part")
    assert len(wire) % 4 == 0


@each_header
def test_altered_header_is_malformed_or_passes_the_checks_of_a_packet(valid):
    wire = header_to_wire(valid)
    for position, byte in itertools.product(range(len(wire)), (b"", b"\0", b"\x7f", b"\xff")):
        try:
            header, _ = header_from_wire(memoryview(wire[:position] + byte + wire[position + 1 :]))
        except MalformedMessageError:
            continue
        assert 0 <= header.weight < math.inf
        assert header.proposal is None or packet_from_wire(packet_to_wire(header.proposal)) == header.proposal


def test_packet_of_each_kind_round_trips_through_serialization():
    assert {*map(type, OF_PACKETS)} == {*get_args(Message)}
    for message in OF_PACKETS:
        packet = Packet(2**32 - 1, PROGRESS, 120, message)
        parsed = packet_from_wire(packet_to_wire(packet))
        assert parsed == packet
        assert type(parsed.message) is type(message)  # named tuples compare as plain ones


@pytest.mark.thorough
@pytest.mark.parametrize("kind", range(len(OF_PACKETS)), ids=[type(message).__name__ for message in OF_PACKETS])
@given(data=st.data())
@settings(max_examples=25)
def test_altered_packet_is_handled_or_raises_malformed(kind, data):
    message = OF_PACKETS[kind]
    contents = altered(message).map(lambda wire: msgpack.packb([0, PROGRESS, 0, kind, msgpack.unpackb(wire)]))
    peer = joined_peer(member("A", 0), member("B", 3), consensus_target=0.1)
    with contextlib.suppress(MalformedMessageError):
        peer.receive("B", packet_from_wire(data.draw(contents | altered([0, PROGRESS, 0, kind, message]))))
    peer.advance()
    for _, packet in peer.membership.outbox:
        assert packet_from_wire(packet_to_wire(packet)) == packet


@pytest.mark.parametrize(
    "fields",
    [
        (0, PROGRESS, 0, len(OF_PACKETS), Note(b"")),
        (0, PROGRESS, 0, -1, Note(b"")),
        (0, PROGRESS, 0, 0, Note(b"")),
        (0, PROGRESS, -1, 0, Records(())),
        (0, (2**53, 0), 0, 0, Records(())),
        (0, PROGRESS, 0, 0),
    ],
    ids=["unknown kind", "negative kind", "other kind", "negative step", "round too high", "no message"],
)
def test_packet_with_invalid_header_is_rejected(fields):
    with pytest.raises(MalformedMessageError):
        packet_from_wire(to_wire(fields))


@pytest.mark.parametrize(
    "message",
    [
        Records((Member("C", 0),) * (MAX_RECORDS + 1)),
        SyncRequest(bytes(4), None),
        Ping("", "B"),
        Ping("A", "B" * 1000),
        PROPOSAL._replace(members=(1,) * 20_000),
        PROPOSAL._replace(absent=(Cause(Code.OTHER, "x" * 5000),)),
        PROPOSAL._replace(absent=(("no such code", "", None),)),
        PROPOSAL._replace(stage=(7, -1)),
        PROPOSAL._replace(plan=PROPOSAL.plan._replace(reference_id=2**63)),
        FinalProposal("5"),
        ParameterSummary(7, b"short"),
        Note(bytes(MAX_NOTE_BYTES + 1)),
        ConnectReply(2**16, bytes(16)),
        TRANSFER._replace(unaveraged_tensors=(TensorInfo("mask", "float32", (-3,)),)),
    ],
    ids=lambda message: type(message).__name__,
)
def test_out_of_range_message_fields_are_rejected(message):
    with pytest.raises(MalformedMessageError):
        from_wire(type(message), to_wire(message))


@pytest.mark.parametrize(
    "wire", [b"\x91" * 100_000, b"\xc1", b"\xd4\x05\x00", b"\xdf\xff\xff\xff\xff", b"\xdd\xff\xff\xff\xff"]
)
def test_invalid_or_oversized_msgpack_is_rejected(wire):
    with pytest.raises(MalformedMessageError, match="cannot be unpacked"):
        unpack_untrusted(wire)


def test_deeply_nested_message_is_rejected():
    """msgpack unpacks 1,024 levels, and Python's default recursion limit is 1,000."""
    with pytest.raises(MalformedMessageError):
        packet_from_wire(b"\x91" * 1020 + b"\x00")


def test_control_characters_are_replaced_with_question_marks():
    sent = Notice(peer_index=5, wall_time=1.0, text="\x1b]0;mine\x07größe\n\tand \x9b2Jmore")
    (came,) = unpack_record_batch(to_wire([pack_record(sent)]))
    assert came == Notice(peer_index=5, wall_time=1.0, text="?]0;mine?größe\n\tand ?2Jmore")


RECORDS = st.builds(
    lambda kind, fields: {"event": kind, **fields},
    st.sampled_from([*KINDS, "Other"]),
    st.dictionaries(
        st.sampled_from(["peer_index", "wall_time", "round", "group", "local_step", "text", "cause", "sketch_before"]),
        ANYTHING,
    ),
)


@pytest.mark.thorough
@given(
    st.one_of(
        WIRE, st.lists(WIRE, max_size=4).map(msgpack.packb), st.lists(RECORDS.map(msgpack.packb)).map(msgpack.packb)
    )
)
def test_arbitrary_bytes_from_external_peer_parse_or_raise_malformed(wire):
    book = ExternalRecordBuffer(num_peers=4)
    with contextlib.suppress(MalformedMessageError):
        book.add_records("A", unpack_record_batch(wire))


def test_sketch_of_wrong_length_is_rejected():
    report = RoundReport(
        peer_index=5, wall_time=1.0, round=7, outcome="averaged", cause="", group=(1, 5), local_step=140,
        staleness_steps=2, matchmaking_s=0.1, allreduce_s=0.2, blocked_s=0.0, bytes_sent=10**6, moved=0.5,
        sketch_before=(0.5,) * 100,
    )  # fmt: skip
    with pytest.raises(MalformedMessageError, match="a sketch has 256 numbers"):
        unpack_record_batch(to_wire([pack_record(report)]))


@given(st.binary(max_size=40) | st.text(max_size=10), ANYTHING)
def test_arbitrary_dht_value_is_index_claim_only_if_it_is_an_index(peer, value):
    if peer_indices._is_valid_claim(peer, value):
        assert from_wire(Member, to_wire(Member("A", value))).peer_index == value


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("peer_id", ""),
        ("peer_index", -1),
        ("peer_index", 2**40),
        ("version", 2**60),
        ("from_round", "3"),
        ("status", "asleep"),
        ("addresses", ("/ip4/127.0.0.1/tcp/9",) * 100),
        ("is_done", 0),
        ("interval_multiplier", 0),
        ("node", "x" * 1000),
        ("mean", (1, 0, 5)),
    ],
)
def test_member_record_with_invalid_field_is_rejected(field, value):
    with pytest.raises(MalformedMessageError):
        from_wire(Records, to_wire(Records((MEMBER._replace(**{field: value}),))))


@given(ANYTHING | st.text() | ANYTHING.map(lambda value: json.dumps(value, default=str)))
def test_arbitrary_values_do_not_parse_as_swarm_settings(wire):
    assert discovery._parse_swarm_settings(wire) is None


def test_swarm_settings_with_invalid_run_id_protocol_or_nesting_are_ignored():
    assert discovery._parse_swarm_settings(json.dumps(["20261128-1", 4, True, {}, PROTOCOL]))
    assert discovery._parse_swarm_settings("[" * 100_000) is None
    for run_id, protocol in (("../../etc", [PROTOCOL]), ("a/b", [PROTOCOL]), ("a", []), ("a", [PROTOCOL + 1])):
        assert discovery._parse_swarm_settings(json.dumps([run_id, 4, True, {}, *protocol])) is None


@given(WIRE | altered(TRANSFER))
def test_arbitrary_transfer_header_raises_only_expected_errors(wire):
    with contextlib.suppress(SwarmError):
        assert isinstance(download(ScriptedStub([wire]), layout_digest="abc"), str)


@pytest.mark.parametrize("field", ["unaveraged_tensors", "optimizer_state", "averaging_state"])
@pytest.mark.parametrize(
    ("described", "reason"),
    [
        *(
            (TensorInfo("mask", each, (3,)), "unsupported type")
            for each in ("load", "quint8", "qint32", "Tensor", "no")
        ),
        (TensorInfo("mask", "float32", (2**40,)), "its model takes"),
    ],
)
def test_transfer_with_invalid_dtype_or_oversized_tensor_is_rejected(field, described, reason):
    offered = TRANSFER._replace(**{field: (described,)})
    assert reason in download(ScriptedStub([to_wire(offered)]), layout_digest="abc")
