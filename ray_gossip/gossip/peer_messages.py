"""The messages between peers, and their serialization.

Parsing checks types, sizes and ranges, builds only plain values, and raises `MalformedMessageError` for anything else.
"""

from __future__ import annotations

from typing import Annotated, Any, NamedTuple, TypeVar

import msgpack
from pydantic import Field, TypeAdapter, ValidationError

from ray_gossip.events.causes import Cause

_MAX_INT = 2**63  # TensorBoard accepts no larger integers
_MAX_STRING_CHARS = 2**20
_MAX_ITEMS = 100_000

_Text = Annotated[str, Field(max_length=1000)]
_PeerId = Annotated[str, Field(min_length=1, max_length=100)]
_Size = Annotated[int, Field(ge=0)]
_Round = Annotated[int, Field(ge=-1)]
_Wait = Annotated[float, Field(ge=0, le=1e7)]  # seconds
_Group = Annotated[tuple[_PeerId, ...], Field(max_length=10_000)]
_Stage = tuple[bool, _Round, Annotated[int, Field(ge=0, le=1000)]]


class MalformedMessageError(ValueError):
    """The received bytes are not a valid message of the expected type."""


class MeetRequest(NamedTuple):
    """A member arrives at a meeting. Sent to the group leader."""

    stage: _Stage
    group: _Group
    skip_cause: Cause | None
    reference_id: int
    due_in_s: _Wait
    wait_s: _Wait


class MeetReply(NamedTuple):
    """The leader's answer to `MeetRequest`: the members that average together."""

    present: _Group
    absent: dict[_PeerId, Cause]
    reference_ids: tuple[int, ...]
    latest_absent_round: _Round
    moved_to: Annotated[str, Field(max_length=100)]


class ProbeRequest(NamedTuple):
    """Asks whether a peer is coming to a stage, and calls it there if `is_call_to_round` is set."""

    stage: _Stage
    is_call_to_round: bool


class ProbeReply(NamedTuple):
    """The answer to `ProbeRequest`; see `ProbeAnswer`."""

    cause: Cause | None
    round: _Round
    is_leader: bool


class ReadyMessage(NamedTuple):
    """The sender is ready to average with this group, or withdraws."""

    stage: _Stage
    group: Annotated[bytes, Field(min_length=16, max_length=16)]  # a digest of the group, and its all-reduce id
    reference_id: int
    is_ready: bool = True


class ConnectRequest(NamedTuple):
    """Requests a direct connection to the IP address at which the sender sees the receiver."""

    address: _Text  # empty: the sender only wants the key for a libp2p stream
    is_successor: bool = False  # the connection is to replace a stream that is in use


class ConnectReply(NamedTuple):
    """The answer to `ConnectRequest`: the port and the key of the connection. Port 0 means that none is possible."""

    port: Annotated[int, Field(ge=0, le=65535)]
    key: Annotated[bytes, Field(min_length=16, max_length=16)]


class AllReduceHeader(NamedTuple):
    """The header that a member sends before its parts of an all-reduce."""

    group_id: bytes
    size: _Size  # elements of the state
    weight: Annotated[float, Field(ge=0, allow_inf_nan=False)]
    will_switch: bool = False  # the sender has a direct connection that can replace this libp2p stream afterwards


class AbortMessage(NamedTuple):
    """The sender gives up the all-reduce and names the peer that caused it."""

    blamed: Annotated[str, Field(max_length=100)]  # empty if unknown
    cause: Cause | None


class TensorInfo(NamedTuple):
    """The name, type and shape of a tensor in a state transfer."""

    name: _Text
    dtype: Annotated[str, Field(max_length=50)]  # torch's name, such as float32
    shape: Annotated[tuple[_Size, ...], Field(max_length=64)]


class TransferHeader(NamedTuple):
    """The header of a state transfer. The tensors follow in chunks."""

    local_step: _Size
    is_current: bool
    layout: _Text
    num_elements: _Size
    unaveraged_tensors: tuple[TensorInfo, ...] | None  # None if the donor cannot send them
    optimizer_state: tuple[TensorInfo, ...]
    unaveraged_digest: _Text  # a digest of the rest; a receiver with the same digest stops before it
    averaging_state_size: _Size  # elements of the averaging state, sent between the state and the optimizer's memory


Message = TypeVar(
    "Message",
    MeetRequest,
    MeetReply,
    ProbeRequest,
    ProbeReply,
    ReadyMessage,
    ConnectRequest,
    ConnectReply,
    AllReduceHeader,
    AbortMessage,
    TransferHeader,
)
_FORMS: dict[Any, TypeAdapter[Any]] = {form: TypeAdapter(form) for form in Message.__constraints__}


def to_wire(message: Any) -> bytes:
    packed: bytes = msgpack.packb(message)
    return packed


def from_wire(form: type[Message], wire: bytes) -> Message:
    """Parses a message of the type `form`. Raises MalformedMessageError."""
    try:
        message: Message = _FORMS[form].validate_python(unpack_untrusted(wire), strict=True)
    except ValidationError as error:
        raise MalformedMessageError(f"{form.__name__}: {error.errors()[0]['msg']}") from None
    return message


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
    return _sanitize_value(value)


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
