"""`lease.json`: while a run's peers would outlive their driver, it says on which cluster they are."""

from __future__ import annotations

import hashlib
import json
import os
from pathlib import Path
from typing import NamedTuple

from ray_gossip.system.mirror import location
from ray_gossip.system.storage import is_uri

LEASE_FILE = "lease.json"


class LeaseFile(NamedTuple):
    name: str  # from `lease_name`
    run_id: str
    address: str  # of the Ray cluster
    folder: str = ""  # where the run was when this was written; empty for a URI


def lease_name(run_dir: Path) -> str:
    """Returns a name that stands for the run's folder or URI. A copy of the folder has another, and so has no peers."""
    place = location(run_dir)
    place = place.partition("?")[0].partition("://")[2].rpartition("@")[2] if is_uri(place) else str(run_dir.resolve())
    return f"lease-{hashlib.sha256(os.fsencode(place.rstrip('/'))).hexdigest()[:16]}"


def read_lease_file(run_dir: Path) -> LeaseFile | None:
    """Returns None if the folder has no such file, or that of another folder."""
    found = _read(run_dir)
    return found if found is not None and found.name == lease_name(run_dir) else None


def moved_from(run_dir: Path) -> str:
    """Returns the earlier path of a folder that was moved, and otherwise an empty string."""
    found = _read(run_dir)
    return "" if found is None or os.path.lexists(found.folder) else found.folder


def _read(run_dir: Path) -> LeaseFile | None:
    try:
        return LeaseFile(**json.loads((run_dir / LEASE_FILE).read_bytes()))
    except (OSError, ValueError, TypeError):
        return None
