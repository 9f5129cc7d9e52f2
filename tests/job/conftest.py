"""All tests here start Ray: without a password, in a short folder of their own."""

from __future__ import annotations

import signal
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from ray_gossip.driver.resources import local_machine_resources
from tests.fork_server import kept_fork_server
from tests.job.clusters import start_cluster
from tests.job.preloaded import preloaded


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Deadlines are in the tests, and longer on a slower machine: this one ends what hangs in another way."""
    for item in items:
        if item.path.parent == Path(__file__).parent and item.get_closest_marker("timeout") is None:
            item.add_marker(pytest.mark.timeout(1200))


@pytest.fixture(scope="session", autouse=True)
def ray_environment() -> Iterator[None]:
    with (
        # short: the path of a socket holds 107 characters at most
        tempfile.TemporaryDirectory(prefix="rg-", dir="/tmp", ignore_cleanup_errors=True) as folder,
        pytest.MonkeyPatch.context() as environment,
    ):
        # a shell ignores SIGINT in background jobs, and the runs would inherit that
        if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
            signal.signal(signal.SIGINT, signal.default_int_handler)
        environment.setenv("RAY_AUTH_MODE", "disabled")
        environment.setenv("RAY_TMPDIR", folder)
        environment.setenv("RAY_prestart_worker_first_driver", "0")  # for nodes that are not started by ray-gossip
        environment.setenv("REPORTER_UPDATE_INTERVAL_MS", "60000")  # each node's agent scans all processes so often
        environment.setenv("RAY_LOG_MONITOR_MANY_FILES_THRESHOLD", "0")  # so it lists the logs only twice a second
        environment.delenv("RAY_ADDRESS", raising=False)
        # A head that is not started by ray-gossip asks the cloud providers' metadata addresses unless this file exists.
        # It also reports that usage statistics are disabled.
        Path(folder, "ray_bootstrap_config.yaml").write_text("{}")
        environment.setenv("HOME", folder)
        environment.setenv("RAY_USAGE_STATS_ENABLED", "0")
        environment.setenv("RAY_USAGE_STATS_REPORT_URL", "none://")
        environment.setenv("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", "0")  # nodes listen on loopback
        with kept_fork_server(), preloaded(Path(folder)):
            yield


@pytest.fixture(scope="session")
def ray() -> Iterator[str]:
    """The address of a cluster for runs that need not start one of their own, which takes longer than to find it."""
    with start_cluster({"num_cpus": local_machine_resources()["CPU"]}) as cluster:
        yield cluster.address
