"""The heartbeats between a training process and its network process."""

from __future__ import annotations

import asyncio
import itertools
import time
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from ray_gossip.config.schema import Config
from ray_gossip.swarm.link.network_client import NetworkClient
from ray_gossip.swarm.link.shared_memory import SharedSignals
from ray_gossip.swarm.network import network_server
from ray_gossip.swarm.network.network_server import NetworkServer
from tests.unit.fake_network import FakeNetwork


class Clock:
    """A monotonic clock that a test moves."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now = 100.0
        monkeypatch.setattr(time, "monotonic", lambda: self.now)


def watch(monkeypatch, pauses_s, *, beats=()):
    """Returns the number of the check at which a client restarts its network process, or None."""
    clock, network, restarts = Clock(monkeypatch), FakeNetwork(), []
    network._process.exit_reason, network._begin_restart = "", restarts.append
    for number, pause_s in enumerate(pauses_s):
        clock.now += pause_s
        if number in beats:
            network.signals.has_heartbeat = True
        NetworkClient.restart_if_dead_or_hung(network)
        if restarts:
            return number
    return None


def test_silence_is_measured_from_last_heartbeat(monkeypatch):
    assert watch(monkeypatch, [1.0] * 40, beats=[3, 10]) == 26


def test_machine_suspend_does_not_count_as_missed_heartbeats(monkeypatch):
    """The whole machine is suspended for an hour, and this process resumes first."""
    assert watch(monkeypatch, [1.0, 3600.0, *[1.0] * 14], beats=[0, 3]) is None


def test_missed_heartbeats_are_detected_despite_long_local_steps(monkeypatch):
    assert watch(monkeypatch, [60.0] * 7) == 3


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


@pytest.mark.parametrize(("failures", "has_beaten"), [({0}, True), (range(10**6), False)])
def test_heartbeats_stop_only_while_pings_fail(failures, has_beaten, monkeypatch):
    monkeypatch.setattr(network_server, "_PING_S", 0.0)
    monkeypatch.setattr(network_server, "_TICK_S", 0.0)
    beats, asked = [], itertools.count()

    async def ping(daemon):
        if (number := next(asked)) == 5:
            raise asyncio.CancelledError
        if number in failures:
            raise ConnectionError("busy")

    server = SimpleNamespace(
        _transport=SimpleNamespace(ping=ping),
        _p2p=None,
        _rounds=SimpleNamespace(request_heartbeat=lambda: beats.append(True)),
        _membership=SimpleNamespace(own=SimpleNamespace(is_donating=False)),
        _donor=SimpleNamespace(is_donating=False),
    )
    with pytest.raises(asyncio.CancelledError):
        asyncio.run(NetworkServer._heartbeat_loop(server))
    assert any(beats) == has_beaten
