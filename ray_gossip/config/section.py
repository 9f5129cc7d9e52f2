"""The base class of config sections, and the field types and validators that they share."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, Any, ClassVar, Literal, get_args, get_origin

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, ValidationInfo, field_validator

from ray_gossip.config.data_sources import DATA_SOURCES
from ray_gossip.config.error_text import masked_repr, walk_keys

_MAX_DEPTH = 32  # of nested `args`
BUILT_IN_ARGS: dict[str, tuple[str, ...]] = {"gpt": ("width", "num_layers")}
BUILT_IN_ARGS |= {name: source.args for name, source in DATA_SOURCES.items() if source.args}


@dataclass(frozen=True)
class Meaning:
    """Flags of a config key, set on its field or as the default of its section."""

    shared: bool = False
    """All peers must have the same value, because it determines the groups or what they exchange. It is part of the
    swarm settings."""
    changeable: bool = False
    """The value may change when a run continues from a saved state, as in population based training."""
    option: bool = False
    """The key is also an option of every command that takes a config."""


# General bounds. A key that needs narrower ones sets its own.
Seconds = Annotated[float, Field(ge=0.001, le=1_000_000)]  # timers count milliseconds in 31 bits
Peers = Annotated[int, Field(ge=1, le=10_000)]
UNLIMITED = 1_000_000_000  # the largest count, which stands for no limit
Count = Annotated[int, Field(ge=0, le=UNLIMITED)]  # of steps, rounds, samples
Positive = Annotated[int, Field(ge=1, le=UNLIMITED)]


class Section(BaseModel):
    """Base class of all sections. Instances are frozen, and unknown keys are errors."""

    meaning: ClassVar[Meaning] = Meaning()  # the default for this section's keys
    model_config = ConfigDict(frozen=True, extra="forbid", use_attribute_docstrings=True, allow_inf_nan=False)

    @field_validator("*", mode="before")
    @classmethod
    def _allow_empty_section(cls, value: Any, info: ValidationInfo) -> Any:
        """Accepts a section, mapping or list whose entries are all commented out, which YAML reads as null."""
        if value is not None:
            return value
        default = cls.model_fields[info.field_name or ""].get_default(call_default_factory=True)
        return default if isinstance(default, Section) or default in ({}, ()) else None

    @field_validator("*", mode="before")
    @classmethod
    def _reject_bool_for_non_bool_field(cls, value: Any, info: ValidationInfo) -> Any:
        """Rejects booleans for other types: YAML reads yes and on as true, which Python would accept as 1."""
        annotation = cls.model_fields[info.field_name or ""].annotation
        allowed = annotation, *get_args(annotation)
        if isinstance(value, bool) and bool not in allowed and (value or Literal[False] not in allowed):
            fix = f"; write one of {', '.join(get_args(annotation))}" if get_origin(annotation) is Literal else ""
            raise ValueError(f"this key does not take true or false, got {str(value).lower()}{fix}")
        return value

    @field_validator("*", mode="before")
    @classmethod
    def _accept_choice_in_any_case(cls, value: Any, info: ValidationInfo) -> Any:
        if not isinstance(value, str | list | tuple):
            return value
        choices = {each.lower(): each for each in _choices_of(cls.model_fields[info.field_name or ""].annotation)}
        if isinstance(value, str):
            return choices.get(value.lower(), value)
        return (
            [choices.get(each.lower(), each) if isinstance(each, str) else each for each in value] if choices else value
        )


def _choices_of(annotation: Any) -> list[str]:
    """Returns the words of each `Literal` within a type."""
    if get_origin(annotation) is Literal:
        return [each for each in get_args(annotation) if isinstance(each, str)]
    return [choice for each in get_args(annotation) for choice in _choices_of(each)]


def flags_by_key(schema: type[BaseModel]) -> dict[str, Meaning]:
    """Returns the flags of each dotted key of a schema."""
    found: dict[str, Meaning] = {}
    for key, field, section in walk_keys(schema):
        declared = [each for each in field.metadata if isinstance(each, Meaning)]
        found[key] = declared[0] if declared else getattr(section, "meaning", Meaning())
    return found


def unset_name_if_factory(values: Any) -> Any:
    """Unsets the default `name` if `factory` is set. Raises ValueError if both were given."""
    if isinstance(values, dict) and values.get("factory") is not None:
        if values.get("name") is not None:
            raise ValueError(f"name={values['name']} and factory={values['factory']} are both set; keep one of them")
        values = {**values, "name": None}
    return values


def check_factory(name: str | None, factory: str | None) -> None:
    """Raises ValueError if neither is set, or if `factory` is malformed."""
    if name is None and factory is None:
        raise ValueError("neither name nor factory is set; set one of them")
    if factory is not None:
        check_function_path(factory, called="factory=")


def check_function_path(path: str, *, called: str = "") -> None:
    """Raises ValueError unless `path` has the form package.module:function."""
    if not re.fullmatch(r"[^\W\d]\w*(\.[^\W\d]\w*)*:[^:\s]+", path):
        raise ValueError(f"{called}{path} should be package.module:function")


def check_args(name: str | None, factory: str | None, args: Mapping[str, Any]) -> None:
    """Raises ValueError for arguments that a built-in model or data set does not take."""
    known = BUILT_IN_ARGS.get(name or "")
    if args and factory is None and known is None:
        raise ValueError(f"args={masked_repr(args)} are for a factory; set factory, or leave them out")
    for key in args if known else ():
        if key not in (known or ()):
            raise ValueError(f"name={name} takes no args.{key}; it takes {', '.join(known or ())}")


def _to_plain_data(value: Any, *, key: str = "", depth: int = 0) -> Any:
    """Returns the value with tuples as lists. Raises ValueError for anything that JSON and YAML cannot store."""
    match value:
        case None | bool():
            return value
        case str() if value == value.encode(errors="ignore").decode():
            return value
        case int() if -(2**63) <= value < 2**63:
            return value
        case float() if math.isfinite(value):
            return value
        case list() | tuple() if depth < _MAX_DEPTH:
            return [_to_plain_data(each, key=f"{key}[{index}]", depth=depth + 1) for index, each in enumerate(value)]
        case dict() if depth < _MAX_DEPTH and all(isinstance(_to_plain_data(name), str) for name in value):
            return {name: _to_plain_data(each, key=f"{key}.{name}", depth=depth + 1) for name, each in value.items()}
    raise ValueError(
        f"{key.lstrip('.') or 'the value'}={masked_repr(value, key)} is not "
        "plain data: expected a finite number, a string, "
        "true, false, null, or a list or string-keyed mapping of these"
    )


Args = Annotated[dict[str, Any], BeforeValidator(_to_plain_data)]
