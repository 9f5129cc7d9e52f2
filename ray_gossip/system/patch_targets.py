"""Checks the internals of another library before we use or change them.

Python lets a patch assign an attribute that a new release no longer reads. The patch would then do nothing, silently.
"""

from __future__ import annotations

import inspect
from operator import attrgetter
from types import ModuleType

from ray_gossip.errors import UserError

TESTED_RAY = "ray==2.60.*"


def check_patch_targets(owner: object, *targets: str, tested_with: str) -> None:
    """Raises UserError if an attribute is gone, or a function has other parameters.

    Args:
        targets: each a dotted attribute, and for a function perhaps its parameters, as in "get_stub(self, peer)".
        tested_with: the release that has them, as a requirement for pip.
    """
    owner_name = owner.__name__ if isinstance(owner, (type, ModuleType)) else type(owner).__name__
    for target in targets:
        if not has_target(owner, target):
            raise UserError(
                f"ray_gossip needs {owner_name}.{target}, which the installed release has changed: "
                f"pip install '{tested_with}'"
            )


def has_target(owner: object, target: str) -> bool:
    name, _, parameters = target.removesuffix(")").partition("(")
    try:
        found = attrgetter(name)(owner)
    except AttributeError:
        return False
    if not parameters:
        return True

    return list(inspect.signature(found).parameters) == parameters.split(", ")
