"""Copies and renames state_dicts with their metadata.

torch stores the version of each module in an attribute of the state_dict, which `dict(state)` loses. A module without a
version takes its tensors for those of an old release, or refuses them, as torchvision's MNASNet does.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping
from typing import Any


def metadata_of(state: Mapping[str, Any]) -> Mapping[str, Any]:
    """Returns the metadata by the name of each module. The model itself has the name ""."""
    if not isinstance(state, OrderedDict):  # other mappings, such as OmegaConf's, use the name too
        return {}
    return vars(state).get("_metadata") or {}


def with_metadata(values: Mapping[str, Any], metadata: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a state_dict of these values. Without metadata, it is a plain dict."""
    if not metadata:
        return dict(values)
    state = OrderedDict(values)
    state._metadata = _plain_entries(metadata)  # type: ignore[attr-defined]
    return state


def with_default_metadata(state: Mapping[str, Any], own: Mapping[str, Any]) -> dict[str, Any]:
    """Fills in the metadata that a file lacks from `own`, the state_dict of the model that will load it.

    A module gets none if the file has unknown keys for it, because these may be of an old release that it converts.
    """
    unknown = [key.split(".") for key in state.keys() - own.keys()]
    changed_modules = {".".join(parts[:length]) for parts in unknown for length in range(len(parts))}
    defaults = {name: each for name, each in metadata_of(own).items() if name not in changed_modules}
    return with_metadata(state, {**defaults, **metadata_of(state)})


def select_prefix(state: Mapping[str, Any], prefix: str) -> dict[str, Any]:
    """Returns the entries that begin with a prefix such as "module.", without it."""
    values = {key.removeprefix(prefix): each for key, each in state.items() if key.startswith(prefix)}
    metadata = {name[len(prefix) :]: each for name, each in metadata_of(state).items() if f"{name}.".startswith(prefix)}
    return with_metadata(values, metadata)


def _plain_entries(metadata: Mapping[str, Any]) -> dict[str, Any]:
    """Leaves out the objects that a hook may have added, with which a file would not load with weights_only=True."""
    return {
        key: _plain_entries(each) if isinstance(each, Mapping) else each
        for key, each in metadata.items()
        if isinstance(each, Mapping) or type(each) in (bool, int, float, str)
    }
