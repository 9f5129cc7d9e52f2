"""Finds the keys that an optimizer's steps write into its parameter groups, such as `group["step"]` of timm's Adan.

Users and schedulers add keys too, and a group does not show who has added one. Watching the first step would miss an
optimizer that has stepped before `join`, or has loaded a checkpoint. So this module reads the optimizer's source.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import re
from typing import NamedTuple

from torch.optim import Optimizer

_SETUP_METHODS = ("__init__", "__setstate__", "add_param_group", "load_state_dict")  # they fill in hyperparameters
_GROUP = r"\b(?:\w*group|pg|g)\b"
_KEY = r"""["'](\w+)["']"""
_ASSIGNMENT = rf"{_GROUP}\[{_KEY}\] *[-+*/]?=(?!=)"
_PRESENCE_TESTS = (rf"{_KEY} (?:not )?in {_GROUP}", rf"{_GROUP}\.(?:get|setdefault)\({_KEY}")


class GroupKeys(NamedTuple):
    written: frozenset[str]
    created: frozenset[str]  # those of `written` that a step creates if they are missing, so they may be removed


@functools.cache
def find_group_keys(optimizer_class: type) -> GroupKeys:
    """Returns the keys that the methods of this class assign, except for the constructor's arguments."""
    sources = []
    for parent in set(optimizer_class.__mro__) - set(Optimizer.__mro__):
        for name, method in vars(parent).items():
            if callable(method) and name not in _SETUP_METHODS:
                with contextlib.suppress(OSError, TypeError):  # it has no source
                    sources.append(inspect.getsource(method))
    source = "\n".join(sources)

    arguments = {"params", "lr", *inspect.signature(optimizer_class).parameters}
    written = frozenset(re.findall(_ASSIGNMENT, source)) - arguments
    tested = {key for pattern in _PRESENCE_TESTS for key in re.findall(pattern, source)}
    return GroupKeys(written, created=written & tested)
