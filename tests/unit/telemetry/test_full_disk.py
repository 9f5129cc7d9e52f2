"""Saves checkpoints to a real disk of a few MB, in a private mount namespace, until it is full."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from ray_gossip.checkpoints.coordinator import CheckpointCoordinator
from ray_gossip.checkpoints.manifest import describe_checkpoint_damage, list_manifests
from ray_gossip.checkpoints.writer import CheckpointWriter
from ray_gossip.config.schema import Config
from tests.unit.telemetry_records import progress, started

ROOT = Path(__file__).parents[3]
NAMESPACE = ["unshare", "--map-root-user", "--mount"]
SMALL_DISK = 'mount -t tmpfs -o size=5m tmpfs "$1" && shift && exec "$@"'


def save_twice(place):
    """Saves two checkpoints of 4 MB, of which only one fits. Prints the notices and the valid checkpoints."""
    coordinator = CheckpointCoordinator(
        Config(), place=place, run_id="r", request_save=lambda mark: None, get_metrics=dict
    )
    notices = [notice.text for notice in coordinator.observe(started(0))]
    writer = CheckpointWriter(place, peer_index=0)
    for mark in (100, 200):
        list(coordinator.observe(progress(0, mark)))
        writer.write(mark, {"local_step": mark, "samples": mark, "values": torch.rand(1_000_000)})
        writer.wait()
        notices += [notice.text for notice in coordinator.observe(writer.records.get())]
    valid = [manifest.mark for manifest in list_manifests(place) if not describe_checkpoint_damage(place, manifest)]
    files = sorted(path.name for path in Path(place).rglob("000000200*"))
    print(json.dumps({"notices": notices, "valid": valid, "left_of_the_second": files}))


@pytest.mark.slow
@pytest.mark.skipif(
    subprocess.run([*NAMESPACE, "true"], check=False, capture_output=True).returncode != 0,
    reason="needs a kernel that lets this user make a mount namespace",
)
def test_full_disk_is_reported_and_previous_checkpoint_stays_valid(tmp_path):
    words = [sys.executable, "-m", "tests.unit.telemetry.test_full_disk", str(tmp_path)]
    done = subprocess.run(
        [*NAMESPACE, "sh", "-c", SMALL_DISK, "sh", str(tmp_path), *words],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert done.returncode == 0, done
    found = json.loads(done.stdout)
    (notice,) = found["notices"]
    assert "No space left on device" in notice
    assert (found["valid"], found["left_of_the_second"]) == ([100], [])


if __name__ == "__main__":
    save_twice(sys.argv[1])
