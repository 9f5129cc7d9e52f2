"""Detects a DHT process or libp2p daemon that is alive but no longer answers."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Any

from hivemind import DHT
from hivemind.p2p import P2P

from ray_gossip.link.shared_memory import SilenceTimer

_EVERY_S = 5.0  # each check costs CPU time in three processes


async def wait_for_hung_process(dht: DHT, daemon: P2P, *, silent_s: float) -> str:
    """Pings both processes repeatedly, and returns the name of the first that is silent for `silent_s`.

    Args:
        silent_s: excludes time in which this process was suspended itself.
    """
    questions: dict[str, Callable[[], Awaitable[Any]]] = {
        "DHT process": lambda: dht.run_coroutine(_noop_ping, return_future=True),
        "libp2p daemon": lambda: daemon.get_visible_maddrs(latest=True),
    }
    answers = dict.fromkeys(questions, 0)
    heartbeats = {name: SilenceTimer() for name in questions}

    async def ping_forever(name: str) -> None:
        while True:
            with contextlib.suppress(Exception):  # a failed ping only counts as silence
                await questions[name]()
                answers[name] += 1
            await asyncio.sleep(_EVERY_S)

    asking = [asyncio.create_task(ping_forever(name)) for name in questions]
    try:
        while True:
            await asyncio.sleep(_EVERY_S)
            for name, heartbeat in heartbeats.items():
                if heartbeat.silence_s(answers[name]) > silent_s:
                    return name
    finally:
        for task in asking:
            task.cancel()
        await asyncio.gather(*asking, return_exceptions=True)


async def _noop_ping(dht: DHT, node: Any) -> None:
    """Does nothing. It runs in the DHT process, to show that the process responds."""
