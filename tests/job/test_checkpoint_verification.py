"""The nodes of a cluster verify a large checkpoint, not the driver."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from ray_gossip.checkpoints.manifest import Manifest, PeerFile, checkpoint_folder, size_and_digest
from ray_gossip.driver.cluster import connect_or_start_ray, describe_damage_using_nodes

pytestmark = pytest.mark.slow
NUM_BYTES = 2**28


def bytes_read() -> int:
    return int(Path("/proc/self/io").read_text().split()[1])


def verify(address: str, place: str) -> None:
    """Verifies two sparse files: once intact, and once with a wrong byte."""
    _, digest = size_and_digest(bytes(2**20) for _ in range(NUM_BYTES // 2**20))
    folder = Path(checkpoint_folder(place, 1))
    folder.mkdir()
    files = [
        PeerFile(peer_index=index, name=f"{index}.pt", num_bytes=NUM_BYTES, digest=digest, local_step=1, samples=1)
        for index in range(2)
    ]
    for file in files:
        (folder / file.name).touch()
        os.truncate(folder / file.name, NUM_BYTES)
    manifest = Manifest(mark=1, run_id="a", wall_time=1.0, model={}, num_peers=2, peers=tuple(files))
    with connect_or_start_ray(address):
        before = bytes_read()
        assert describe_damage_using_nodes(place, manifest) == ""
        assert bytes_read() - before < NUM_BYTES / 4
        with (folder / "1.pt").open("rb+") as damaged:
            damaged.write(b"x")
        assert describe_damage_using_nodes(place, manifest) == "1.pt is damaged: its checksum differs"


def test_nodes_verify_large_checkpoint_and_find_damage(ray: str, tmp_path: Path) -> None:
    subprocess.run([sys.executable, __file__, ray, tmp_path], check=True, timeout=300)


if __name__ == "__main__":
    verify(*sys.argv[1:])
