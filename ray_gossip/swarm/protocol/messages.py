"""The messages between peers, and their serialization.

Parsing checks types, sizes and ranges, builds only plain values, and raises `MalformedMessageError` for anything else.
"""

from __future__ import annotations

import functools
import math
import struct
import zlib
from typing import Annotated, Any, Literal, NamedTuple, TypeVar, get_args

import msgpack
from pydantic import AfterValidator, Field, TypeAdapter, ValidationError

from ray_gossip.config.gossip import MAX_FRAGMENTS
from ray_gossip.events.causes import Cause
from ray_gossip.mixing.bit_budget import BIT_WIDTHS, mixed_share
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

MAX_RECORDS = 2000  # in one message; libp2p's daemon takes 2 MB
NUM_BUCKETS = 128  # into which a repair divides the members
MAX_LISTED_ANSWERS = 4096  # in one message
MAX_AXES = 32  # of a grid
MAX_NOTE_BYTES = 48 * 1024
NO_REFERENCE = -1  # the id of a reference that does not exist yet
SUMMARY_SKETCH_SIZE = 32  # estimates a distance with a standard deviation of at most 13 %
_SUMMARY_BYTES = 4 * (1 + SUMMARY_SKETCH_SIZE)
_MAX_LIST_BYTES = 2**22
_MAX_GROUP_SIZE = 10_000
_MAX_INT = 2**63  # TensorBoard accepts no larger integers
_MAX_STRING_CHARS = 2**20
_MAX_ITEMS = 100_000
GROUP_ID_BYTES = 20  # as hivemind's
_HEADER = struct.Struct(f"<{GROUP_ID_BYTES}sdII")
_PROPOSAL = struct.Struct("<7Q Iq QQQIQ BBqHHdd???IQIfq???d?B???xxx")  # aligned for the float32 that follows
_HISTORY = struct.Struct("<QQq")  # follows the proposal in a round of gradients
HEADER_BYTES = _HEADER.size + _PROPOSAL.size  # in a standing group, without a sample of updates

_Text = Annotated[str, Field(max_length=1000)]
_Size = Annotated[int, Field(ge=0)]
_Axis = Annotated[int, Field(ge=0, lt=MAX_AXES)]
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

    round: Annotated[int, Field(ge=-1, lt=2**53)]
    position: Count = 0


def _check_bit_width(bits: int) -> int:
    if bits not in BIT_WIDTHS:
        raise ValueError(f"{bits} bits")
    return bits


RoundKind = Literal[
    "weights",  # the members send their parameters in float32
    "exact",  # the same along all axes of the grid, which gives the mean of the swarm
    "common",  # they send their differences from a reference of the whole swarm
    "lasting",  # they send their differences from the group's previous mean
    "gradients",  # they hold one model, and send their gradients
]
ROUND_KINDS: tuple[RoundKind, ...] = get_args(RoundKind)


class RoundPlan(NamedTuple):
    """What a member sends in a round. The plan on which its group agrees describes the mean."""

    kind: RoundKind
    bits: Annotated[int, AfterValidator(_check_bit_width)]
    reference_id: int  # equal only for equal references. With gradients, the reference is the model
    first_stripe: Annotated[int, Field(ge=0, lt=MAX_FRAGMENTS)]  # of its fragment; 0 if that is everything
    num_stripes: Annotated[int, Field(ge=1, le=MAX_FRAGMENTS)]
    bit_budget: Annotated[float, Field(ge=0, le=32)]  # for each parameter, that it wants for the group's next round
    interval_s: Annotated[float, Field(ge=0, allow_inf_nan=False)] = 0.0  # of the sender's rounds; a group's shortest
    is_behind: bool = False  # it has the weight 0, unless all senders are behind; see `weigh_by_worth`
    is_listening: bool = (
        False  # it sends nothing, and has room for an answer of `bits`; see `swarm/network/listening.py`
    )
    is_sampled: bool = True  # its message holds the norm and a sketch of its parameters
    trained_ms: Annotated[int, Field(ge=0, lt=2**32)] = 0  # for its gradients. A group agrees on the sum
    # These three are 0 unless steps wait for slower members (`swarm/pacing/`). A group agrees on the largest of each.
    step: Count = 0
    interval_steps: Annotated[int, Field(ge=0, lt=2**32)] = 0  # until the next round
    step_s: Annotated[float, Field(ge=0, allow_inf_nan=False)] = 0.0

    previous_id: int = NO_REFERENCE  # of its reference, if it has the answer since; see `find_holders`
    asks_to_rebuild: bool = False  # it cannot get its group's reference
    has_new_grid: bool = False  # all groups have just changed
    begins_iteration: bool = True  # new members can start with this round of gradients; see `ScriptModels`
    share: Annotated[float, Field(gt=0, le=1)] = 1.0  # the values of its message, relative to the parameters
    is_low_rank: bool = False  # each stripe is a direction; see `swarm/codec/tiles.py`
    side: Annotated[int, Field(ge=0, le=1)] = 0  # the same
    is_probe: bool = False  # it is as small as possible, to measure the latency; see `BitBudget`
    allows_low_rank: bool = False  # in the group's next round, which needs all members' consent
    is_returning: bool = False  # it has caught up, but not averaged since; see `CatchUp.describe`
    second_moments: tuple[Count, Count] = (0, 0)  # the range of the parameters whose second moments it sends
    worth: Worth = Worth()  # of its model, in a round of weights
    history: History | None = None  # the same in a round of gradients

    def is_outdated_by(self, best: Worth) -> bool:
        return not self.is_listening and self.worth.is_outdated_by(best)

    @property
    def bits_per_parameter(self) -> float:
        """What the round costs, for each parameter of the whole model."""
        return self.bits * self.share

    @property
    def mixed_share(self) -> float:
        """How much of the model the round mixes."""
        return mixed_share(self.share, is_low_rank=self.is_low_rank)

    @property
    def rank(self) -> int | None:
        return self.num_stripes if self.is_low_rank else None

    @property
    def is_lasting(self) -> bool:
        """Whether the group will meet again, and its mean moves the reference."""
        return self.kind == "lasting"

    @property
    def keeps_residual(self) -> bool:
        """Whether the same group meets again, and can then make up for the rounding of this mean."""
        return self.kind in ("lasting", "gradients")

    @property
    def is_relative(self) -> bool:
        """Whether each member gets the mean minus its own part, because the group cannot use a rounded mean."""
        return self.bits < 32 and not self.keeps_residual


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
    digest: int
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


class ConnectReply(NamedTuple):
    """The answer to `ConnectRequest`: the port and the key of the connection. Port 0 means that none is possible."""

    port: Annotated[int, Field(ge=0, le=65535)]
    key: Annotated[bytes, Field(min_length=16, max_length=16)]
    max_connections: Annotated[int, Field(ge=1, le=16)] = 1  # that the dialer may open to this port, if it is far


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
    update_sample: bytes = b""  # see `mixing/update_samples.py`
    step_state: bytes = b""  # in a round of gradients; see `swarm/gradients/step_state.py`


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


_Form = TypeVar("_Form")


def to_wire(message: Any) -> bytes:
    packed: bytes = msgpack.packb(message)
    return packed


def from_wire(form: type[_Form], wire: bytes) -> _Form:
    """Parses a message of the type `form`. Raises MalformedMessageError."""
    return _validate(form, unpack_untrusted(wire))


def packet_to_wire(packet: Packet) -> bytes:
    digest, progress, local_step, message = packet
    is_list = isinstance(message, Records) and len(message.members) > 1
    body = zlib.compress(to_wire(message), 1) if is_list else message  # records have most of their fields in common
    return to_wire((digest, progress, local_step, _MESSAGE_KINDS.index(type(message)), body))


def packet_from_wire(wire: bytes) -> Packet:
    """Parses a packet. Raises MalformedMessageError."""
    digest, progress, local_step, kind, message = from_wire(_PacketHeader, wire)
    if isinstance(message, bytes):
        try:
            message = unpack_untrusted(zlib.decompressobj().decompress(message, _MAX_LIST_BYTES))
        except zlib.error:
            raise MalformedMessageError("it cannot be decompressed") from None
    return Packet(digest, progress, local_step, _validate(_MESSAGE_KINDS[kind], message))


def header_to_wire(header: Header) -> bytes:
    """Packs a header by hand, because msgpack and pydantic would take longer than the rest of a small round."""
    extra = header.update_sample + header.step_state
    wire = _HEADER.pack(header.group_id, header.weight, len(header.update_sample), len(extra))
    wire += extra + bytes(-len(extra) % 4)
    if header.proposal is None:
        return wire
    digest, progress, local_step, proposal = header.proposal
    assert isinstance(proposal, Proposal)
    assert proposal.plan is not None
    kind, *numbers, moments, worth, history = proposal.plan
    counts = *progress, local_step, *proposal.stage, *moments
    wire += _PROPOSAL.pack(*counts, digest, proposal.generation, *worth, ROUND_KINDS.index(kind), *numbers)
    return wire if history is None else wire + _HISTORY.pack(*history)


def header_from_wire(wire: memoryview) -> tuple[Header, memoryview]:
    """Returns a header, and the bytes that follow it. Raises MalformedMessageError."""
    try:
        group_id, weight, sample_size, size = _HEADER.unpack_from(wire)
        if not 0 <= weight < math.inf:
            raise MalformedMessageError("its weight is out of range")
        extra, rest = bytes(wire[_HEADER.size :][:size]), wire[_HEADER.size + size + -size % 4 :]
        sample, step_state = extra[:sample_size], extra[sample_size:]
        if not rest:
            return Header(group_id, weight, None, sample, step_state), rest

        fields, rest = _PROPOSAL.unpack_from(rest), rest[_PROPOSAL.size :]
        latest_round, max_step, local_step, round, position, begin, end, digest, generation = fields[:9]
        worth, kind = Worth._make(fields[9:14]), fields[14]
        history = None
        if ROUND_KINDS[kind] == "gradients":
            history, rest = History._make(_HISTORY.unpack_from(rest)), rest[_HISTORY.size :]
        plan = RoundPlan._make((ROUND_KINDS[kind], *fields[15:], (begin, end), worth, history))
    except (struct.error, IndexError):
        raise MalformedMessageError("it is no header") from None
    has_fragment = plan.bits in BIT_WIDTHS and plan.first_stripe < MAX_FRAGMENTS >= plan.num_stripes > 0
    has_fragment &= plan.side < 2
    has_counts = max(*fields[:7], *worth, plan.step) < 2**53 and BUILT_GENERATION <= generation < 2**53
    has_counts &= history is None or max(history.trained_ms, history.round) < 2**53
    has_times = 0 <= plan.interval_s < math.inf and 0 <= plan.step_s < math.inf
    if not (has_fragment and has_counts and has_times and 0 <= plan.bit_budget <= 32 and 0 < plan.share <= 1):
        raise MalformedMessageError("a number is out of range")
    proposal = Proposal(Stage(round, position), (), (), False, plan, generation)
    packet = Packet(digest, SwarmProgress(latest_round, max_step), local_step, proposal)
    return Header(group_id, weight, packet, sample, step_state), rest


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
