"""Reads the swarm settings from the DHT. The seeds (`discovery.py`) store and renew them."""

from __future__ import annotations

import contextlib
import json
import re
import time
from concurrent.futures import TimeoutError as FutureTimeoutError
from typing import Any

import hivemind
from hivemind.utils import ValueWithExpiration

from ray_gossip.access.identity import SwarmSettings
from ray_gossip.errors import SwarmError

SWARM_SETTINGS_KEY = "ray_gossip.swarm_settings"  # a DHT serves one swarm
SETTINGS_TTL_S = 120.0
_POLL_S = 0.2
_RUN_ID = re.compile(r"[\w.-]{1,200}", re.ASCII)  # restricted, because it becomes a folder name


def read_swarm_settings(dht: hivemind.DHT, *, within_s: float) -> SwarmSettings:
    """Returns the settings of this DHT's swarm.

    Raises:
        SwarmError: there are none, the DHT does not answer, or they are from another version.
    """
    deadline = time.monotonic() + within_s
    while (
        record := get_dht_record(dht, SWARM_SETTINGS_KEY, within_s=max(_POLL_S, deadline - time.monotonic()))
    ) is None:
        if time.monotonic() > deadline:
            raise SwarmError(f"no swarm of ray_gossip was found behind this address within {within_s:g} s")
        time.sleep(_POLL_S)
    if (swarm_settings := _parse_swarm_settings(record.value)) is None:
        raise SwarmError("the swarm behind this address speaks another version of ray_gossip: install that version")
    return swarm_settings


def _parse_swarm_settings(wire: Any) -> SwarmSettings | None:
    with contextlib.suppress(TypeError, ValueError, RecursionError):
        match json.loads(wire):
            case [str(run_id), int(num_peers), bool(has_driver), dict(shared), SwarmSettings.protocol] if (
                _RUN_ID.fullmatch(run_id)
            ):
                return SwarmSettings(run_id=run_id, num_peers=num_peers, has_driver=has_driver, shared=shared)
    return None


def get_dht_record(dht: hivemind.DHT, key: str, *, within_s: float) -> ValueWithExpiration[Any] | None:
    """Returns the DHT's record for a key. It blocks, so do not call it in the event loop.

    Raises:
        SwarmError: the DHT does not answer in time. hivemind itself would wait forever.
    """
    try:
        found: ValueWithExpiration[Any] | None = dht.get(key, latest=True, return_future=True).result(timeout=within_s)
    except (FutureTimeoutError, TimeoutError):
        raise SwarmError(f"the swarm's DHT did not answer within {within_s:g} s") from None
    return found
