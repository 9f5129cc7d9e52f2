"""The results of real rounds, compared with the simulation."""

from __future__ import annotations

import statistics
import time
from collections.abc import Iterator

import numpy as np
import pytest
import torch
from numpy.typing import NDArray

from benchmarks.support.real_peers import GossipPeer, RemotePeerGroup, start_swarm
from ray_gossip.config.loading import load
from ray_gossip.events.records import RoundReport
from ray_gossip.mixing.schedule import groups_for_round
from ray_gossip.mixing.simulation import average_round
from ray_gossip.mixing.spread import squared_spread
from ray_gossip.swarm.codec.quantization import BLOCK
from tests.swarm.swarms import blocking

SIZE = 5003  # odd, so that reducers get slices of different lengths
SETTINGS = {
    "grid of pairs": (4, "grid", 2, 1.0),
    "three peers in pairs": (3, "grid", 2, 1.0),
    "five peers, random groups of 3": (5, "random", 3, 0.5),
    "five peers on a ring": (5, "ring", 2, 1.0),
}
NUM_ROUNDS = 5


@pytest.fixture(scope="module")
def swarm(request: pytest.FixtureRequest) -> Iterator[Swarm]:
    num_peers, schedule, group_size, alpha = request.param
    settings = [f"gossip.schedule={schedule}", f"gossip.group_size={group_size}", f"gossip.alpha={alpha}"]
    settings += ["gossip.matchmaking_s=30", "seed=3"]  # so that a busy machine cannot change the groups
    with start_swarm(blocking(num_peers, *settings), SIZE) as peers:
        yield Swarm(peers, schedule, group_size, alpha)


class Swarm:
    """Real peers, and a simulation of the same swarm."""

    def __init__(self, peers: RemotePeerGroup, schedule: str, group_size: int, alpha: float) -> None:
        self.peers, self.schedule, self.group_size, self.alpha = peers, schedule, group_size, alpha
        self.simulated = np.random.default_rng(0).normal(size=(len(peers), SIZE)).astype(np.float32)
        peers.call_with_per_peer_argument(
            GossipPeer.set_values, [torch.from_numpy(row.copy()) for row in self.simulated]
        )

    def round(self) -> list[RoundReport]:
        """Runs one round on both."""
        reports: list[RoundReport] = self.peers.call_all(GossipPeer.run_round)
        (round,) = {report.round for report in reports}
        met = groups_for_round(
            self.schedule, round=round, num_members=len(self.peers), group_size=self.group_size, seed=3
        )
        self.simulated = average_round(self.simulated, met, self.alpha)
        for report in reports:
            (group,) = [group for group in met if report.peer_index in group]
            assert report.group == group, [(each.peer_index, each.outcome, each.cause) for each in reports]
            assert report.outcome == ("averaged" if len(group) > 1 else "alone")
            assert report.cause == ("" if len(group) > 1 else "scheduled alone")
        return reports

    def values(self) -> NDArray[np.float32]:
        return torch.stack(self.peers.call_all(GossipPeer.get_values)).numpy()


@pytest.mark.parametrize(
    "swarm",
    [
        pytest.param(setting, id=name, marks=() if name == "grid of pairs" else pytest.mark.slow)
        for name, setting in SETTINGS.items()
    ],
    indirect=True,
    scope="module",
)
def test_real_rounds_match_simulation_preserve_mean_and_never_increase_spread(swarm: Swarm) -> None:
    mean = swarm.values().mean(axis=0, dtype=np.float64)
    spread = squared_spread(swarm.values())
    for _ in range(NUM_ROUNDS):
        reports = swarm.round()
        values = swarm.values()
        np.testing.assert_allclose(values, swarm.simulated, atol=2e-6)
        np.testing.assert_allclose(values.mean(axis=0, dtype=np.float64), mean, atol=1e-6)
        assert squared_spread(values) <= spread * (1 + 1e-6)
        spread = squared_spread(values)
        sketches = np.array([report.sketch_after for report in reports])
        assert squared_spread(sketches) == pytest.approx(spread, rel=0.5, abs=1e-6)


def step_and_average(peer: GossipPeer) -> RoundReport:
    time.sleep(0.25)  # beside a step that takes no time, two bits would pay
    return peer.run_round()


@pytest.mark.parametrize("schedule", ["ring", pytest.param("local", marks=pytest.mark.slow)])
def test_ring_and_local_groups_send_four_bits_by_default(schedule: str) -> None:
    size = 2**16
    words = [f"gossip.schedule={schedule}", "gossip.group_size=2", "gossip.cross_every=2", "gossip.matchmaking_s=30"]
    with start_swarm(load(overrides=["swarm.num_peers=4", "gossip.delay=0", *words]), size) as peers:
        peers.call_with_per_peer_argument(GossipPeer.set_values, [torch.full((size,), 1.0 + each) for each in range(4)])
        reports = [report for _ in range(20) for report in peers.call_all(step_and_average)]
        values = torch.stack(peers.call_all(GossipPeer.get_values))

    assert {report.outcome for report in reports} == {"averaged"}
    assert len({report.group for report in reports}) == 4
    assert statistics.mode(report.bits for report in reports) == 4  # a busy machine may choose two for a round
    assert statistics.median(report.bytes_sent for report in reports) < size * 5 / 8
    torch.testing.assert_close(values, torch.full_like(values, 2.5), atol=0.1, rtol=0)


@pytest.mark.slow
def test_three_fragments_are_averaged_in_turn_with_same_total_traffic() -> None:
    words = ["gossip.schedule=grid", "gossip.group_size=2", "gossip.fragments=3", "gossip.matchmaking_s=30", "seed=3"]
    start = torch.randn(4, SIZE, generator=torch.Generator().manual_seed(0))
    with start_swarm(blocking(4, *words), SIZE) as peers:
        peers.call_with_per_peer_argument(GossipPeer.set_values, list(start))
        sent = np.zeros(4)
        for turn in range(2):
            for piece in range(3):
                before = torch.stack(peers.call_all(GossipPeer.get_values))
                reports: list[RoundReport] = peers.call_all(GossipPeer.run_round)
                after = torch.stack(peers.call_all(GossipPeer.get_values))
                stripe = torch.arange(SIZE) // BLOCK % 3 == piece
                assert torch.equal((after != before).any(dim=0), stripe), f"turn {turn}, piece {piece}"
                met = groups_for_round("grid", round=turn, num_members=4, group_size=2, seed=3)
                torch.testing.assert_close(
                    after[:, stripe],
                    torch.from_numpy(average_round(before.numpy(), met, 1.0))[:, stripe],
                    atol=2e-6,
                    rtol=0,
                )
                assert [report.outcome for report in reports] == ["averaged"] * 4
                sent += np.array([report.bytes_sent for report in reports])
        assert sent == pytest.approx(2 * 4 * SIZE, rel=0.2), "summed, since an answer may count in the next round"
        torch.testing.assert_close(after, start.mean(dim=0).expand(4, -1), atol=2e-6, rtol=0)
