"""Every input from the network is either parsed or refused with a defined error."""

import asyncio
import contextlib
import json
import math
from types import SimpleNamespace

import msgpack
import pytest
from hivemind.proto import averaging_pb2
from hivemind.utils import ValueWithExpiration
from hypothesis import given
from hypothesis import strategies as st
from ray_gossip.hive.membership import parse_declarations

from ray_gossip.errors import SwarmError
from ray_gossip.events.causes import Cause, Code
from ray_gossip.events.records import KINDS, Notice, RoundReport
from ray_gossip.gossip.external_records import ExternalRecordBuffer, pack_record, pack_record_batch, unpack_record_batch
from ray_gossip.gossip.identity import SwarmSettings
from ray_gossip.gossip.snapshot import BadTransferError
from ray_gossip.hive import peer_indices, swarm_settings
from ray_gossip.hive.state_transfer import receive_model
from ray_gossip.protocol.members import Member
from ray_gossip.protocol.messages import (
    MalformedMessageError,
    MeetReply,
    MeetRequest,
    ProbeReply,
    ProbeRequest,
    TensorInfo,
    TransferHeader,
    from_wire,
    to_wire,
    unpack_untrusted,
)

PROTOCOL = SwarmSettings.protocol
STAGE = (False, 7, 0)
MESSAGES = [
    MeetRequest(STAGE, ("A", "B"), Cause(Code.NOT_FINITE), 2**55, 0.0, 1.5),
    MeetReply(("A", "B"), {"C": Cause(Code.BUSY, "5")}, (-1, 5), 6, ""),
    ProbeRequest(STAGE, True),
    ProbeReply(Cause(Code.AHEAD), 9, False),
    TransferHeader(3, True, "abc", 100, (TensorInfo("mask", "float32", (3, 4)),), (), "id", 7),
]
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
FORMS = st.sampled_from([MeetRequest, MeetReply, ProbeRequest, ProbeReply, TransferHeader])


def altered(message):
    """Returns a strategy that replaces some fields of a valid message, which gets further than random bytes."""
    fields = [*message]
    return st.dictionaries(st.integers(0, len(fields) - 1), ANYTHING, min_size=1, max_size=3).map(
        lambda others: msgpack.packb([others.get(i, field) for i, field in enumerate(fields)])
    )


@pytest.mark.parametrize("message", MESSAGES, ids=lambda message: type(message).__name__)
def test_message_round_trips_through_serialization(message):
    assert from_wire(type(message), to_wire(message)) == message


@given(FORMS, WIRE | st.one_of([altered(message) for message in MESSAGES]))
def test_arbitrary_bytes_parse_as_message_or_raise_malformed(form, wire):
    with contextlib.suppress(MalformedMessageError):
        message = from_wire(form, wire)
        assert from_wire(form, to_wire(message)) == message


@pytest.mark.parametrize(
    "message",
    [
        MESSAGES[0]._replace(wait_s=math.nan),
        MESSAGES[0]._replace(due_in_s=-1.0),
        MESSAGES[0]._replace(group=("A",) * 20_000),
        MESSAGES[0]._replace(skip_cause=Cause(Code.OTHER, "x" * 5000)),
        MESSAGES[0]._replace(skip_cause=("no such code", "", None)),
        MESSAGES[0]._replace(stage=(0, 7, 0)),
        MESSAGES[1]._replace(latest_absent_round=2**63),
        MESSAGES[4]._replace(unaveraged_tensors=(TensorInfo("mask", "float32", (-3,)),)),
    ],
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


def test_control_characters_are_replaced_with_question_marks():
    sent = Notice(peer_index=5, wall_time=1.0, text="\x1b]0;mine\x07größe\n\tand \x9b2Jmore")
    (came,) = unpack_record_batch(pack_record_batch([pack_record(sent)]))
    assert came == Notice(peer_index=5, wall_time=1.0, text="?]0;mine?größe\n\tand ?2Jmore")


RECORDS = st.builds(
    lambda kind, fields: {"event": kind, **fields},
    st.sampled_from([*KINDS, "Other"]),
    st.dictionaries(
        st.sampled_from(["peer_index", "wall_time", "round", "group", "local_step", "text", "cause", "sketch_before"]),
        ANYTHING,
    ),
)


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
        unpack_record_batch(pack_record_batch([pack_record(report)]))


@given(st.dictionaries(st.binary(max_size=40) | st.text(max_size=10), ANYTHING, max_size=4))
def test_arbitrary_dht_values_parse_as_members_or_are_ignored(values):
    entries = {key: SimpleNamespace(value=value, expiration_time=1.0) for key, value in values.items()}
    record = ValueWithExpiration(entries, 1.0)
    for member, _ in parse_declarations(record):
        assert isinstance(member, Member)
    assert peer_indices._is_valid_claim(next(iter(values), None), next(iter(values.values()), None)) in (True, False)


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("peer_index", -1),
        ("peer_index", 2**40),
        ("round", 2**60),
        ("round", "3"),
        ("left", 0),
        ("summary", b"short"),
        ("stretch", 0),
        ("node", "x" * 1000),
        ("other", 1),
    ],
)
def test_declaration_with_invalid_field_is_ignored(field, value):
    own = Member(peer_id="A", peer_index=3)
    assert Member.from_wire("A", own.to_wire()) == own
    assert Member.from_wire("A", own.to_wire() | {field: value}) is None


@given(ANYTHING | st.text() | ANYTHING.map(lambda value: json.dumps(value, default=str)))
def test_arbitrary_values_do_not_parse_as_swarm_settings(wire):
    assert swarm_settings._parse_swarm_settings(wire) is None


def test_swarm_settings_with_invalid_run_id_protocol_or_nesting_are_ignored():
    assert swarm_settings._parse_swarm_settings(json.dumps(["20261128-1", 4, True, {}, PROTOCOL]))
    assert swarm_settings._parse_swarm_settings("[" * 100_000) is None
    for run_id, protocol in (("../../etc", [PROTOCOL]), ("a/b", [PROTOCOL]), ("a", []), ("a", [PROTOCOL + 1])):
        assert swarm_settings._parse_swarm_settings(json.dumps([run_id, 4, True, {}, *protocol])) is None


async def messages_of(*sent):
    for each in sent:
        yield averaging_pb2.DownloadData(metadata=each)


@given(WIRE | altered(MESSAGES[4]))
def test_arbitrary_transfer_header_raises_only_expected_errors(wire):
    with contextlib.suppress(BadTransferError, SwarmError, EOFError):
        asyncio.run(receive_model(messages_of(wire), size=100, layout="abc", takes_old=True))


@pytest.mark.parametrize("described", [TensorInfo("mask", "load", ()), TensorInfo("mask", "float32", (2**40,))])
def test_transfer_with_invalid_dtype_or_oversized_tensor_is_rejected(described):
    offered = MESSAGES[4]._replace(unaveraged_tensors=(described,))
    with pytest.raises(BadTransferError):
        asyncio.run(receive_model(messages_of(to_wire(offered)), size=100, layout="abc"))
