"""Keys that name something of the user's own: `factory` in place of `name`, and its `args`."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from typing import Annotated, Any

from pydantic import BeforeValidator

from ray_gossip.config.error_text import shown

_MAX_DEPTH = 32


def name_or_factory(values: Any) -> Any:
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
        check_function(factory, called="factory=")


def check_function(path: str, *, called: str = "") -> None:
    """Raises ValueError unless `path` has the form package.module:function."""
    if not re.fullmatch(r"[^\W\d]\w*(\.[^\W\d]\w*)*:[^:\s]+", path):
        raise ValueError(f"{called}{path} should be package.module:function")


def no_args_without(factory: str | None, args: Mapping[str, Any]) -> None:
    """Raises ValueError if there are arguments but no factory."""
    if args and factory is None:
        raise ValueError(f"args={shown(args)} are for a factory; set factory, or leave them out")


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
        f"{key.lstrip('.') or 'the value'}={shown(value)} is not plain data: expected a finite number, a string, true, "
        "false, null, or a list or string-keyed mapping of these"
    )


Args = Annotated[dict[str, Any], BeforeValidator(_to_plain_data)]
