"""The messages between peers, and their serialization.

Parsing checks types, sizes and ranges, builds only plain values, and raises `MalformedMessageError` for anything else.
The annotations state the ranges. Most messages travel as msgpack. The header of an all-reduce has fields of fixed sizes
(`packing.py`), because msgpack would take longer than the rest of a small round.
"""

from __future__ import annotations

import functools
import zlib
from typing import Annotated, Any, Literal, NamedTuple, TypeVar, get_args

import msgpack
from pydantic import Field, TypeAdapter, ValidationError

from ray_gossip.events.causes import Cause
from ray_gossip.mixing.worth import Worth
from ray_gossip.swarm.protocol.history import History
from ray_gossip.swarm.protocol.members import (
    BUILT_GENERATION,
    MAX_ADDRESSES,
    Count,
    Generation,
    Member,
    PeerId,
    SwarmProgress,
)
from ray_gossip.swarm.protocol.packing import Packer
from ray_gossip.swarm.protocol.round_plan import NO_REFERENCE, GradientPlan, RoundPlan, Side

MAX_RECORDS = 2000  # in one message; libp2p's daemon takes 2 MB
NUM_BUCKETS = 128  # into which a repair divides the members
MAX_LISTED_ANSWERS = 4096  # in one message
MAX_AXES = 32  # of a grid
MAX_NOTE_BYTES = 48 * 1024
SUMMARY_SKETCH_SIZE = 32  # estimates a distance with a standard deviation of at most 13 %
_SUMMARY_BYTES = 4 * (1 + SUMMARY_SKETCH_SIZE)
_MAX_LIST_BYTES = 2**22
_MAX_GROUP_SIZE = 10_000
_MAX_INT = 2**63  # TensorBoard accepts no larger integers
_MAX_STRING_CHARS = 2**20
_MAX_ITEMS = 100_000
GROUP_ID_BYTES = 20  # as hivemind's

_Text = Annotated[str, Field(max_length=1000)]
_Size = Annotated[int, Field(ge=0)]
_Axis = Annotated[int, Field(ge=0, lt=MAX_AXES)]
_Uint32 = Annotated[int, Field(ge=0, lt=2**32)]
_RoundOrNone = Annotated[int, Field(ge=-1, lt=2**53)]


class MalformedMessageError(ValueError):
    """The received bytes are not a valid message of the expected type."""


# ---- the messages of the state machines: one way, and each may be lost or overtaken ----------------------------------


class Records(NamedTuple):
    """Records of members: news, or the answer to a `SyncRequest`. Without any, it only announces a round."""

    members: Annotated[tuple[Member, ...], Field(max_length=MAX_RECORDS)]
    is_repair: bool = False


class SyncRequest(NamedTuple):
    """Asks for the records of the buckets whose digest differs."""

    buckets: Annotated[bytes, Field(min_length=4 * NUM_BUCKETS, max_length=4 * NUM_BUCKETS)]
    sender: Member | None  # None if it has not joined yet


class Ping(NamedTuple):
    """Asks whether a peer is alive, or says that it is. Any other peer that receives it passes it on."""

    origin: PeerId
    target: PeerId
    is_answer: bool = False


class Stage(NamedTuple):
    """One all-reduce within a round. Most rounds have one stage, exact rounds have several. Stages sort by time."""

    round: _RoundOrNone
    position: Count = 0


class Proposal(NamedTuple):
    """The members with which the sender is ready to average."""

    stage: Stage
    members: Annotated[tuple[int, ...], Field(max_length=_MAX_GROUP_SIZE)] = ()  # hashes of their peer ids
    absent: Annotated[tuple[Cause, ...], Field(max_length=_MAX_GROUP_SIZE)] = ()  # why others are not among them
    wants_answer: bool = False
    plan: RoundPlan | None = None
    generation: Generation = BUILT_GENERATION  # the sender's record may not have arrived yet


class FinalProposal(NamedTuple):
    """The step of the final average for which the sender is ready."""

    step_id: int  # 0: none
    withdrawn_id: int = 0  # the latest step that it has abandoned before it began
    wants_answer: bool = False


class ParameterSummary(NamedTuple):
    """The norm and a sketch of the sender's parameters at the beginning of a round, for consensus control."""

    round: Count
    values: Annotated[bytes, Field(min_length=_SUMMARY_BYTES, max_length=_SUMMARY_BYTES)]


class Note(NamedTuple):
    """Bytes from one training process to another."""

    payload: Annotated[bytes, Field(max_length=MAX_NOTE_BYTES)]


Message = Records | SyncRequest | Ping | Proposal | FinalProposal | ParameterSummary | Note
_MESSAGE_KINDS: tuple[type[Message], ...] = get_args(Message)


class Packet(NamedTuple):
    """A message, with what its sender knows of the swarm."""

    digest: int  # of its members
    progress: SwarmProgress
    local_step: int  # at which it began its latest round
    message: Message


def is_question(packet: Packet) -> bool:
    """Returns whether a packet only asks for a sign of life, and is repeated if none comes."""
    message = packet.message
    return not message.is_answer if isinstance(message, Ping) else getattr(message, "wants_answer", False)


class _PacketHeader(NamedTuple):
    digest: _Uint32
    progress: SwarmProgress
    local_step: Count
    kind: Annotated[int, Field(ge=0, lt=len(_MESSAGE_KINDS))]
    message: Any


# ---- the messages of connections, all-reduces and state transfers ----------------------------------------------------


class ConnectRequest(NamedTuple):
    """Requests a direct connection to the IP address at which the sender sees the receiver."""

    address: _Text  # empty: the sender only wants the key for a libp2p stream
    is_successor: bool = False  # the connection is to replace a stream that is in use
    is_for_download: bool = False  # it is to carry the parts of a download, and no rounds
    machine_id: _Text = ""  # of a sender that would share its memory


class ConnectReply(NamedTuple):
    """The answer to `ConnectRequest`: the port and the key of the connection. Port 0 means that none is possible."""

    port: Annotated[int, Field(ge=0, le=65535)]
    key: Annotated[bytes, Field(min_length=16, max_length=16)]
    max_connections: Annotated[int, Field(ge=1, le=16)] = 1  # that the dialer may open to this port, if it is far
    offers_memory: bool = False  # it is on the sender's machine, and has begun a `Handover`


class CallBackRequest(NamedTuple):
    """Asks a member, through another one, to connect to a peer that cannot connect to it."""

    member: PeerId
    caller: PeerId
    addresses: Annotated[tuple[_Text, ...], Field(max_length=MAX_ADDRESSES)]  # of the caller


class CallBackReply(NamedTuple):
    has_failed: bool  # the member is alive, but has not reached the caller


class Header(NamedTuple):
    """What a member sends before its parts of an all-reduce. In a standing group it is also the member's proposal."""

    group_id: bytes  # GROUP_ID_BYTES
    weight: float
    proposal: Packet | None = None  # a `Proposal` without its list of members, which `group_id` identifies
    attachment: bytes = b""  # a sample of updates (`mixing/update_samples.py`), or with gradients a `StepState`


class _HeaderStart(NamedTuple):
    """Begins a `Header` on the wire. The attachment follows it."""

    group_id: Annotated[bytes, Field(min_length=GROUP_ID_BYTES, max_length=GROUP_ID_BYTES)]
    weight: Annotated[float, Field(ge=0, allow_inf_nan=False)]
    attachment_bytes: _Uint32


class _StandingProposal(NamedTuple):
    """Follows the attachment in a standing group."""

    digest: _Uint32
    progress: SwarmProgress
    local_step: Count
    stage: Stage
    generation: Generation
    plan: RoundPlan


_HEADER_START = Packer(_HeaderStart)
_STANDING_PROPOSAL = Packer(_StandingProposal, without="plan.gradients")
_PLAN = Packer(RoundPlan, without="gradients")
_GRADIENT_PLAN = Packer(GradientPlan)  # follows either of the two in a round of gradients
HEADER_BYTES = _HEADER_START.size + _STANDING_PROPOSAL.size  # without a sample of updates


class AbortMessage(NamedTuple):
    """The sender gives up the all-reduce and names the peer that caused it."""

    blamed: Annotated[str, Field(max_length=100)]  # empty if unknown
    cause: Cause | None


class TensorInfo(NamedTuple):
    """The name, type and shape of a tensor in a state transfer."""

    name: _Text
    dtype: Annotated[str, Field(max_length=50)]  # torch's name, such as float32
    shape: Annotated[tuple[_Size, ...], Field(max_length=64)]


SectionName = Literal["parameters", "rest", "unaveraged", "answers"]  # see `swarm/network/sections.py`


class OfferRequest(NamedTuple):
    """Asks a donor to copy its model. The reply is a `TransferHeader`."""

    axis: _Axis | None = None  # of the group whose reference the sender wants as parameters
    is_whole: bool = True  # otherwise it wants only that reference


class ModelOrigin(NamedTuple):
    """What training the parameters of a transfer hold."""

    worth: Worth = Worth()
    reference_id: int = NO_REFERENCE  # if they are a group's reference
    round: _RoundOrNone = -1  # of its latest answer
    history: History | None = None  # if the donor waits in a round of gradients


class TransferHeader(NamedTuple):
    """Describes the model that a donor offers."""

    local_step: _Size
    is_current: bool
    layout: _Text
    num_elements: _Size
    unaveraged_tensors: tuple[TensorInfo, ...] | None  # None if the donor cannot send them
    optimizer_state: tuple[TensorInfo, ...]
    averaging_state: tuple[TensorInfo, ...]
    unaveraged_digest: _Text  # a receiver with the same digest skips these tensors
    digests: dict[SectionName, _Text]  # of the bytes
    generation: Generation = BUILT_GENERATION
    origin: ModelOrigin = ModelOrigin()
    groupmates: Annotated[tuple[PeerId, ...], Field(max_length=_MAX_GROUP_SIZE)] = ()  # have the same reference
    basis_bytes: _Size = 0  # see `StateTransfer.basis`


class BasisHeader(NamedTuple):
    """Precedes the blocks of a `BasisSource` in a transfer."""

    num_directions: Count
    side: Side
    shape: tuple[_Uint32, _Uint32, _Uint32]


BASIS_HEADER = Packer(BasisHeader)


class AnswersRequest(NamedTuple):
    """Asks which answers follow a reference. The reply is an `AnswerList`."""

    axis: _Axis
    reference_id: int
    after_round: _RoundOrNone = -1  # the donor first waits for the end of this round, if it is running
    last_id: int = NO_REFERENCE  # if given, they must lead to this reference


class AnswerInfo(NamedTuple):
    """Describes the answer of a past round."""

    reference_id: int  # before that round
    round: Count
    plan: RoundPlan
    group: Annotated[tuple[Count, ...], Field(max_length=_MAX_GROUP_SIZE)] = ()  # peer indices
    step_states: tuple[bytes, ...] = ()  # see `Header`


class AnswerList(NamedTuple):
    answers: Annotated[tuple[AnswerInfo, ...], Field(max_length=MAX_LISTED_ANSWERS)] | None  # None: they are gone


class PartRequest(NamedTuple):
    """Asks for a range of bytes, of the offered model or of answers."""

    section: SectionName
    begin: _Size
    end: _Size
    position: AnswersRequest  # the reference that the parameters must be, or that the answers follow


DownloadRequest = OfferRequest | AnswersRequest | PartRequest

_Form = TypeVar("_Form")


def to_wire(message: Any) -> bytes:
    packed: bytes = msgpack.packb(message)
    return packed


def from_wire(form: type[_Form], wire: bytes) -> _Form:
    """Parses a message of the type `form`. Raises MalformedMessageError."""
    return _validate(form, unpack_untrusted(wire))


def packet_to_wire(packet: Packet) -> bytes:
    message = packet.message
    is_list = isinstance(message, Records) and len(message.members) > 1
    body = zlib.compress(to_wire(message), 1) if is_list else message  # records have most of their fields in common
    kind = _MESSAGE_KINDS.index(type(message))
    return to_wire(_PacketHeader(packet.digest, packet.progress, packet.local_step, kind, body))


def packet_from_wire(wire: bytes) -> Packet:
    """Parses a packet. Raises MalformedMessageError."""
    header = from_wire(_PacketHeader, wire)
    body = header.message
    if isinstance(body, bytes):
        try:
            body = unpack_untrusted(zlib.decompressobj().decompress(body, _MAX_LIST_BYTES))
        except zlib.error:
            raise MalformedMessageError("it cannot be decompressed") from None
    return Packet(header.digest, header.progress, header.local_step, _validate(_MESSAGE_KINDS[header.kind], body))


def header_to_wire(header: Header) -> bytes:
    """Returns a multiple of four bytes, so that the float32 of a part that follows are aligned."""
    attachment, packet = header.attachment, header.proposal
    wire = _HEADER_START.pack(_HeaderStart(header.group_id, header.weight, len(attachment)))
    wire += attachment + bytes(-len(attachment) % 4)
    if packet is None:
        return wire

    proposal = packet.message
    assert isinstance(proposal, Proposal)
    assert proposal.plan is not None
    standing = _StandingProposal(
        packet.digest, packet.progress, packet.local_step, proposal.stage, proposal.generation, proposal.plan
    )
    return wire + _STANDING_PROPOSAL.pack(standing) + _gradient_plan_to_wire(proposal.plan)


def header_from_wire(wire: memoryview) -> tuple[Header, memoryview]:
    """Returns a header, and the bytes that follow it. Raises MalformedMessageError."""
    try:
        start, rest = _HEADER_START.unpack(wire)
        size = start.attachment_bytes
        attachment, rest = bytes(rest[:size]), rest[size + -size % 4 :]
        if not rest:
            return Header(start.group_id, start.weight, None, attachment), rest

        standing, rest = _STANDING_PROPOSAL.unpack(rest)
        plan, rest = _add_gradient_plan(standing.plan, rest)
    except ValueError as error:
        raise MalformedMessageError(f"it is no header: {error}") from None

    proposal = Proposal(standing.stage, plan=plan, generation=standing.generation)
    packet = Packet(standing.digest, standing.progress, standing.local_step, proposal)
    return Header(start.group_id, start.weight, packet, attachment), rest


def plan_to_wire(plan: RoundPlan) -> bytes:
    return _PLAN.pack(plan) + _gradient_plan_to_wire(plan)


def own_plan_from_wire(wire: bytes) -> RoundPlan:
    """Returns a plan from this peer's other process. It checks no ranges."""
    plan, rest = _PLAN.unpack(memoryview(wire), is_trusted=True)
    return _add_gradient_plan(plan, rest, is_trusted=True)[0] if rest else plan


def _gradient_plan_to_wire(plan: RoundPlan) -> bytes:
    return _GRADIENT_PLAN.pack(plan.gradients) if plan.format.kind == "gradients" else b""


def _add_gradient_plan(plan: RoundPlan, wire: memoryview, *, is_trusted: bool = False) -> tuple[RoundPlan, memoryview]:
    """Returns the complete plan, and the bytes that follow it. Raises ValueError."""
    if plan.format.kind != "gradients":
        return plan, wire
    gradients, rest = _GRADIENT_PLAN.unpack(wire, is_trusted=is_trusted)
    return plan._replace(gradients=gradients), rest


def _validate(form: type[_Form], value: Any) -> _Form:
    try:
        message: _Form = _type_adapter(form).validate_python(value, strict=True)  # type: ignore[arg-type]
    except ValidationError as error:
        raise MalformedMessageError(f"{form.__name__}: {error.errors()[0]['msg']}") from None
    return message


@functools.cache
def _type_adapter(form: Any) -> TypeAdapter[Any]:
    return TypeAdapter(form)


def unpack_untrusted(wire: bytes) -> Any:
    """Unpacks numbers, strings, bytes, tuples and dicts, and raises MalformedMessageError for anything else.

    Control characters in strings become question marks, because the strings may reach a terminal.
    """
    try:
        value = msgpack.unpackb(
            wire,
            use_list=False,
            max_str_len=_MAX_STRING_CHARS,
            max_array_len=_MAX_ITEMS,
            max_map_len=_MAX_ITEMS,
            max_ext_len=0,
        )
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise MalformedMessageError(f"it cannot be unpacked: {error}") from None
    try:
        return _sanitize_value(value)
    except RecursionError:  # msgpack allows deeper nesting than Python does
        raise MalformedMessageError("it is nested too deeply") from None


def _sanitize_value(value: Any) -> Any:
    match value:
        case str():
            return value if value.isprintable() else "".join(map(_replace_control_character, value))
        case int() if not -_MAX_INT <= value < _MAX_INT:
            raise MalformedMessageError("a number is too large")
        case dict():
            return {_sanitize_value(key): _sanitize_value(item) for key, item in value.items()}
        case tuple():
            return tuple(map(_sanitize_value, value))
    return value


def _replace_control_character(character: str) -> str:
    return character if character.isprintable() or character in "\n\t" else "?"
