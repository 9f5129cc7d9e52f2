"""Peers that join or return on a slow link. Each local step adds about 1 to every weight."""

import time

import pytest
import torch

from benchmarks.support.real_peers import START_S, GossipPeer, RemotePeer, RemotePeerGroup, peer_processes, start_swarm
from ray_gossip.config.loading import load
from ray_gossip.swarm.network.sections import Section
from tests.swarm.changed import patch_network_processes
from tests.swarm.swarms import finish, stopped

SIZE, STEP_S, DEADLINE_S = 200_000, 0.05, 120.0
MODEL_BYTES = 4 * SIZE
SETTINGS = load(overrides=["swarm.num_peers=3", "emulate.mbit_per_s=2"])  # about a quarter of a bit


class WalkingPeer(GossipPeer):
    def __init__(self, *arguments):
        self.downloaded = torch.zeros(2, dtype=torch.int64).share_memory_()  # bytes of models, and of answers
        patch_network_processes(lambda: count_downloads(self.downloaded.numpy()))
        super().__init__(*arguments)
        self.state.values.zero_()
        self.reports = []

    def train_until(self, path):
        deadline = time.monotonic() + DEADLINE_S
        while not path.exists():
            assert time.monotonic() < deadline
            self.take_step()

    def train_until_it_counts(self, path):
        """Ends all training once this peer's model has been up to date for some rounds."""
        num_rounds, deadline = 0, time.monotonic() + DEADLINE_S
        while num_rounds < 20:
            assert time.monotonic() < deadline
            averaged = [each for each in self.take_step() if each.outcome == "averaged"]
            num_rounds += 0 if self.engine.pacer.lag.is_taking_mean else len(averaged)
        path.touch()

    def take_step(self):
        time.sleep(STEP_S)
        self.step += 1
        self.state.values += 1 + torch.randn(SIZE)
        reports = self.engine.after_step(self.step)
        self.reports += reports
        return reports

    def join_late(self):
        self.step = self.engine.join_running_swarm()

    def downloads(self):
        return self.downloaded.tolist()

    def notice_codes(self):
        return {each.code for each in self.engine.notices}

    def lost_steps(self):
        return self.step - float(self.state.values.mean())

    def uses_expected_layout(self):
        return any(each.low_rank for each in self.reports) == (self.matrix_width > 1)

    def sent_bits(self):
        return {each.bits for each in self.reports}


class LowRankPeer(WalkingPeer):
    matrix_width = 500


each_layout = pytest.mark.parametrize("build", [WalkingPeer, LowRankPeer])


def count_downloads(counts):
    write = Section.write

    def count_and_write(section, begin, content):
        is_model = len(section._pieces[0]) == MODEL_BYTES  # a basis may follow it
        counts[0 if is_model else 1] += len(content[: max(0, MODEL_BYTES - begin)] if is_model else content)
        write(section, begin, content)

    Section.write = count_and_write


def train_together(others, returning, path):
    for peer in others:
        peer.send(WalkingPeer.train_until, path)
    returning.send(WalkingPeer.train_until_it_counts, path)
    for peer in (*others, returning):
        peer.receive(DEADLINE_S)


def assert_unharmed(others, returned):
    """The others have kept their reference and their progress, and the final average sends differences."""
    assert all(32 not in peer.call(WalkingPeer.sent_bits) for peer in others)
    assert sum(peer.call(WalkingPeer.lost_steps) for peer in others) / len(others) < 20

    peers = RemotePeerGroup([*others, returned])
    assert all(peers.call_all(WalkingPeer.uses_expected_layout))
    exact = torch.stack(peers.call_all(GossipPeer.get_values)).mean()
    for final in peers.call_all(finish):
        assert final.outcome == "averaged"
        assert final.bytes_sent < 0.3 * 2 * MODEL_BYTES * (1 - 1 / len(peers))
    first, *rest = peers.call_all(GossipPeer.get_values)
    assert all(torch.equal(first, each) for each in rest)
    assert first.mean() == pytest.approx(exact, abs=1)


@each_layout
def test_joining_peer_downloads_the_model_once_and_harms_nobody(tmp_path, build):
    with start_swarm(SETTINGS, SIZE, build=build) as founders:
        assert founders.call_all(WalkingPeer.downloads) == [[0, 0]] * 3
        train_together(founders[1:], founders[0], tmp_path / "warm")
        addresses = founders[0].call(GossipPeer.multiaddrs)
        with RemotePeerGroup([RemotePeer(build, SETTINGS, 3, SIZE, addresses)]) as (joiner,):
            for peer in founders:
                peer.send(WalkingPeer.train_until, tmp_path / "end")
            joiner.receive(START_S)
            joiner.call(WalkingPeer.join_late)
            joiner.send(WalkingPeer.train_until_it_counts, tmp_path / "end")
            for peer in (joiner, *founders):
                peer.receive(DEADLINE_S)

            assert joiner.call(WalkingPeer.downloads)[0] == MODEL_BYTES
            assert_unharmed(founders, joiner)


@pytest.mark.slow
@pytest.mark.parametrize(("frozen_s", "num_models", "build"), [(3.5, 0, WalkingPeer), (20, 1, LowRankPeer)])
def test_thawed_peer_fetches_its_missed_answers_unless_the_model_is_smaller(tmp_path, frozen_s, num_models, build):
    with start_swarm(SETTINGS, SIZE, build=build) as (*others, frozen):
        train_together(others, frozen, tmp_path / "warm")
        with stopped([each.pid for each in peer_processes(frozen.process.pid)]):
            for peer in others:
                peer.send(WalkingPeer.train_until, tmp_path / "end")
            time.sleep(frozen_s)
        frozen.send(WalkingPeer.train_until_it_counts, tmp_path / "end")
        for peer in (frozen, *others):
            peer.receive(DEADLINE_S)

        model_bytes, answer_bytes = frozen.call(WalkingPeer.downloads)
        assert model_bytes == num_models * MODEL_BYTES
        assert answer_bytes > 0
        assert "catching_up" in frozen.call(WalkingPeer.notice_codes)
        assert_unharmed(others, frozen)
