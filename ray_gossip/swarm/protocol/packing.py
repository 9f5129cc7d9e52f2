"""Packs a named tuple into a fixed number of bytes, which follow from its annotations.

    class Example(NamedTuple):
        kind: Literal["weights", "gradients"]          1 byte, the position among the choices
        rank: Annotated[int, Field(ge=1, le=1000)]     2 bytes, the smallest integer that holds the range
        share: Annotated[float, Field(gt=0, le=1)]     8 bytes
        worth: Worth                                   the fields of that named tuple

pydantic checks the same annotations after unpacking, as it does for the messages that travel as msgpack.
"""

from __future__ import annotations

import functools
import struct
from operator import itemgetter
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypeVar, get_args, get_origin, get_type_hints

from pydantic import Field, TypeAdapter, ValidationError
from pydantic.fields import FieldInfo

_Record = TypeVar("_Record", bound=tuple[Any, ...])

_INTEGER_RANGES = {"B": range(2**8), "H": range(2**16), "I": range(2**32), "q": range(-(2**63), 2**63)}
_new_tuple = tuple.__new__  # twice as fast as a named tuple's constructor


class _Tuple(NamedTuple):
    form: Any  # its class
    paths: list[str]  # of its fields, which must be at least two


class Packer(Generic[_Record]):
    """Converts between one type of named tuple and its bytes.

    It works out all positions once, because a walk through the fields would take longer than a small all-reduce.

    Args:
        without: the path of a field that is not sent, such as `plan.gradients`. The receiver gets its default.

    Attributes:
        size: the number of bytes, a multiple of four.
    """

    def __init__(self, form: type[_Record], *, without: str | None = None) -> None:
        self._without = without
        # By path, which is "" for the record itself:
        self._tuples: dict[str, _Tuple] = {}  # outer ones first
        self._plain: dict[str, Any] = {}  # the annotations of the values that travel
        self._choices: dict[str, tuple[str, ...]] = {}  # of literals
        self._defaults: dict[str, Any] = {}
        self._add_field("", form)

        codes = "<" + "".join(map(_choose_struct_code, self._plain.values()))
        self._struct = struct.Struct(codes + "x" * (-struct.calcsize(codes) % 4))
        self.size = self._struct.size

        # `pack` begins a list with the record, and appends the fields of each tuple.
        paths = ["", *(path for each in self._tuples.values() for path in each.paths)]
        self._positions_of_tuples = [paths.index(path) for path in self._tuples]
        self._choices_to_pack = [(paths.index(path), choices) for path, choices in self._choices.items()]
        self._select_plain = itemgetter(*map(paths.index, self._plain))

        # `unpack` begins a list with the plain values, and appends each tuple, inner ones first.
        paths = [*self._plain, *self._defaults, *reversed(self._tuples)]
        self._choices_to_unpack = [(paths.index(path), choices) for path, choices in self._choices.items()]
        self._tuples_to_build = [
            (each.form, itemgetter(*map(paths.index, each.paths))) for each in reversed(self._tuples.values())
        ]

    def pack(self, record: _Record) -> bytes:
        values: list[Any] = [record]
        for position in self._positions_of_tuples:
            values += values[position]
        for position, choices in self._choices_to_pack:
            values[position] = choices.index(values[position])
        return self._struct.pack(*self._select_plain(values))

    def unpack(self, wire: memoryview, *, is_trusted: bool = False) -> tuple[_Record, memoryview]:
        """Returns the record with which `wire` begins, and the bytes that follow it.

        Args:
            is_trusted: this peer has packed it, so its ranges need no check.

        Raises:
            ValueError: there are too few bytes, or a value is out of its range.
        """
        if len(wire) < self.size:
            raise ValueError("it is too short")
        flat = self._struct.unpack_from(wire)
        if not is_trusted:
            try:
                self._validator.validate_python(flat)
            except ValidationError as error:
                first = error.errors()[0]
                path = list(self._plain)[int(first["loc"][0])]
                raise ValueError(f"{path}: {first['msg']}") from None

        values = [*flat, *self._defaults.values()]
        for position, choices in self._choices_to_unpack:
            values[position] = choices[values[position]]
        for form, select_fields in self._tuples_to_build:
            values.append(_new_tuple(form, select_fields(values)))
        return values[-1], wire[self.size :]

    def _add_field(self, path: str, annotation: Any) -> None:
        if fields := _list_fields(annotation):
            paths = {name: f"{path}.{name}" if path else name for name in fields}
            self._tuples[path] = _Tuple(get_origin(annotation) or annotation, list(paths.values()))
            for name, inner in fields.items():
                if paths[name] == self._without:
                    self._defaults[paths[name]] = annotation._field_defaults[name]
                else:
                    self._add_field(paths[name], inner)
        elif get_origin(annotation) is Literal:
            self._choices[path] = get_args(annotation)
            self._plain[path] = Annotated[int, Field(ge=0, lt=len(self._choices[path]))]
        else:
            self._plain[path] = annotation

    @functools.cached_property
    def _validator(self) -> Any:
        """Checks all plain values in one call. Nested named tuples would take several times as long."""
        form: Any = tuple.__class_getitem__(tuple(self._plain.values()))
        return TypeAdapter(form).validator


def _list_fields(annotation: Any) -> dict[str, Any]:
    """Returns the annotations within a tuple by name, or nothing for a plain value."""
    if get_origin(annotation) is tuple:
        return {str(position): each for position, each in enumerate(get_args(annotation))}
    return get_type_hints(annotation, include_extras=True) if hasattr(annotation, "_fields") else {}


def _choose_struct_code(annotation: Any) -> str:
    field = FieldInfo.from_annotation(annotation)

    def find_limit(name: str, default: int) -> int:
        return next((getattr(each, name) for each in field.metadata if hasattr(each, name)), default)

    if field.annotation is bool:
        return "?"
    if field.annotation is float:
        return "d"
    if field.annotation is bytes:
        return f"{find_limit('max_length', 0)}s"

    assert field.annotation is int, f"{annotation} has no fixed size"
    widest = _INTEGER_RANGES["q"]
    lowest = find_limit("ge", widest.start)
    highest = find_limit("le", find_limit("lt", widest.stop) - 1)
    return next(code for code, values in _INTEGER_RANGES.items() if lowest in values and highest in values)
