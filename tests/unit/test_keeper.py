"""The driver's part in checkpoints, on records: when one is due, when it is whole, which are kept."""

from dataclasses import replace

import pytest

from ray_gossip import storage
from ray_gossip.checkpoints import manifest as manifests
from ray_gossip.checkpoints.keeper import Keeper
from ray_gossip.checkpoints.manifest import all_in, wrong_with
from ray_gossip.config import parse
from ray_gossip.records import Saved
from tests.unit.telemetry_records import TOTAL_STEPS, lost, progress, started


class Driver:
    """A keeper, and what it has asked for."""

    now = 0.0

    def __init__(self, place, *, num_peers=2, **settings):
        self.place, self.asked = place, []
        self.keeper = Keeper(
            parse({"swarm": {"num_peers": num_peers}, "checkpoint": settings}),
            place=str(place),
            run_id="r",
            ask=self.asked.append,
            measured=lambda: {"accuracy": 0.5, "loss": float("nan")},
            clock=lambda: self.now,
        )
        self.tell(*map(started, range(num_peers)))

    def tell(self, *records):
        """Returns what a person is told because of these."""
        return [notice.text for record in records for notice in self.keeper.see(record)]

    def look(self, now):
        self.now = now
        self.keeper.look()

    def saves(self, *marks, peers=(0, 1), **failure):
        return [text for mark in marks for peer in peers for text in self.tell(self.saved(peer, mark, **failure))]

    def saved(self, peer, mark, *, cause="", has_diverged=False):
        name = f"peer-{peer:02d}-0123abcd.pt"
        if not cause:
            storage.write(manifests.folder_of(str(self.place), mark), name, b"x")
        size, digest = manifests.measured(iter([b"x"]))
        of_peer = {"peer_index": peer, "wall_time": 1.0, "mark": mark, "local_step": mark, "samples": mark}
        return Saved(**of_peer, name=name, num_bytes=size, digest=digest, cause=cause, has_diverged=has_diverged)

    def marks(self):
        return [manifest.mark for manifest in all_in(str(self.place))]


@pytest.fixture
def driver(tmp_path):
    return Driver(tmp_path)


def test_a_checkpoint_is_whole_when_every_peer_that_is_there_has_saved(driver):
    assert driver.saves(100, peers=[0]) == []
    assert driver.marks() == []
    assert driver.saves(100, peers=[1]) == []
    (manifest,) = all_in(str(driver.place))
    assert ([peer.peer_index for peer in manifest.peers], manifest.metrics) == ([0, 1], {"accuracy": 0.5})
    assert wrong_with(str(driver.place), manifest) == ""
    driver.saves(50)
    assert driver.marks() == [100], "an earlier one that comes late does not count"


def test_what_a_peer_has_saved_on_a_disk_of_its_own_is_no_checkpoint(driver):
    driver.saves(100, peers=[0])
    elsewhere = driver.saved(1, 100)
    (driver.place / "000000100" / elsewhere.name).unlink()
    (told,) = driver.tell(elsewhere)
    assert "peer 1" in told
    assert driver.marks() == []


def test_nobody_waits_for_the_dead_for_guests_or_for_those_that_came_later(driver):
    driver.tell(replace(started(7), peer_index=7))
    driver.saves(100, peers=[0])
    assert driver.marks() == []
    driver.tell(lost(1))
    assert driver.marks() == [100]
    driver.tell(replace(started(1), local_step=150))
    driver.saves(150, peers=[0])
    assert driver.marks() == [150, 100]


def test_one_that_lacks_a_peer_does_not_count_and_nothing_makes_room_for_it(tmp_path):
    driver = Driver(tmp_path, keep=1)
    driver.saves(100)
    driver.saves(200, peers=[0])
    (told,) = driver.saves(200, peers=[1], cause="could not be saved: No space left on device")
    assert "No space left on device" in told
    assert driver.marks() == [100]


def test_one_with_a_peer_that_has_diverged_counts_as_without_one_that_is_lost(driver):
    driver.saves(100, peers=[0])
    assert driver.saves(100, peers=[1], cause="its parameters are not finite", has_diverged=True) == []
    assert driver.marks() == [100]


def test_what_a_much_slower_peer_has_yet_to_reach_does_not_fill_the_disk(driver):
    driver.tell(progress(1, 1))
    for peer, most in ((0, 9), (1, 15)):
        for mark in range(10, 1001, 10):
            assert driver.saves(mark, peers=[peer]) == []
            assert len(list(driver.place.iterdir())) <= most
    assert driver.marks()[0] == 1000


def test_what_others_have_saved_for_one_that_does_not_count_does_not_fill_the_disk(driver):
    told = []
    for hour in range(3):
        for mark in range(100 * hour + 1, 100 * hour + 20):
            told += driver.saves(mark, peers=[0]) + driver.saves(mark, peers=[1], cause=manifests.BUSY)
            assert not [*driver.place.iterdir()]
        driver.now += 3600.0
    assert len(told) == 3, "once an hour"


def test_one_that_is_whole_is_nobodys_to_remove(tmp_path):
    """Neither a guest's, who may name any marks, nor of peers that save themselves once more for it."""
    driver, marks = Driver(tmp_path, keep=20), range(100, 1100, 100)
    driver.saves(*marks)
    driver.saves(*marks, peers=(0, 7))
    assert driver.marks() == [*reversed(marks)]


def test_what_the_dead_had_seen_is_counted(driver):
    driver.tell(progress(1, 70), lost(1))
    driver.saves(100, peers=[0])
    (manifest,) = all_in(str(driver.place))
    assert (manifest.num_peers, len(manifest.peers)) == (2, 1)
    assert manifest.samples == 100 + manifest.other_samples > 100


def test_a_run_that_goes_back_keeps_what_it_goes_back_to(tmp_path):
    driver = Driver(tmp_path, keep=2)
    driver.saves(100, 200, 300)
    assert driver.marks() == [300, 200]
    (tmp_path / "000000300" / "peer-00-0123abcd.pt").write_bytes(b"y")
    driver.keeper.resume(all_in(str(tmp_path))[1])
    driver.tell(*(replace(started(peer), local_step=200) for peer in range(2)))
    driver.saves(250)
    assert driver.marks() == [300, 250, 200], "300 is damaged, and nobody's to remove"


def test_a_run_that_was_stopped_when_one_peer_was_far_behind_is_saved_when_that_one_saves_itself(tmp_path):
    Driver(tmp_path, every_steps=50).saves(401)
    later = Driver(tmp_path, every_steps=50)
    later.keeper.resume(all_in(str(tmp_path))[0])
    later.tell(replace(started(0), local_step=400), replace(started(1), local_step=120))
    later.saves(150, peers=[1])
    assert later.asked == [402]
    later.saves(402)
    assert later.marks()[0] == 402


def test_by_time_it_asks_when_the_swarm_has_gone_on(tmp_path):
    driver = Driver(tmp_path, num_peers=1, every_s=10.0)
    for now, local_step in ((0.0, 0), (9.0, 90), (10.0, 100), (19.0, 190), (21.0, 200), (35.0, 200), (36.0, 300)):
        driver.tell(progress(0, local_step))
        driver.look(now)
    assert driver.asked == [100, 200, 300]


def test_by_time_it_asks_as_long_as_one_peer_goes_on(tmp_path):
    driver = Driver(tmp_path, every_s=10.0)
    driver.tell(progress(0, TOTAL_STEPS))
    for now, local_step in ((10.0, 5), (20.0, 6), (30.0, 6), (40.0, 7)):
        driver.tell(progress(1, local_step))
        driver.look(now)
    assert driver.asked == [TOTAL_STEPS, TOTAL_STEPS + 1, TOTAL_STEPS + 2]


def test_by_time_it_asks_for_no_other_while_one_peer_evaluates_and_not_for_ever(tmp_path):
    driver = Driver(tmp_path, every_s=10.0)
    driver.tell(progress(0, 5))
    driver.saves(4)
    saved = {10: (10, [0]), 50: (10, [1]), 60: (60, [0])}
    for now in range(10, 300, 10):
        driver.tell(progress(0, now))
        driver.look(now)
        if now in saved:
            mark, peers = saved[now]
            driver.saves(mark, peers=peers)
    assert driver.asked[:3] == [10, 60, 180]
    assert driver.marks() == [10, 4]


def test_by_time_who_comes_while_the_others_write_is_not_awaited_though_it_is_behind_them(tmp_path):
    driver = Driver(tmp_path, num_peers=3, every_s=60)
    driver.tell(progress(0, 500), progress(1, 490), progress(2, 400))
    driver.look(60.0)
    (mark,) = driver.asked
    driver.saves(mark, peers=[0])
    driver.tell(lost(2), replace(started(2), local_step=450))
    assert driver.saves(mark, peers=[1]) == []
    assert driver.marks() == [mark]
    driver.tell(progress(0, 600))
    driver.look(120.0)
    driver.saves(driver.asked[-1])
    assert driver.marks() == [mark], "it belongs to the next one"
    driver.saves(driver.asked[-1], peers=[2])
    assert driver.marks() == [driver.asked[-1], mark]


@pytest.mark.parametrize(("reached", "latest"), [(90, 100), (100, 100), (130, 100), (0, -1)])
def test_the_last_one_is_later_than_any_periodic_one(driver, reached, latest):
    driver.saves(*[latest] * (latest > 0))
    mark = driver.keeper.last_mark(reached)
    assert mark == max(reached, latest) + 1
    for peer in (0, 1):
        assert not driver.keeper.is_up_to_date
        driver.saves(mark, peers=[peer])
    assert driver.keeper.is_up_to_date
    assert max(driver.marks()) == mark


def test_a_last_one_does_not_make_a_peer_one_that_saves_itself_at_other_steps(driver):
    driver.saves(50, peers=[0])
    mark = driver.keeper.last_mark(50)
    assert driver.saves(mark, peers=(1, 0)) == []
    assert [*driver.marks(), *driver.keeper.close()] == [mark]


def test_one_whose_end_was_interrupted_is_whole_in_the_end(driver, monkeypatch):
    def press_ctrl_c(*_):
        raise KeyboardInterrupt

    with monkeypatch.context() as interrupted:
        interrupted.setattr("ray_gossip.checkpoints.keeper.save", press_ctrl_c)
        with pytest.raises(KeyboardInterrupt):
            driver.saves(100)
    assert driver.marks() == []
    assert list(driver.keeper.close()) == []
    assert driver.marks() == [100]


@pytest.mark.parametrize(
    ("marks", "told"),
    [
        ([[100], []], "1 of 2 peers"),  # in the end
        ([[100, 200, 300], []], "1 of 2 peers"),
        ([range(100, 1000, 100), []], "peer 1 has never saved itself"),
        ([range(100, 600, 100), range(120, 620, 100)], "call peer.checkpoint after each step"),
    ],
)
def test_what_is_incomplete_is_told_once(driver, marks, told):
    in_turn = sorted((mark, peer) for peer, of_peer in enumerate(marks) for mark in of_peer)
    texts = [text for mark, peer in in_turn for text in driver.saves(mark, peers=[peer])]
    texts = texts or [notice.text for notice in driver.keeper.close()]
    assert len(texts) == 1
    assert told in texts[0]
    assert driver.marks() == []


def test_of_those_that_come_too_fast_one_is_told_and_the_others_are_counted(tmp_path):
    driver = Driver(tmp_path, num_peers=1)
    assert len(driver.saves(1, 2, 4, peers=[0], cause=manifests.BUSY) + driver.saves(5, peers=[0])) == 1
    (count,) = driver.keeper.close()
    assert "2 more" in count.text
    assert driver.marks() == [5]
