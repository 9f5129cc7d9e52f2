"""When a loop counts as hung, and what the run shows of it."""

from types import SimpleNamespace

import pytest
import torch

from ray_gossip.config.schema import parse
from ray_gossip.events.records import Evaluating, Notice, Paused
from ray_gossip.host.watchdog import Watchdog
from ray_gossip.loop.session import Session, no_hang_timeout, use_session
from ray_gossip.telemetry.observer import Observer
from tests.unit.telemetry_records import Clock, lost, progress, started


class WatchedPeer:
    """A peer that has joined, on a clock that moves when the test waits."""

    def __init__(self, **sections):
        identity = SimpleNamespace(peer_index=0, swarm_settings=SimpleNamespace(num_peers=2, has_driver=True))
        self.peer = SimpleNamespace(
            local_step=1, swarm_step=1, has_begun=True, final=None, swarm_progress=0.5, sample_counts=None
        )
        self.session = Session(parse(sections), identity, torch.device("cpu"), peer=self.peer)
        self.clock = Clock()
        self.watchdog = Watchdog(self.session, clock=self.clock)

    def wait(self, seconds):
        """Returns how often the watchdog fires meanwhile."""
        num_fired = 0
        for _ in range(seconds):
            self.clock.now += 1
            num_fired += self.watchdog.tick()
        return num_fired


@pytest.fixture
def watched():
    return WatchedPeer(swarm={"hang_s": 100})


def test_watchdog_fires_once_for_each_long_pause(watched):
    assert [watched.wait(99), watched.wait(5), watched.wait(500)] == [0, 1, 0]
    watched.peer.local_step += 1
    assert [watched.wait(99), watched.wait(5)] == [0, 1]


def test_evaluation_records_reset_hang_timer_but_notices_do_not(watched):
    for _ in range(5):
        watched.session.queue_records(Evaluating(peer_index=0, wall_time=1.0, model="peer", share_done=0.5))
        assert watched.wait(90) == 0
    watched.session.notifier.say("no_steps", "of another thread")
    assert watched.wait(20) == 1


def test_waiting_for_other_peers_does_not_count_as_hang(watched):
    for _ in range(5):
        watched.session.raise_if_stopping()  # as a sampler does while it waits
        assert watched.wait(90) == 0
    watched.peer.has_begun = False
    assert watched.wait(1000) == 0
    watched.peer.has_begun, watched.session.last_step = True, 1
    assert watched.wait(1000) == 0
    watched.session.may_finish.set()
    assert [watched.wait(270), watched.wait(20)] == [0, 1], "the final round has deadlines of its own"


def test_no_hang_timeout_suspends_the_limit_also_before_join(watched):
    watched.session.peer = None
    with no_hang_timeout(), use_session(watched.session):  # the first one has no session
        with no_hang_timeout():
            assert watched.wait(1000) == 0
        assert [watched.wait(99), watched.wait(5)] == [0, 1]


def test_suspended_process_does_not_count_as_hang(watched):
    watched.wait(2)
    watched.clock.now += 3600
    assert watched.wait(50) == 0


@pytest.mark.parametrize(("loop", "hang_s", "may_end"), [(None, None, True), ("a:b", None, False), ("a:b", 5, True)])
def test_hung_custom_loop_is_ended_only_if_hang_s_is_set(loop, hang_s, may_end):
    assert WatchedPeer(swarm={"hang_s": hang_s}, train={"loop": loop}).watchdog.may_end_peer == may_end


def test_unusually_long_pause_reports_zero_speed(watched):
    records = watched.session.records
    for speeds in ([100.0, 0.0], [100.0]):
        watched.session.queue_records(progress(0, 10))
        watched.wait(300)
        queued = [records.get() for _ in range(records.qsize())]
        assert [each.samples_per_s for each in queued if not isinstance(each, Paused)] == speeds


@pytest.mark.parametrize("last", [progress(1, 11), lost(1)])
def test_warning_of_hung_loop_clears_when_peer_advances_or_is_lost(last):
    observer = Observer(parse({"swarm": {"num_peers": 2}}))
    for record in [started(0), started(1), Notice.create("stacks", peer_index=1, code="hung"), progress(0, 10)]:
        observer.observe(record)
    (warning,) = observer.state.active_warnings()
    assert warning.text.startswith("peer 1 may hang")
    observer.observe(last)
    assert observer.state.active_warnings() == []


def pauses(watched):
    records = watched.session.records
    return [each for each in (records.get() for _ in range(records.qsize())) if isinstance(each, Paused)]


def test_long_pause_is_reported_as_it_grows_and_when_it_ends(watched):
    watched.wait(15)
    assert pauses(watched) == []
    watched.peer.swarm_progress = 1.0  # the others have finished meanwhile
    watched.wait(3600)
    watched.peer.local_step += 1
    watched.wait(1)
    *growing, last = pauses(watched)
    assert 10 < len(growing) < 40
    assert not any(each.has_ended or each.is_excused or each.is_joining for each in growing)
    assert (last.has_ended, last.pause_s) == (True, 3615)


def test_pause_is_excused_in_no_hang_timeout_and_after_end_of_work(watched):
    with use_session(watched.session), no_hang_timeout():
        watched.wait(100)
    assert {each.is_excused for each in pauses(watched)} == {True}
    watched.peer.swarm_progress = 1.0
    watched.wait(100)
    ended, *tail = pauses(watched)
    assert ended.has_ended
    assert {each.is_excused for each in tail} == {True}


def test_pause_while_joining_is_reported(watched):
    watched.peer.has_begun = False
    watched.wait(100)
    assert {(each.is_joining, each.is_excused) for each in pauses(watched)} == {(True, False)}


def test_end_of_work_is_reported_without_new_step(watched):
    watched.session.queue_records(progress(0, 10))
    watched.peer.swarm_progress = 1.0
    watched.session.report_progress()
    assert watched.session.latest_progress.share_done == 1
