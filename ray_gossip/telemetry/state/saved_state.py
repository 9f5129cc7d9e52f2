"""`state.json`: the state of a long run up to some position in `events.jsonl`, so that readers can skip what is before.

It is only a cache. If it is missing, damaged, of another version or of another log, readers replay the whole log.
"""

from __future__ import annotations

import json
import zlib
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import Any, get_type_hints

from pydantic import TypeAdapter

from ray_gossip.system.storage import write_atomically
from ray_gossip.telemetry.state.swarm_state import SwarmState

STATE_FILE = "state.json"
_CHECKED_BYTES = 1000  # before the position; their checksum ties the state to its log


def save_state(run_dir: Path, state: SwarmState, *, position: int) -> None:
    """Saves a state that has folded the first `position` bytes of the log. Raises OSError."""
    saved = {
        "position": position,
        "checksum": _checksum_before(run_dir, position),
        "pair_counts": [*state.pair_counts.items()],
        "state": {name: getattr(state, name) for name in get_type_hints(SwarmState)},
    }
    text = json.dumps(saved, default=lambda value: [*value] if isinstance(value, Iterable) else vars(value))
    write_atomically(run_dir / STATE_FILE, text.encode())


def load_state(run_dir: Path, state: SwarmState) -> int:
    """Loads the saved state into a new one, and returns the position from which to read on: 0 if there is none."""
    try:
        saved = json.loads((run_dir / STATE_FILE).read_bytes())
        position: int = saved["position"]
        if saved["checksum"] != _checksum_before(run_dir, position):
            return 0
        values: dict[str, Any] = {
            name: TypeAdapter(kind).validate_python(saved["state"][name])
            for name, kind in get_type_hints(SwarmState).items()
        }
        pair_counts = Counter({(one, other): count for (one, other), count in saved["pair_counts"]})
    except (OSError, ValueError, TypeError, KeyError):
        return 0
    vars(state).update(values, pair_counts=pair_counts)
    return position


def _checksum_before(run_dir: Path, position: int) -> int:
    with (run_dir / "events.jsonl").open("rb") as events:
        start = events.seek(max(0, position - _CHECKED_BYTES))
        return zlib.crc32(events.read(position - start))
