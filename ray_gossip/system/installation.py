"""Says in one line what a laptop cannot do. Peers need Linux and torch, but submitting a job needs neither."""

from __future__ import annotations

import importlib.util
import sys

from ray_gossip.errors import UserError


def refuse_windows() -> None:
    """Raises UserError on Windows. Call it before importing the rest of this package, which would fail there."""
    if sys.platform == "win32":
        raise UserError("this package needs Linux or macOS: on Windows, install and run it in WSL")


def require_linux(what: str) -> None:
    if sys.platform != "linux":
        raise UserError(f"{what} needs Linux: run it in a Linux container, or on a cluster with ray-gossip submit")


def has_torch() -> bool:
    return importlib.util.find_spec("torch") is not None


def require_torch(what: str) -> None:
    if not has_torch():
        raise UserError(f"{what} needs torch and the other dependencies: in ray_gossip's folder, pip install .")
