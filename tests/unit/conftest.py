"""Fixtures of several files."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from functools import cache
from pathlib import Path

import pytest

from ray_gossip.events.records import Record
from ray_gossip.telemetry import run_log
from ray_gossip.telemetry.observer import Observer
from ray_gossip.telemetry.run_log import RunLog
from tests.unit.telemetry_records import Write, a_config

# Ray starts itself, or joins whatever cluster it finds, when one of its functions is called: here that is a mistake.
os.environ["RAY_ENABLE_AUTO_CONNECT"] = "0"


@pytest.fixture(scope="session", autouse=True)
def _cache_pair_count_plots() -> Iterator[None]:
    """Every log draws this image when it closes, which takes half a second. Most tests have the same counts."""
    plot = run_log.plot_pair_counts
    plot_once = cache(lambda counts, peers: plot(dict(counts), peers))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            run_log, "plot_pair_counts", lambda counts, peers: plot_once(frozenset(counts.items()), tuple(peers))
        )
        yield


@pytest.fixture
def write(tmp_path: Path) -> Write:
    """Writes records as a whole run of four peers; returns the closed log."""

    def of(records: Iterable[Record]) -> RunLog:
        with RunLog(tmp_path / "run", Observer(a_config()), run_id="a-run", started_at=990.0) as log:
            for record in records:
                log.write(record)
        return log

    return of


@pytest.fixture(autouse=True)
def restore_ray_addresses(monkeypatch):
    """`ray-gossip submit` sets these variables, which would change the later tests of this process."""
    for name in ("RAY_ADDRESS", "RAY_API_SERVER_ADDRESS"):
        monkeypatch.setenv(name, os.environ.get(name, ""))  # makes monkeypatch remember the earlier state
        if not os.environ[name]:
            monkeypatch.delenv(name)
