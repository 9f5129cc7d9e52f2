"""The text of `ray-gossip keys`: each key with its default, its allowed values and its description."""

from __future__ import annotations

import re
import shutil
import textwrap
from collections.abc import Sequence
from pathlib import Path
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin

from annotated_types import Ge, Gt, Le, Lt
from pydantic import BaseModel
from pydantic.fields import FieldInfo

from ray_gossip.config.error_text import suggest_names, walk_keys
from ray_gossip.errors import ConfigError

# The keys that most people set. They are listed first, and docs/keys.md has a table of them.
USUAL_KEYS = (
    "seed",
    *("swarm.num_peers", "swarm.min_peers", "swarm.cpus_per_peer", "swarm.gpus_per_peer"),
    *("gossip.group_size", "gossip.alpha", "gossip.steps", "gossip.compression"),
    *("data.name", "data.factory", "data.args"),
    *("data.root", "data.image_size", "data.download", "data.batch_size"),
    *("model.name", "model.pretrained", "model.factory", "model.args"),
    *("optimizer.name", "optimizer.lr", "optimizer.weight_decay", "optimizer.schedule", "optimizer.warmup_steps"),
    *("train.epochs", "train.steps", "train.loop", "train.loop_args"),
    *("train.eval_every", "train.precision", "train.accumulate"),
    "checkpoint.every_s",
)

_MAX_WIDTH = 100  # characters
_TYPE_NAMES = {int: "integer", float: "number", str: "text", bool: "true | false", Path: "path"}
_BOUNDS = {Ge: ("from", "ge"), Gt: ("above", "gt"), Le: ("to", "le"), Lt: ("to below", "lt")}


def describe_keys(schema: type[BaseModel], prefix: str = "") -> str:
    """Describes all keys that begin with `prefix`, the usual ones first. Raises ConfigError if there is none.

    A name without its section, such as `lr`, selects the keys of that name in all sections.
    """
    fields = {key: field for key, field, _ in walk_keys(schema)}
    chosen = {key: field for key, field in fields.items() if key == prefix or _has_key_prefix(key, prefix)}
    if not chosen:
        chosen = {key: field for key, field in fields.items() if key.endswith(f".{prefix}")}
    if not chosen:
        sections = {key.partition(".")[0] for key in fields}
        raise ConfigError(
            f"no key begins with {prefix}; {suggest_names(prefix, [*fields] if '.' in prefix else sections)}"
        )
    width = min(_MAX_WIDTH, shutil.get_terminal_size().columns)
    usual = [_describe_key(key, field, width) for key, field in chosen.items() if key in USUAL_KEYS]
    others = [_describe_key(key, field, width) for key, field in chosen.items() if key not in USUAL_KEYS]
    if usual and others:
        return "\n\n".join(["# The usual keys", *usual, "# The other keys", *others])
    return "\n\n".join(usual or others)


def describe_default(field: FieldInfo) -> str | None:
    """Returns the default as a user would write it, or None if the key is unset."""
    default = field.get_default(call_default_factory=True)
    return None if default is None else _format_value(default)


def describe_values(field: FieldInfo) -> str:
    return _describe_type(field.annotation, field.metadata)


def _has_key_prefix(key: str, prefix: str) -> bool:
    return not prefix or key.startswith(f"{prefix.rstrip('.')}.") or ("." in prefix and key.startswith(prefix))


def _describe_key(key: str, field: FieldInfo, width: int) -> str:
    default = describe_default(field)
    text = " ".join((field.description or "").split())
    values = describe_values(field)
    head = f"{key}={default}" if default is not None else key
    return "\n".join([f"{head}    ({values})", *textwrap.wrap(text, width, **_WRAP_OPTIONS)])


_WRAP_OPTIONS: dict[str, Any] = {
    "initial_indent": "    ",
    "subsequent_indent": "    ",
    "break_on_hyphens": False,
    "break_long_words": False,
}


def _describe_type(annotation: Any, metadata: Sequence[Any] = ()) -> str:
    """Describes the values of a type in words, with the bounds that `metadata` holds."""
    if get_origin(annotation) is Annotated:
        inner, *extras = get_args(annotation)
        bounds = [each for extra in extras for each in (extra.metadata if isinstance(extra, FieldInfo) else [extra])]
        return _describe_type(inner, [*metadata, *bounds])
    if get_origin(annotation) is Literal:
        return " | ".join(map(str, get_args(annotation)))
    if get_origin(annotation) in (Union, UnionType):
        options = [_describe_type(each, metadata) for each in get_args(annotation) if each is not NoneType]
        return " | ".join([*options, "unset"] if NoneType in get_args(annotation) else options)
    if get_origin(annotation) is tuple:
        return f"list of: {_describe_type(get_args(annotation)[0])}"
    if get_origin(annotation) is dict:
        return "mapping"
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        return f"mapping of {', '.join(annotation.model_fields)}"
    name = _TYPE_NAMES.get(annotation, str(getattr(annotation, "__name__", annotation)))
    return " ".join([name, *_describe_bounds(metadata)])


def _describe_bounds(metadata: Sequence[Any]) -> list[str]:
    """Returns the lower and the upper bound in words, such as ["from 1", "to 16"]."""
    return [
        f"{word} {_format_bound(getattr(bound, attribute))}"
        for bound_class, (word, attribute) in _BOUNDS.items()
        for bound in metadata
        if isinstance(bound, bound_class)
    ]


def _format_value(value: Any) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, tuple):
        return f"[{', '.join(map(_format_value, value))}]"
    return str(value)


def _format_bound(bound: float) -> str:
    """Formats a bound without rounding it: 1,000, 4,294,967,295, but 1e9."""
    short = re.sub(r"e\+?(-?)0*", r"e\1", f"{bound:g}")
    return short if "e" in short and float(short) == bound else f"{bound:,}".removesuffix(".0")
