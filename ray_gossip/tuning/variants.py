"""Reads `tune.variants`: bundles of config keys with a name. Imports nothing heavy."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from ray_gossip.config.error_text import dotted_keys, masked_repr
from ray_gossip.config.loading import EXCLUSIVE_KEYS, check_key
from ray_gossip.config.schema import Config
from ray_gossip.errors import ConfigError

_MAX_VARIANTS = 100
_MAX_NAME_LENGTH = 60
_EXAMPLE = "{gossip: {}, pairs: {gossip.group_size: 2}}"


def parse_variants(tree: Any) -> dict[str, dict[str, Any]]:
    """Returns the dotted keys of each variant. Raises ValueError, but does not check their values."""
    tree = {} if tree is None else tree
    if not isinstance(tree, Mapping):
        raise ValueError(f"expected names with their keys, such as {_EXAMPLE}, got {masked_repr(tree)}")
    if len(tree) > _MAX_VARIANTS:
        raise ValueError(f"there are {len(tree):,} variants, above {_MAX_VARIANTS}; put a range of values into space:")

    variants = {}
    for name, keys in tree.items():
        if not (name.strip() and name.isprintable() and len(name) <= _MAX_NAME_LENGTH):
            raise ValueError(f"the name {masked_repr(name)} must have 1 to {_MAX_NAME_LENGTH} printable characters")
        if not isinstance(keys, Mapping | None):
            raise ValueError(f"{name}={masked_repr(keys, name)} must be a name with its keys, as in {_EXAMPLE}")
        variants[name] = dict(_flatten(keys or {}))
        _check_keys(name, variants[name])
    return variants


def _flatten(tree: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yields dotted keys. The entries of `args` are keys too, so a variant keeps the config's other arguments."""
    for name, value in tree.items():
        key = f"{prefix}{name}"
        is_section = not prefix and "." not in key and key not in dotted_keys(Config)
        is_args = key.endswith("args") and key in dotted_keys(Config) and bool(value)
        if isinstance(value, Mapping) and (is_section or is_args):
            yield from _flatten(value, f"{key}.")
        else:
            yield key, value


def _check_keys(name: str, values: Mapping[str, Any]) -> None:
    for key in values:
        if key == "seed" or key.startswith(("emulate.", "tune.", "space.")):
            raise ValueError(f"{name} sets {key}, which all variants must share; move it out of the variant")
        if key[:1].isdigit():  # the rest of a name such as lr0.1
            raise ValueError(f"{name} has no key {key}; write a name with a dot as in tune.variants={{lr0.1: {{...}}}}")
        try:
            check_key(key)
        except ConfigError as error:
            raise ValueError(f"{name}: {error}") from None

    for section, one, other in EXCLUSIVE_KEYS:
        if values.get(f"{section}.{one}") is not None and values.get(f"{section}.{other}") is not None:
            raise ValueError(f"{name} sets both {section}.{one} and {other}, but a run uses only one; keep one")
