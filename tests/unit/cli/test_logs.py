"""`ray-gossip logs` on a run that this process writes."""

import io
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from ray_gossip.cli.logs import show_logs, wait_for_driver
from ray_gossip.config.schema import parse
from ray_gossip.errors import ConfigError
from ray_gossip.telemetry.observer import Observer
from ray_gossip.telemetry.outputs.log_files import LogWriter
from ray_gossip.telemetry.run_log import RunLog


@pytest.fixture
def run_dir(tmp_path):
    with RunLog(tmp_path, Observer(parse({"swarm": {"num_peers": 2}})), run_id="a") as log:
        log.write_summary()
    return tmp_path


def shown(place, peer=None):
    show_logs(str(place), stream := io.StringIO(), peer=peer, follow=True)
    return stream.getvalue()


@pytest.mark.parametrize("scheme", ["", "file://"])
def test_logs_of_a_folder_or_uri_are_merged_by_time(run_dir, scheme):
    LogWriter(run_dir, "peer-01").append(["1 first", "3 third"])
    LogWriter(run_dir, "driver").append(["2 second"])
    assert shown(f"{scheme}{run_dir}") == "1 peer-01 first\n2 driver second\n3 peer-01 third\n"
    assert shown(f"{scheme}{run_dir}", peer=1) == "1 peer-01 first\n3 peer-01 third\n"


def test_run_without_logs_says_so(run_dir):
    with pytest.raises(ConfigError, match="has no log"):
        shown(run_dir)


@pytest.mark.thorough
def test_following_a_resumed_job_waits_for_its_driver(run_dir):
    writer = LogWriter(run_dir, "driver")
    writer.append(["1 of the earlier job"])
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(wait_for_driver, str(run_dir), submitted_at=time.time())
        time.sleep(0.5)
        assert not waiting.done()
        writer.append(["2 of the new one"])
        waiting.result(timeout=20)
