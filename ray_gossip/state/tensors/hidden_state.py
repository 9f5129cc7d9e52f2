"""Keeps what a peer adds to a user's model out of its copies and pickles, which then load without this package.

`pickle` and `copy` look their methods up on the object, so a single object can override them.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Any

from torch import nn

_ABSENT = object()


def hide_hook(hooks: dict[int, Any], key: int) -> None:
    """Leaves one hook out when this `OrderedDict` of a module's hooks is copied."""
    vars(hooks).setdefault("__reduce_ex__", _HookFilter(hooks)).hidden.add(key)


def hide_attribute(module: nn.Module, name: str, *, replacement: object = _ABSENT) -> None:
    """Leaves an attribute out when the module is copied, or gives the copy a replacement."""
    vars(module).setdefault("__getstate__", _AttributeFilter(module)).replacements[name] = replacement


class _HookFilter:
    def __init__(self, hooks: dict[int, Any]) -> None:
        self._hooks = hooks
        self.hidden = set[int]()

    def __call__(self, protocol: int) -> Any:
        return OrderedDict(each for each in self._hooks.items() if each[0] not in self.hidden).__reduce__()


class _AttributeFilter:
    def __init__(self, module: nn.Module) -> None:
        self._module = module
        self.replacements = {"__getstate__": _ABSENT}

    def __call__(self) -> dict[str, Any]:
        state = type(self._module).__getstate__(self._module) | self.replacements  # type: ignore[no-untyped-call]
        return {name: value for name, value in state.items() if value is not _ABSENT}
