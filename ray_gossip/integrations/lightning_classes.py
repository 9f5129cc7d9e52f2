"""Lightning is published under two names, each with its own copy of every class. A script may use either."""

from __future__ import annotations

import importlib
from importlib.util import find_spec
from typing import Any

from ray_gossip.system.patch_targets import check_patch_targets

_PACKAGES = [name for name in ("lightning.pytorch", "pytorch_lightning") if find_spec(name.partition(".")[0])]
if not _PACKAGES:
    raise ModuleNotFoundError("ray_gossip.integrations.lightning needs Lightning: pip install lightning")


def lightning_classes(module: str, *names: str) -> tuple[Any, ...]:
    """Returns these classes of a module of Lightning, from each package that has them."""
    modules = [importlib.import_module(f"{package}.{module}") for package in _PACKAGES]
    return tuple(getattr(each, name) for each in modules for name in names if hasattr(each, name))


def check_lightning_targets(owner: object, *targets: str) -> None:
    check_patch_targets(owner, *targets, tested_with="lightning==2.6.*")
