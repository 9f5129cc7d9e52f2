"""What peers save after SIGTERM, and how it becomes a checkpoint with or without their driver."""

from dataclasses import replace

import pytest
import torch

from ray_gossip.checkpoints.export import averaged_state_dict
from ray_gossip.checkpoints.manifest import Manifest, describe_checkpoint_damage, list_manifests
from ray_gossip.checkpoints.parting import REGULAR, list_checkpoints
from ray_gossip.checkpoints.position import EpochLayout, Position, SavedPosition
from ray_gossip.checkpoints.writer import WITHOUT_FILE, CheckpointSaver
from ray_gossip.config.schema import parse
from ray_gossip.driver.resume import prepare_starting_point
from ray_gossip.errors import ConfigError
from ray_gossip.events.records import PeerLeft
from tests.unit.checkpoints.test_checkpoint_coordinator import Driver
from tests.unit.telemetry_records import progress, started

CONFIG = parse({"swarm": {"num_peers": 2}})


def part(place, peer, step, *, at=0.0, run_id="r", **more):
    """Saves a peer whose weight is its step, and returns its last records."""
    saver = CheckpointSaver(str(place), every_steps=None, peer_index=peer)
    saver.request_parting_save(replace(Manifest.header(CONFIG, run_id=run_id), wall_time=at))
    state = {"local_step": step, "samples": step, "model": {"w": torch.tensor(float(step))}, "averaged": ["w"]}
    saver.save_final(lambda: state | more, within_s=0.0)
    return [*saver.take_records(), PeerLeft(peer_index=peer, wall_time=at, local_step=step)]


def latest_steps(place):
    latest = list_checkpoints(str(place))[0]
    assert describe_checkpoint_damage(str(place), latest) == ""
    return {peer.peer_index: peer.local_step for peer in latest.peers}


@pytest.mark.parametrize("scheme", ["", "file://"])
def test_saves_at_different_steps_form_one_checkpoint(tmp_path, scheme):
    place = f"{scheme}{tmp_path}"
    part(place, 0, 10)
    part(place, 1, 14, at=3.0)
    (merged,) = list_checkpoints(place)
    assert (merged.mark, merged.samples) == (15, 24)
    assert averaged_state_dict(place, merged)["w"] == 12


@pytest.mark.parametrize("earlier", [{"at": -60.0}, {"at": -1.0, "run_id": "earlier"}])
def test_saves_of_different_stops_are_not_mixed(tmp_path, earlier):
    part(tmp_path, 0, 10, **earlier)
    part(tmp_path, 1, 500)
    assert latest_steps(tmp_path) == {1: 500}


def test_kept_files_of_one_regular_checkpoint_count_together_at_any_distance(tmp_path):
    part(tmp_path, 0, 100)
    part(tmp_path, 1, 100, at=60.0)
    for receipt in [*tmp_path.glob("parting/*.json")]:
        receipt.rename(receipt.with_suffix(f"{REGULAR}.json"))
    assert latest_steps(tmp_path) == {0: 100, 1: 100}


def test_file_without_receipt_does_not_count(tmp_path):
    Driver(tmp_path).saves(5)
    part(tmp_path, 0, 10)
    part(tmp_path, 1, 12)
    next(tmp_path.glob("parting/peer-00-*.json")).unlink()
    assert latest_steps(tmp_path) == {1: 12}
    assert list_checkpoints(str(tmp_path))[0].samples == 12 + 5


def test_shared_position_counts_the_samples_of_a_missing_peer(tmp_path):
    position = SavedPosition(Position(EpochLayout(100, 0, True, 100, block_size=10), first=3))
    part(tmp_path, 1, 12, samplers=[position.to_state_dict()])
    assert list_checkpoints(str(tmp_path))[0].samples == 30


def test_peer_that_stores_no_model_adds_only_its_samples(tmp_path):
    part(tmp_path, 1, 12, **{WITHOUT_FILE: True})
    assert list_checkpoints(str(tmp_path)) == []
    part(tmp_path, 0, 10)
    assert (latest_steps(tmp_path), list_checkpoints(str(tmp_path))[0].samples) == ({0: 10}, 22)


@pytest.mark.parametrize("suffix", ["pt", "json"])
def test_resume_skips_damaged_save_and_says_so(tmp_path, suffix):
    Driver(tmp_path / "checkpoints").saves(5)
    part(tmp_path / "checkpoints", 0, 10)
    next(tmp_path.glob(f"checkpoints/parting/*.{suffix}")).write_text("{")
    _, start = prepare_starting_point(CONFIG, tmp_path, run_id="next", resume=True)
    assert start.manifest.mark == 5
    assert "is damaged" in start.notices[0]


def test_saves_in_shared_place_are_found_after_run_folder_is_lost(tmp_path):
    config = parse({"checkpoint": {"place": str(tmp_path / "shared")}})
    place, _ = prepare_starting_point(config, tmp_path / "run", run_id="r", resume=False)
    part(place, 0, 10)
    with pytest.raises(ConfigError, match="already holds checkpoints"):
        prepare_starting_point(config, tmp_path / "run", run_id="next", resume=False)
    assert prepare_starting_point(config, tmp_path / "run", run_id="next", resume=True)[1].manifest.mark == 11


def test_later_checkpoint_supersedes_and_removes_save_of_moved_peer(tmp_path):
    driver = Driver(tmp_path)
    driver.send(*part(tmp_path, 0, 10), started(0))
    (tmp_path / "parting" / ".peer-01-0123abcd-000000001.pt.0123abcd.partial").touch()
    driver.saves(20)
    assert latest_steps(tmp_path) == {0: 20, 1: 20}
    assert list(tmp_path.glob("parting/*")) == []


def test_run_that_only_ever_parts_advances_and_keeps_two_checkpoints(tmp_path):
    for step in (10, 20, 30):
        part(tmp_path, 0, step)
        Driver(tmp_path).coordinator.reset_to_manifest(list_checkpoints(str(tmp_path))[0])
    assert [each.mark for each in list_manifests(str(tmp_path))] == [31, 21]
    assert len(list(tmp_path.glob("parting/*"))) == 2
    assert latest_steps(tmp_path) == {0: 30}


@pytest.mark.parametrize("parts_first", [True, False])
def test_stop_joins_parting_save_with_those_that_driver_has_requested(tmp_path, parts_first):
    driver = Driver(tmp_path, keep=1)
    driver.saves(5, peers=[1])  # it completes when the other peer leaves
    records = part(tmp_path, 0, 10)
    driver.send(*records if parts_first else ())
    step = driver.coordinator.checkpoint_step_for_stop(12)
    driver.send(*() if parts_first else records)
    assert driver.saves(step, peers=[1]) == []
    assert (driver.steps(), latest_steps(tmp_path)) == ([13], {0: 10, 1: 13})


def test_stop_leaves_out_peer_that_parted_long_before(tmp_path):
    driver = Driver(tmp_path)
    saved, left = part(tmp_path, 0, 10)
    driver.send(saved, left, replace(progress(1, 500), wall_time=saved.wall_time + 60))
    driver.saves(driver.coordinator.checkpoint_step_for_stop(500), peers=[1])
    assert latest_steps(tmp_path) == {1: 501}


def test_driver_commits_when_all_peers_have_parted_before_its_stop(tmp_path):
    driver = Driver(tmp_path)
    driver.send(*part(tmp_path, 0, 10), *part(tmp_path, 1, 12))
    assert list(driver.coordinator.close()) == []
    assert (driver.steps(), latest_steps(tmp_path)) == ([13], {0: 10, 1: 12})


def test_failed_save_is_reported_and_does_not_count(tmp_path):
    (notice,) = Driver(tmp_path).send(*part(tmp_path, 0, 10, model={"w": torch.tensor(torch.nan)}))
    assert notice == "after SIGTERM, its state could not be saved: the parameters of peer 0 are not finite"
    assert list_checkpoints(str(tmp_path)) == []
