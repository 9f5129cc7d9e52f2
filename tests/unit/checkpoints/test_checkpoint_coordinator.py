"""The driver's side of checkpointing, driven by records: requests, commits and pruning."""

from dataclasses import replace

import pytest

from ray_gossip.checkpoints import manifest as manifests
from ray_gossip.checkpoints.coordinator import CheckpointCoordinator
from ray_gossip.checkpoints.manifest import describe_checkpoint_damage, list_manifests
from ray_gossip.config.schema import parse
from ray_gossip.events.records import Saved
from ray_gossip.system import storage
from tests.unit.telemetry_records import TOTAL_STEPS, lost, paused, progress, started


class Driver:
    """Drives the coordinator with a fake clock, and records its requests."""

    now = 0.0

    def __init__(self, place, *, num_peers=2, model=(), **settings):
        self.place, self.requested = place, []
        self.measured = {"accuracy": 0.5, "loss": float("nan")}
        self.coordinator = CheckpointCoordinator(
            parse({"swarm": {"num_peers": num_peers}, "checkpoint": settings, "model": dict(model)}),
            place=str(place),
            run_id="r",
            request_save=self.requested.append,
            get_metrics=lambda: self.measured,
            clock=lambda: self.now,
        )
        self.send(*map(started, range(num_peers)))

    def send(self, *records):
        """Passes on records, and returns the texts of the notices."""
        return [notice.text for record in records for notice in self.coordinator.observe(record)]

    def look(self, now):
        self.now = now
        self.coordinator.poll()

    def saves(self, *steps, peers=(0, 1), **failure):
        return [text for step in steps for peer in peers for text in self.send(self.saved(peer, step, **failure))]

    def saved(self, peer, step, *, cause="", has_diverged=False):
        name = f"peer-{peer:02d}-0123abcd.pt"
        if not cause:
            storage.write(manifests.checkpoint_folder(str(self.place), step), name, b"x")
        size, digest = manifests.size_and_digest(iter([b"x"]))
        fields = {"peer_index": peer, "wall_time": 1.0, "mark": step, "local_step": step, "samples": step}
        return Saved(**fields, name=name, num_bytes=size, digest=digest, cause=cause, has_diverged=has_diverged)

    def steps(self):
        return [manifest.mark for manifest in list_manifests(str(self.place))]


@pytest.fixture
def driver(tmp_path):
    return Driver(tmp_path)


def test_fastest_peer_triggers_periodic_checkpoint_if_peers_share_the_work(tmp_path):
    driver = Driver(tmp_path, every_steps=100)
    driver.send(replace(progress(0, 100), share_done=0.5), replace(progress(1, 10), share_done=0.5))
    driver.saves(100)
    assert (driver.requested, driver.steps()) == ([100], [100])
    assert driver.coordinator.checkpoint_step_for_finish() == 101


def test_checkpoint_is_committed_once_every_live_peer_has_saved(driver):
    assert driver.saves(100, peers=[0]) == []
    assert driver.steps() == []
    assert driver.saves(100, peers=[1]) == []
    (manifest,) = list_manifests(str(driver.place))
    assert ([peer.peer_index for peer in manifest.peers], manifest.metrics) == ([0, 1], {"accuracy": 0.5})
    assert describe_checkpoint_damage(str(driver.place), manifest) == ""
    driver.saves(50)
    assert driver.steps() == [100], "an earlier checkpoint that completes late does not count"


def test_checkpoint_counts_the_samples_of_each_peer_once(tmp_path):
    driver = Driver(tmp_path, num_peers=4)
    driver.send(replace(progress(0, 1), samples=900), replace(progress(3, 1), samples=4), lost(3))
    driver.send(replace(driver.saved(0, 100), samples=1000), replace(driver.saved(1, 100), samples=200))
    driver.send(replace(driver.saved(2, 100), samples=30, name=""))  # it leaves the model to the others
    (manifest,) = list_manifests(str(tmp_path))
    assert (manifest.other_samples, manifest.samples) == (34, 1234)


def test_checkpoint_is_not_committed_if_driver_cannot_see_peer_file(driver):
    driver.saves(100, peers=[0])
    elsewhere = driver.saved(1, 100)
    (driver.place / "000000100" / elsewhere.name).unlink()
    (notice,) = driver.send(elsewhere)
    assert "peer 1" in notice
    assert driver.steps() == []


def test_checkpoint_ignores_lost_peers_external_peers_and_late_joiners(driver):
    driver.send(replace(started(7), peer_index=7))
    driver.saves(100, peers=[0])
    assert driver.steps() == []
    driver.send(lost(1))
    assert driver.steps() == [100]
    driver.send(replace(started(1), local_step=150))
    driver.saves(150, peers=[0])
    assert driver.steps() == [150, 100]


def test_failed_checkpoint_does_not_replace_complete_checkpoint(tmp_path):
    driver = Driver(tmp_path, keep=1)
    driver.saves(100)
    driver.saves(200, peers=[0])
    (notice,) = driver.saves(200, peers=[1], cause="could not be saved: No space left on device")
    assert "No space left on device" in notice
    assert driver.steps() == [100]


def test_checkpoint_is_committed_without_diverged_peer(driver):
    driver.saves(100, peers=[0])
    assert driver.saves(100, peers=[1], cause="its parameters are not finite", has_diverged=True) == []
    assert driver.steps() == [100]


def test_pending_checkpoints_stay_bounded_while_one_peer_lags(driver):
    driver.send(progress(1, 1))
    for peer, limit in ((0, 9), (1, 15)):
        for step in range(10, 1001, 10):
            assert driver.saves(step, peers=[peer]) == []
            assert len(list(driver.place.iterdir())) <= limit
    assert driver.steps()[0] == 1000


def test_failed_checkpoints_are_deleted_and_reported_hourly(driver):
    notices = []
    for hour in range(3):
        for step in range(100 * hour + 1, 100 * hour + 20):
            notices += driver.saves(step, peers=[0]) + driver.saves(step, peers=[1], cause=manifests.BUSY)
            assert not [*driver.place.iterdir()]
        driver.now += 3600.0
    assert len(notices) == 3, "once an hour"


def test_late_save_records_do_not_delete_complete_checkpoints(tmp_path):
    """Neither those of an external peer, which may name any step, nor those of peers that save it again."""
    driver, steps = Driver(tmp_path, keep=20), range(100, 1100, 100)
    driver.saves(*steps)
    driver.saves(*steps, peers=(0, 7))
    assert driver.steps() == [*reversed(steps)]


def test_checkpoint_counts_samples_of_lost_peers(driver):
    driver.send(replace(progress(1, 7), samples=70), lost(1))
    driver.saves(100, peers=[0])
    (manifest,) = list_manifests(str(driver.place))
    assert (manifest.num_peers, len(manifest.peers)) == (2, 1)
    assert manifest.samples == 170


def test_pruning_after_rollback_keeps_resumed_checkpoint(tmp_path):
    driver = Driver(tmp_path, keep=2)
    driver.saves(100, 200, 300)
    assert driver.steps() == [300, 200]
    (tmp_path / "000000300" / "peer-00-0123abcd.pt").write_bytes(b"y")
    driver.coordinator.reset_to_manifest(list_manifests(str(tmp_path))[1])
    driver.send(*(replace(started(peer), local_step=200) for peer in range(2)))
    driver.saves(250)
    assert driver.steps() == [300, 250, 200], "300 is damaged, and is not pruned"


def test_save_by_lagging_peer_after_resume_requests_checkpoint_beyond_resumed_step(tmp_path):
    Driver(tmp_path, every_steps=50).saves(401)
    later = Driver(tmp_path, every_steps=50)
    later.coordinator.reset_to_manifest(list_manifests(str(tmp_path))[0])
    later.send(replace(started(0), local_step=400), replace(started(1), local_step=120))
    later.saves(150, peers=[1])
    assert later.requested == [402]
    later.saves(402)
    assert later.steps()[0] == 402


def test_timed_checkpoint_is_requested_only_after_progress(tmp_path):
    driver = Driver(tmp_path, num_peers=1, every_s=10.0)
    for now, local_step in ((0.0, 0), (9.0, 90), (10.0, 100), (19.0, 190), (21.0, 200), (35.0, 200), (36.0, 300)):
        driver.send(progress(0, local_step))
        driver.look(now)
    assert driver.requested == [100, 200, 300]


def test_timed_checkpoints_continue_while_one_peer_advances(tmp_path):
    driver = Driver(tmp_path, every_s=10.0)
    driver.send(progress(0, TOTAL_STEPS))
    for now, local_step in ((10.0, 5), (20.0, 6), (30.0, 6), (40.0, 7)):
        driver.send(progress(1, local_step))
        driver.look(now)
    assert driver.requested == [TOTAL_STEPS, TOTAL_STEPS + 1, TOTAL_STEPS + 2]


def test_timed_checkpoint_waits_bounded_time_for_busy_peer(tmp_path):
    driver = Driver(tmp_path, every_s=10.0)
    driver.send(progress(0, 5))
    driver.saves(4)
    saved = {10: (10, [0]), 50: (10, [1]), 60: (60, [0])}
    for now in range(10, 300, 10):
        driver.send(progress(0, now))
        driver.look(now)
        if now in saved:
            step, peers = saved[now]
            driver.saves(step, peers=peers)
    assert driver.requested[:3] == [10, 60, 180]
    assert driver.steps() == [10, 4]


def test_timed_checkpoint_does_not_wait_for_newly_joined_peer(tmp_path):
    driver = Driver(tmp_path, num_peers=3, every_s=60)
    driver.send(progress(0, 500), progress(1, 490), progress(2, 400))
    driver.look(60.0)
    (step,) = driver.requested
    driver.saves(step, peers=[0])
    driver.send(lost(2), replace(started(2), local_step=450))
    assert driver.saves(step, peers=[1]) == []
    assert driver.steps() == [step]
    driver.send(progress(0, 600))
    driver.look(120.0)
    driver.saves(driver.requested[-1])
    assert driver.steps() == [step], "the new peer belongs to the next checkpoint"
    driver.saves(driver.requested[-1], peers=[2])
    assert driver.steps() == [driver.requested[-1], step]


@pytest.mark.parametrize(("reached", "latest"), [(90, 100), (100, 100), (130, 100), (0, -1)])
def test_final_checkpoint_step_exceeds_all_periodic_checkpoint_steps(driver, reached, latest):
    driver.saves(*[latest] * (latest > 0))
    step = driver.coordinator.checkpoint_step_for_stop(reached)
    assert step == max(reached, latest) + 1
    for peer in (0, 1):
        assert not driver.coordinator.is_requested_checkpoint_complete
        driver.saves(step, peers=[peer])
    assert driver.coordinator.is_requested_checkpoint_complete
    assert max(driver.steps()) == step


def test_final_checkpoint_is_not_reported_as_step_mismatch(driver):
    driver.saves(50, peers=[0])
    step = driver.coordinator.checkpoint_step_for_stop(50)
    assert driver.saves(step, peers=(1, 0)) == []
    assert [*driver.steps(), *driver.coordinator.close()] == [step]


def test_close_finishes_interrupted_commit(driver, monkeypatch):
    def press_ctrl_c(*_):
        raise KeyboardInterrupt

    with monkeypatch.context() as interrupted:
        interrupted.setattr("ray_gossip.checkpoints.coordinator.save_manifest", press_ctrl_c)
        with pytest.raises(KeyboardInterrupt):
            driver.saves(100)
    assert driver.steps() == []
    assert list(driver.coordinator.close()) == []
    assert driver.steps() == [100]


@pytest.mark.parametrize(
    ("steps_by_peer", "message"),
    [
        ([[100], []], "1 of 2 peers"),  # reported by close
        ([[100, 200, 300], []], "1 of 2 peers"),
        ([range(100, 1000, 100), []], "peer 1 has never saved"),
        ([range(100, 600, 100), range(120, 620, 100)], "call peer.checkpoint after each step"),
    ],
)
def test_incomplete_checkpoints_are_reported_once(driver, steps_by_peer, message):
    in_order = sorted((step, peer) for peer, steps in enumerate(steps_by_peer) for step in steps)
    texts = [text for step, peer in in_order for text in driver.saves(step, peers=[peer])]
    (text,) = texts or [notice.text for notice in driver.coordinator.close()]
    assert message in text
    assert driver.steps() == []


def test_skipped_checkpoints_are_reported_once_and_totaled_on_close(tmp_path):
    driver = Driver(tmp_path, num_peers=1)
    assert len(driver.saves(1, 2, 4, peers=[0], cause=manifests.BUSY) + driver.saves(5, peers=[0])) == 1
    (count,) = driver.coordinator.close()
    assert "2 more" in count.text
    assert driver.steps() == [5]


def test_manifest_masks_secrets_in_model_args(tmp_path):
    driver = Driver(tmp_path, model={"factory": "a:b", "args": {"hf_token": "hunter2-model", "width": 3}})
    driver.saves(100)
    assert list_manifests(str(tmp_path))[0].model["args"] == {"hf_token": "***", "width": 3}


@pytest.mark.parametrize("settings", [{"every_s": 10.0}, {"every_steps": 100}])
@pytest.mark.parametrize("is_joining", [False, True])
def test_checkpoints_go_on_without_hung_peer_and_name_it_once(tmp_path, settings, is_joining):
    driver = Driver(tmp_path, **settings)
    driver.saves(100, peers=[0])
    assert driver.send(paused(1, 59, is_joining=is_joining)) == driver.steps() == []
    (notice,) = driver.send(paused(1, 70, is_joining=is_joining))
    assert "leave out peer 1" in notice
    assert driver.saves(200, 300, peers=[0]) == []
    assert driver.steps() == [300, 200]
    driver.send(paused(1, 90, has_ended=True))
    driver.saves(100, 300, peers=[1])
    assert sorted(path.name for path in tmp_path.iterdir()) == ["000000200", "000000300"]
    assert not [*tmp_path.glob("*/peer-01-*")], "its late files are removed"
    assert describe_checkpoint_damage(str(tmp_path), list_manifests(str(tmp_path))[0]) == ""
    driver.saves(400, peers=[0])
    assert driver.steps()[0] == 300, "it is awaited again"


def test_checkpoint_waits_for_pause_of_usual_length(tmp_path):
    driver = Driver(tmp_path, every_steps=100)
    driver.send(paused(0, 200, has_ended=True), paused(1, 500))
    driver.saves(100, peers=[0])
    assert driver.steps() == []


def test_stop_commits_checkpoint_of_peers_that_saved(driver):
    driver.saves(50, peers=[0])
    step = driver.coordinator.checkpoint_step_for_stop(70)
    driver.saves(step, peers=[0])
    (notice,) = driver.coordinator.close()
    assert "leave out peer 1" in notice.text
    assert driver.steps() == [step]
    driver.saved(1, step)
    driver.coordinator.remove_files_saved_after_close()
    assert sorted(path.name for path in driver.place.glob("*/*")) == ["manifest.json", "peer-00-0123abcd.pt"]
