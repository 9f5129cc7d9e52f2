"""Measuring a peer's resource usage, and the warnings when a resource runs low."""

import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import psutil
import pytest

from ray_gossip.config.gossip import GossipConfig
from ray_gossip.errors import ResourceError
from ray_gossip.swarm.link.shared_memory import SharedBuffers
from ray_gossip.system import usage as usages
from ray_gossip.system.usage import UsageMeter, check_memory, free_and_total_memory
from ray_gossip.telemetry.state.swarm_state import SwarmState
from ray_gossip.telemetry.warnings.diagnostics import Diagnostics
from tests.unit.telemetry_records import GB, started, usage

NOBODY = 999_999_999  # above any process id
HEALTHY = usage(0)
SHORTAGES = {
    "memory": {"memory_free_bytes": GB},
    "disk": {"disk_free_bytes": 10_000_000},
    "shared memory": {"shared_free_bytes": 10_000_000},
    "open files": {"open_files": 1000},
}


def test_meter_measures_resource_usage_of_process_and_children(tmp_path):
    size = 100_000_000
    hold = f"kept = bytearray(b'1') * {size}; print(flush=True); input()"
    with subprocess.Popen(
        [sys.executable, "-c", hold], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as helper:
        assert helper.stdout is not None
        helper.stdout.readline()
        now = [0.0]
        meter = UsageMeter(
            network_pid=lambda: NOBODY, place=str(tmp_path / "later"), device_bytes=lambda: 7, clock=lambda: now[0]
        )
        (found,) = meter.measure_if_due(peer_index=3, local_step=5)
        assert found.open_files == pytest.approx(len(list(Path("/proc/self/fd").iterdir())), abs=3)
        assert meter.measure_if_due(peer_index=3, local_step=6) == []
        (as_network,) = UsageMeter(network_pid=lambda: helper.pid, place="s3://a/b", device_bytes=None).measure_if_due(
            peer_index=3, local_step=5
        )
        now[0] += 31.0
        helper.communicate("\n")
        (later,) = meter.measure_if_due(peer_index=3, local_step=9)
    took = found.helper_bytes - later.helper_bytes
    assert size < took < 2 * size
    assert found.network_bytes == 0
    assert as_network.network_bytes == pytest.approx(took, rel=0.1)
    assert as_network.helper_bytes == pytest.approx(later.helper_bytes, rel=0.1)
    rss = psutil.Process().memory_info().rss
    assert 0.2 * rss < found.trainer_bytes <= 1.1 * rss
    assert found.disk_free_bytes == pytest.approx(psutil.disk_usage(str(tmp_path)).free, rel=0.05)
    assert (as_network.disk_free_bytes, as_network.device_bytes, found.device_bytes) == (None, None, 7)


def test_available_memory_respects_container_limit(tmp_path, monkeypatch):
    monkeypatch.setattr(usages, "_CGROUP_ROOT", tmp_path)
    for limit in (None, "max\n"):
        if limit:
            (tmp_path / "memory.max").write_text(limit)
        assert free_and_total_memory()[1] == psutil.virtual_memory().total
    (tmp_path / "memory.max").write_text("400000000\n")
    (tmp_path / "memory.current").write_text("300000000\n")
    (tmp_path / "memory.stat").write_text("anon 1\ninactive_file 50000000\n")
    assert free_and_total_memory() == (150_000_000, 400_000_000)
    check_memory(149_000_000, what="it")
    with pytest.raises(ResourceError, match=r"0\.2 GB"):
        check_memory(151_000_000, what="it")
    with pytest.raises(ResourceError, match="80 MB"):
        SharedBuffers(20_000_000)


def test_available_memory_respects_nested_cgroup_limit(tmp_path, monkeypatch):
    """As in a SLURM job, whose limit is not on the root cgroup."""
    monkeypatch.setattr(usages, "_CGROUP_ROOT", tmp_path)
    monkeypatch.setattr(usages, "_OWN_CGROUPS", tmp_path / "own")
    job = "slurm/uid_7/job_8"
    for own, root, names in (
        (f"0::/{job}/step_0\n", tmp_path, ("memory.max", "memory.current", "active_file")),
        (
            f"5:cpu,memory:/{job}/step_0\n1:name=systemd:/x\n",
            tmp_path / "memory",
            ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_active_file"),
        ),
    ):
        (tmp_path / "own").write_text(own)
        (root / job / "step_0").mkdir(parents=True)
        limit, taken, cache = names
        (root / job / limit).write_text("400000000\n")
        (root / job / taken).write_text("300000000\n")
        (root / job / "memory.stat").write_text(f"{cache} 100000000\n")
        assert free_and_total_memory() == (200_000_000, 400_000_000)
        (root / job / limit).unlink()


@pytest.mark.parametrize(
    ("files", "num_cores"),
    [
        ({"job/cpu.max": "max 100000"}, 64),
        ({"cpu.max": "250000 100000", "job/cpu.max": "800000 100000"}, 3),
        ({"cpu/job/cpu.cfs_quota_us": "-1", "cpu/job/cpu.cfs_period_us": "100000"}, 64),
        ({"cpu/job/cpu.cfs_quota_us": "50000", "cpu/job/cpu.cfs_period_us": "100000"}, 1),
    ],
)
def test_cores_are_counted_within_the_cgroups_quota(tmp_path, monkeypatch, files, num_cores):
    monkeypatch.setattr(usages, "_CGROUP_ROOT", tmp_path)
    monkeypatch.setattr(usages, "_OWN_CGROUPS", tmp_path / "own")
    monkeypatch.setattr(usages, "_cpu_quota", usages._cpu_quota.__wrapped__)
    monkeypatch.setattr("os.sched_getaffinity", lambda _: range(64))
    for name, text in {"own": "1:cpu,cpuacct:/job\n0::/job", **files}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert usages.count_cores() == num_cores


def test_open_file_limit_is_raised_to_hard_limit():
    words = (
        "import resource; from ray_gossip.system.usage import raise_open_file_limit; "
        "resource.setrlimit(7, (64, 2000)); "
    )
    words += "raise_open_file_limit(); print(*resource.getrlimit(7))"
    done = subprocess.run([sys.executable, "-c", words], capture_output=True, text=True, timeout=60, check=True)
    assert done.stdout == "2000 2000\n"


@pytest.mark.parametrize("kind", SHORTAGES)
def test_resource_shortage_warns_once_and_clears_after_recovery(kind):
    state = SwarmState(peers=range(2), total_steps=10)
    watch = Diagnostics(state, GossipConfig())
    assert watch.observe(HEALTHY) == []
    short = replace(HEALTHY, **SHORTAGES[kind])
    (notice,) = watch.observe(short)
    assert "peer-00" in notice.text
    assert watch.observe(replace(short, peer_index=1)) == []
    watch.observe(HEALTHY)
    assert [trouble.kind for trouble in state.active_warnings()] == [kind], "the other machine is still short"
    watch.observe(started(1))  # a restarted process is measured anew
    watch.observe(HEALTHY)
    assert state.active_warnings() == []
