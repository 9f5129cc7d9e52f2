"""Masks the secrets in a config before it is written or printed, and finds the keys that were masked.

A secret is a value below a key such as `hf_token` (`errors.is_secret_name`), or a part of a string such as the password
of a URI (`errors.mask_secret_patterns`). The run itself gets the real values.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, TypeVar

from pydantic import BaseModel

from ray_gossip.errors import MASK, ConfigError, is_secret_name, is_secret_value, mask_secret_patterns, remember_secret

_NAMED_BY_USER = ("train.metrics", "swarm.resources_per_peer")  # a metric or a resource may be called `token`
_MAX_DEPTH = 40  # deeper than a valid config; an error message may show a value that contains itself

AnyModel = TypeVar("AnyModel", bound=BaseModel)


def mask_secrets(value: Any, key: str = "") -> Any:
    """Returns a copy of nested dicts and lists, or of a single value, with each secret replaced by `MASK`.

    Args:
        key: the dotted key of `value`, if it is only a part of a config.
    """
    return _map_leaves(value, _mask_leaf, key)


def masked_config(config: AnyModel) -> AnyModel:
    """Returns the config as it is read back from the config.yaml of its run. Use it to compare the two."""
    return config.model_validate(mask_secrets(config.model_dump(mode="json")))


def keys_with_masked_secrets(config: BaseModel | Mapping[str, Any]) -> list[str]:
    """Returns the dotted keys in which `MASK` stands for a secret. For an item of a list, it is the key of the list."""
    found: list[str] = []

    def visit(value: Any, key: str, secret_name: str | None) -> None:
        # Asterisks elsewhere in a string are the user's own: they would not come back after being replaced.
        if isinstance(value, str) and MASK in value and MASK in _mask_leaf(value.replace(MASK, "x"), key, secret_name):
            found.append(key.partition("[")[0])

    _map_leaves(config.model_dump(mode="json") if isinstance(config, BaseModel) else config, visit)
    return list(dict.fromkeys(found))


def check_no_masked_secrets(config: BaseModel | Mapping[str, Any]) -> None:
    """Raises ConfigError if a run would get `MASK` in place of a secret."""
    if keys := keys_with_masked_secrets(config):
        overrides = " ".join(f"{key}=..." for key in keys)
        raise ConfigError(
            f"this config has {MASK} in place of a secret, because secrets are not saved: set {overrides}"
        )


def remember_secrets(tree: Any) -> None:
    """Masks the secrets of nested dicts and lists in all later messages of this process, also in users' exceptions."""

    def visit(value: Any, key: str, secret_name: str | None) -> None:
        if secret_name is not None and is_secret_value(secret_name, value):
            remember_secret(str(value))
        elif isinstance(value, str):
            mask_secret_patterns(value, on_secret=remember_secret)

    _map_leaves(tree, visit)


def _mask_leaf(value: Any, key: str, secret_name: str | None) -> Any:
    if secret_name is not None and is_secret_value(secret_name, value):
        return MASK
    return mask_secret_patterns(value) if isinstance(value, str) else value


def _map_leaves(
    value: Any,
    function: Callable[[Any, str, str | None], Any],
    key: str = "",
    secret_name: str | None = None,
    depth: int = 0,
) -> Any:
    """Applies `function` to each leaf, its dotted key, and the nearest key above it that names a secret, if any."""
    if key.startswith(_NAMED_BY_USER):
        return value
    if depth > _MAX_DEPTH:
        return "..."
    parent, _, name = key.removesuffix("[]").rpartition(".")
    is_secret = is_secret_name(name) or (name == "key" and is_secret_name(f"{parent}_key"))  # as in fs.s3a.secret.key
    if is_secret and parent != "tune.variants":  # a variant may be called `per_token`
        secret_name = name
    if isinstance(value, Mapping):
        prefix = f"{key}." if key else ""
        label = value.get("name")  # as in {name: HF_TOKEN, value: ...}
        names = {"value": label} if isinstance(label, str) and is_secret_name(label) else {}
        return {
            name: _map_leaves(each, function, f"{prefix}{name}", names.get(name, secret_name), depth + 1)
            for name, each in value.items()
        }
    if isinstance(value, (list, tuple)):
        items = [
            _map_leaves(
                each,
                function,
                f"{key}[]",
                previous if _is_option_followed_by_secret(previous) else secret_name,
                depth + 1,
            )
            for previous, each in zip([None, *value], value, strict=False)
        ]
        return tuple(items) if isinstance(value, tuple) else items
    return function(value, key, secret_name)


def _is_option_followed_by_secret(item: Any) -> bool:
    """Returns whether the next item of a command line is a secret, as in ["--token", "..."]."""
    return isinstance(item, str) and item.startswith("--") and "=" not in item and is_secret_name(item)
