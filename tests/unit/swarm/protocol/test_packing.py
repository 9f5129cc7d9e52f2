"""The bytes of a named tuple, and the checks of its values, follow from its annotations."""

import math
from typing import Annotated, Literal, NamedTuple

import pytest
from pydantic import Field

from ray_gossip.swarm.protocol.packing import Packer


class Inner(NamedTuple):
    span: tuple[Annotated[int, Field(ge=0, le=256)], int]
    share: Annotated[float, Field(gt=0, le=1)]


class Outer(NamedTuple):
    kind: Literal["first", "second"]
    inner: Inner
    rank: Annotated[int, Field(ge=1, lt=256)]
    is_set: bool
    last: Inner = Inner((0, 0), 1.0)


RECORD = Outer("second", Inner((256, -(2**63)), 0.5), 255, True, Inner((1, 2), 0.25))


def test_each_field_takes_the_fewest_bytes_that_hold_its_range():
    assert Packer(Inner).size == (2 + 8 + 8) + 2  # and padding
    assert Packer(Outer, without="last").size == (1 + 18 + 1 + 1) + 3


def test_nested_records_return_with_their_types():
    packer = Packer(Outer)
    record, rest = packer.unpack(memoryview(packer.pack(RECORD) + b"rest"))
    assert (record, rest) == (RECORD, b"rest")
    assert (type(record), type(record.inner), type(record.inner.span)) == (Outer, Inner, tuple)


def test_field_that_is_not_sent_gets_its_default():
    packer = Packer(Outer, without="last")
    record, _ = packer.unpack(memoryview(packer.pack(RECORD)))
    assert record == RECORD._replace(last=Inner((0, 0), 1.0))


@pytest.mark.parametrize(
    ("change", "name"),
    [
        ({"rank": 0}, "rank"),
        ({"inner": Inner((257, 0), 0.5)}, "inner.span.0"),
        ({"last": Inner((0, 0), math.nan)}, "last.share"),
    ],
)
def test_error_names_the_value_that_is_out_of_range(change, name):
    packer = Packer(Outer)
    with pytest.raises(ValueError, match=f"^{name}: "):
        packer.unpack(memoryview(packer.pack(RECORD._replace(**change))))


def test_unknown_choice_and_missing_bytes_are_errors():
    packer = Packer(Outer)
    wire = packer.pack(RECORD)
    with pytest.raises(ValueError, match=r"^kind: "):
        packer.unpack(memoryview(b"\2" + wire[1:]))
    with pytest.raises(ValueError, match="too short"):
        packer.unpack(memoryview(wire[:-1]))
