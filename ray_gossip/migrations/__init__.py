"""Upgrades what earlier versions have stored, where it is read. All other code knows only today's form.

Configs, summaries, manifests and saved states have the key `format`. Formats 1 to 9 lack it, so their migrations go by
the keys that are there. A migration takes and returns plain data, and never changes a file.

    configs.py      config files, and the settings that no longer exist
    runs.py         the events and the summary of a run
    checkpoints.py  saved states, positions, and the folders in `checkpoint.place`
    sweeps.py       a sweep's own sections, and its trials

Raise `FORMAT` if this version would misread what the next one stores.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ray_gossip.errors import ConfigError

FORMAT = 10


class FormatError(ConfigError):
    """A file is of a later version. Unlike a damaged file, it must not be skipped or replaced."""


def is_earlier_format(stored: Mapping[str, Any]) -> bool:
    """Returns whether a migration may have changed a file's values. A resume then keeps the original."""
    return stored.get("format") != FORMAT


def check_format(stored: Mapping[str, Any], *, called: str) -> None:
    """Raises FormatError unless this version can read the format."""
    number = stored.get("format", FORMAT)
    if type(number) is not int:
        raise FormatError(f"the format of {called} must be a whole number without quotes, such as {FORMAT}")
    if number > FORMAT:
        raise FormatError(
            f"{called} has format {number}, but this version reads formats up to {FORMAT}: upgrade ray-gossip"
        )
