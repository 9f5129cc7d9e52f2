"""A peer whose training hangs while its process answers: its speed counts no more, and the run says so."""

import pytest

from ray_gossip.cli.status import HEALTHY, UNHEALTHY, status_exit_code
from ray_gossip.config import parse
from ray_gossip.events.records import Notice, PeerDone
from ray_gossip.telemetry import Observer, RunLog, SilenceMonitor, replay_run
from ray_gossip.telemetry.status_text import format_status_line, format_time_left
from tests.unit.telemetry_records import lost, progress, started

CONFIG = parse({"swarm": {"num_peers": 4}, "train": {"local_steps": 100_000}})
PEERS = range(4)
EVERYBODY_ELSE = range(3)
MINUTE_S = 60


class Driver:
    """Of four peers, on a clock that moves when they train."""

    def __init__(self):
        self.now, self.steps = 0, dict.fromkeys(PEERS, 0)
        self.observer, self.silence = Observer(CONFIG), SilenceMonitor(clock=lambda: self.now)
        self.state = self.observer.state
        self.written = []
        self.see(map(started, PEERS))

    def see(self, records):
        for record in records:
            self.written += self.observer.observe(record)

    def let_train(self, peers, *, seconds, every_s=5):
        """A local step of these, and a report of it, every few seconds."""
        peers = list(peers)
        for _ in range(seconds):
            self.now += 1
            for peer in peers if self.now % every_s == 0 else ():
                self.steps[peer] += 1
                self.see([progress(peer, self.steps[peer], wall_time=1000.0 + self.now)])
            self.see(self.silence.zero_throughput_records_for_silent_peers(self.state))

    def told(self):
        return [record.text for record in self.written if isinstance(record, Notice)]


def test_hung_peer_is_excluded_from_throughput_and_affects_eta():
    driver = Driver()
    driver.let_train(PEERS, seconds=5 * MINUTE_S)
    assert "; 400 samples/s; " in format_status_line(driver.state)
    before = format_time_left(driver.state)
    driver.let_train(EVERYBODY_ELSE, seconds=2 * MINUTE_S)
    assert "; 300 samples/s; " in format_status_line(driver.state)
    assert format_time_left(driver.state) != before
    driver.let_train(PEERS, seconds=5)
    assert "; 400 samples/s; " in format_status_line(driver.state)


@pytest.mark.parametrize("last", [progress(3, 1000, wall_time=9000.0), lost(3)])
def test_hung_peer_warning_shows_pid_and_clears_when_peer_advances_or_is_lost(last):
    driver = Driver()
    driver.let_train(PEERS, seconds=MINUTE_S)
    driver.let_train(EVERYBODY_ELSE, seconds=14 * MINUTE_S)
    assert driver.told() == []
    driver.let_train(EVERYBODY_ELSE, seconds=6 * MINUTE_S)
    (text,) = driver.told()
    assert "peer 3" in text
    assert "process 103 on node-a" in text
    driver.see([last])
    assert driver.state.active_warnings() == []


def test_status_from_run_dir_reports_hung_peer(tmp_path):
    driver = Driver()
    driver.let_train(PEERS, seconds=MINUTE_S)
    with RunLog(tmp_path, Observer(CONFIG), run_id="a") as log:
        for seconds, code in ((0, HEALTHY), (20 * MINUTE_S, UNHEALTHY)):
            driver.let_train(EVERYBODY_ELSE, seconds=seconds)
            for record in driver.written:
                log.write(record)
            driver.written.clear()
            found = replay_run(tmp_path)
            assert status_exit_code(found) == code
    assert [trouble.kind for trouble in found.state.active_warnings()] == ["hung"]
    assert found.state.peers[3].samples_per_s == 0


def test_hang_warning_ignores_finished_peers_slow_peers_and_driver_pauses():
    driver = Driver()
    driver.let_train(PEERS, seconds=MINUTE_S)
    driver.see([PeerDone(peer_index=3, wall_time=1060.0, local_step=driver.steps[3])])
    driver.let_train(EVERYBODY_ELSE, seconds=60 * MINUTE_S)
    driver.now += 60 * MINUTE_S
    driver.let_train(EVERYBODY_ELSE, seconds=MINUTE_S)
    driver.let_train(EVERYBODY_ELSE, seconds=60 * MINUTE_S, every_s=14 * MINUTE_S)
    assert driver.told() == []
