"""The heartbeats between a training process and its network process."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import time
from collections.abc import Container
from types import SimpleNamespace
from typing import Any, cast

import numpy as np
import pytest

from ray_gossip.config import Config
from ray_gossip.swarm.link.shared_memory import SharedSignals, SilenceTimer
from ray_gossip.swarm.network.dht import wait_for_hung_process
from ray_gossip.swarm.network.network_server import NetworkServer


class Clock:
    """A monotonic clock that a test moves."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now = 100.0
        monkeypatch.setattr(time, "monotonic", lambda: self.now)


def test_silence_is_measured_from_last_heartbeat(monkeypatch: pytest.MonkeyPatch) -> None:
    clock, silences = Clock(monkeypatch), []
    heartbeat = SilenceTimer()
    for beat in (1, 1, 1, 2, 2):
        clock.now += 0.5
        silences.append(heartbeat.silence_s(beat))
    assert silences == [0.0, 0.5, 1.0, 0.0, 0.5]


def test_machine_suspend_does_not_count_as_missed_heartbeats(monkeypatch: pytest.MonkeyPatch) -> None:
    """The whole machine is suspended for an hour, and this process resumes first."""
    clock = Clock(monkeypatch)
    heartbeat = SilenceTimer()
    heartbeat.silence_s(1)
    clock.now += 3600.0
    assert heartbeat.silence_s(1) <= 5.0
    clock.now += 0.5
    assert heartbeat.silence_s(2) == 0.0


def test_missed_heartbeats_are_detected_despite_long_local_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = Clock(monkeypatch)
    heartbeat = SilenceTimer()
    heartbeat.silence_s(1)
    for _ in range(7):
        clock.now += 60.0
        silent_s = heartbeat.silence_s(1)
    assert silent_s > 30.0


def test_peer_copying_model_for_round_is_not_reported_busy(monkeypatch: pytest.MonkeyPatch) -> None:
    """The copy may take long, and the network process does not know of the round yet."""
    signals = SharedSignals(np.zeros(64, np.int64))
    signals.initialize()
    signals.record_step(0.1)
    signals.last_started_round = 7
    later = time.monotonic_ns() + 10**10
    monkeypatch.setattr(time, "monotonic_ns", lambda: later)
    listener = SimpleNamespace(can_reach=lambda round: False)
    server: Any = SimpleNamespace(_signals=signals, _config=Config(), _rounds=SimpleNamespace(listener=listener))
    assert NetworkServer._busy_s(server, 7) == 0.0
    assert NetworkServer._busy_s(server, 8) == pytest.approx(10.0, abs=1.0)
    listener.can_reach = lambda round: True
    assert NetworkServer._busy_s(server, 8) == 0.0, "it listens instead"


@pytest.mark.parametrize(("failures", "silent"), [({0}, None), (range(1000), "libp2p daemon")])
def test_process_is_unresponsive_only_if_all_health_checks_fail(
    failures: Container[int], silent: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ray_gossip.swarm.network.dht._PING_EVERY_S", 0.01)
    asked = itertools.count()

    async def get_visible_maddrs(latest: bool) -> None:
        if next(asked) in failures:
            raise ConnectionError("busy")

    async def found() -> str | None:
        dht = SimpleNamespace(run_coroutine=lambda *_, **__: asyncio.sleep(0))
        daemon = SimpleNamespace(get_visible_maddrs=get_visible_maddrs)
        with contextlib.suppress(asyncio.TimeoutError):
            return await asyncio.wait_for(wait_for_hung_process(cast(Any, dht), cast(Any, daemon), silent_s=0.2), 0.6)
        return None

    assert asyncio.run(found()) == silent
