"""A peer that was suspended rejoins the swarm. A peer that was only slow or trained alone does not."""

import pytest

from ray_gossip.config import parse
from ray_gossip.swarm.access.identity import SwarmSettings
from ray_gossip.swarm.network.absence_detection import AbsenceDetector
from tests.unit.members import joined_peer, member

HOUR, STEP_S, STEPS = 3600.0, 0.1, 20  # a round every 2 s


class Peer:
    """One peer's rounds, on a fake clock."""

    def __init__(self, *, peer_index=0, has_driver=False, round=0, local_step=0):
        self.now = 1e9
        self.round = round
        self.membership = joined_peer(member("A", peer_index)).membership
        self.membership.record_progress(local_step=local_step)
        swarm_settings = SwarmSettings.from_config(
            parse({"swarm": {"num_peers": 4}}), run_id="a", has_driver=has_driver
        )
        self.absence = AbsenceDetector(swarm_settings, clock=lambda: self.now)
        assert not self.comes_to(round)
        self.averages()

    def comes_to(self, round):
        """Returns whether the peer's parameters are stale at this round."""
        self.round = round
        return self.absence.is_stale(round, self.membership, step_s=STEP_S)

    def averages(self):
        self.absence.reset(self.round, self.membership)

    def trains_alone(self, for_s, *, slowness=1.0):
        for _ in range(int(for_s / (STEPS * STEP_S * slowness))):
            self.now += STEPS * STEP_S * slowness
            self.membership.record_progress(local_step=self.membership.local_step + STEPS)
            assert not self.comes_to(self.round + 1)


@pytest.mark.parametrize(
    ("away_s", "rounds", "is_stale"),
    [(8 * HOUR, 14_400, True), (8 * HOUR, 9, False), (100, 50, False), (2, 1, False)],
    ids=["a laptop", "the others have hardly gone on", "an evaluation", "a usual round"],
)
def test_peer_that_missed_many_rounds_is_stale(away_s, rounds, is_stale):
    peer = Peer(round=7)
    peer.now += away_s
    assert peer.comes_to(7 + rounds) == is_stale
    peer.averages()
    assert not peer.comes_to(8 + rounds)


def test_peer_is_stale_even_after_completing_old_round_on_waking():
    peer = Peer()
    assert not peer.comes_to(1)
    peer.now += HOUR
    peer.averages()
    assert peer.comes_to(1800)


def test_suspended_peer_is_still_stale_after_training_alone_for_a_minute():
    peer = Peer()
    peer.now += 8 * HOUR
    peer.trains_alone(60.0)
    assert peer.comes_to(14_430)


def test_waking_peer_is_stale_even_if_it_learns_of_missed_rounds_gradually():
    """It receives old packets first."""
    peer = Peer()
    peer.now += HOUR
    assert not peer.comes_to(8)
    assert peer.comes_to(17)


def test_disconnected_peer_that_kept_training_is_not_stale():
    peer = Peer()
    peer.trains_alone(HOUR, slowness=5.0)
    assert not peer.comes_to(1800)


def test_peer_is_not_stale_after_whole_swarm_paused():
    peer = Peer(local_step=50_000)
    peer.trains_alone(HOUR)
    peer.now += 15 * HOUR
    assert not peer.comes_to(peer.round + 1)
    assert not peer.comes_to(peer.round + 3)


@pytest.mark.parametrize(("peer_index", "is_stale"), [(3, False), (4, True)])
def test_driver_managed_peers_never_become_stale_unlike_external_peers(peer_index, is_stale):
    peer = Peer(peer_index=peer_index, has_driver=True)
    peer.now += HOUR
    assert peer.comes_to(1000) == is_stale


def test_stale_peer_without_donor_keeps_own_model_after_one_minute():
    peer, found = Peer(), []
    peer.now += HOUR
    for round in range(1000, 1010):
        found.append(peer.comes_to(round))
        peer.now += 10.0
    assert found == [True] * 7 + [False] * 3
