"""Exact rounds that complete only some stages, and rounds that only some members of a group apply."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence

import pytest
import torch

from benchmarks.support.real_peers import GossipPeer, RemotePeerGroup, start_swarm
from ray_gossip.config.schema import Config
from ray_gossip.events.causes import Code, cause_codes
from ray_gossip.events.records import RoundReport
from ray_gossip.swarm.network import rounds
from ray_gossip.swarm.network.allreduce import AllReduce
from tests.swarm.changed import patch_network_processes
from tests.swarm.swarms import at_one_round, blocking, gossip

SIZE = 2**16  # each slice is one block
VALUES = [0.0, 100.0, 200.0, 900.0]  # on the grid, stage 1 pairs 0 with 2 and 1 with 3
BEFORE_PARTS, AFTER_SENDING = 1, 2  # when connections break


class BreakingPeer(GossipPeer):
    """A peer whose connections break in a chosen all-reduce."""

    def __init__(self, config: Config, peer_index: int, size: int, initial_peers: Sequence[str]) -> None:
        self.plan = torch.zeros(2, dtype=torch.int64).share_memory_()  # all-reduces until the break, and its moment
        patch_network_processes(lambda: break_connections(self.plan))
        super().__init__(config, peer_index, size, initial_peers)

    def break_in(self, allreduce: int, moment: int = BEFORE_PARTS) -> None:
        """Plans a break. The next all-reduce is number 1."""
        self.plan[:] = torch.tensor([allreduce, moment])


class LosesMeans(AllReduce):
    """Fails at the last moment, when its groupmates have all that they need from it."""

    def _advance(self) -> bool:
        is_over = super()._advance()
        if self.is_complete:
            self.is_complete = False
            for mate in self._mates:
                self._blame(mate.peer_id, Code.LOST)
        return is_over


def break_connections(plan: torch.Tensor) -> None:
    def create_allreduce(poller, slices, header, connections, **options) -> AllReduce:
        plan[0] -= 1
        if plan.tolist() == [0, BEFORE_PARTS]:
            for connection in connections.values():
                connection.channel.abort()
        kind = LosesMeans if plan.tolist() == [0, AFTER_SENDING] else AllReduce
        return kind(poller, slices, header, connections, **options)

    rounds.AllReduce = create_allreduce


@contextlib.contextmanager
def swarm_of(num_peers: int, *overrides: str) -> Iterator[RemotePeerGroup]:
    config = blocking(num_peers, "gossip.schedule=grid", "gossip.group_size=2", "gossip.matchmaking_s=30", *overrides)
    with start_swarm(config, SIZE, build=BreakingPeer) as peers:
        yield peers


def set_values(peers: RemotePeerGroup, values: Sequence[float]) -> None:
    peers.call_with_per_peer_argument(GossipPeer.set_values, [torch.full((SIZE,), value) for value in values])


def get_values(peers: RemotePeerGroup) -> list[float]:
    states = peers.call_all(GossipPeer.get_values)
    assert all(len(state.unique()) == 1 for state in states)
    return [float(state[0]) for state in states]


def run_round(peers: RemotePeerGroup) -> list[RoundReport]:
    """Runs one round, and checks that only peers that report `averaged` have changed."""
    results = at_one_round(peers).call_all(gossip)
    assert all(ended.unchanged for ended in results if ended.report.outcome != "averaged")
    return [ended.report for ended in results]


def num_stages(report: RoundReport, *, total: int) -> int:
    """Returns how many stages of an exact round the report says were completed."""
    if report.outcome != "averaged":
        return 0
    return int(report.causes[0].detail.split()[0]) if Code.NOT_EXACT in cause_codes(report.causes) else total


@pytest.fixture(scope="module")
def exact_swarm() -> Iterator[RemotePeerGroup]:
    with swarm_of(4, "gossip.exact_every=1") as peers:
        yield peers


def test_connection_loss_in_second_stage_preserves_swarm_mean(exact_swarm: RemotePeerGroup) -> None:
    set_values(exact_swarm, VALUES)
    exact_swarm[0].call(BreakingPeer.break_in, 2)
    reports = run_round(exact_swarm)
    assert get_values(exact_swarm) == [100, 500, 300, 300]
    assert [report.outcome for report in reports] == ["averaged"] * 4
    assert [report.group for report in reports] == [(0, 2), (1, 3), (0, 2, 3), (1, 2, 3)]
    assert [report.moved / SIZE**0.5 for report in reports] == pytest.approx([100, 400, 100, 600], rel=1e-4)
    assert [num_stages(report, total=2) for report in reports] == [1, 1, 2, 2]
    # Peer 0 also withdraws from the round, and that message races with the end of its connection.
    causes = ("0% of the mean arrived: peer-00 was lost in the all-reduce", "peer-00 gave up the round")
    assert reports[1].cause in [f"only 1 of 2 stages of the exact round completed: {each}" for each in causes]
    assert [report.cause for report in run_round(exact_swarm)] == [""] * 4
    assert get_values(exact_swarm) == [300] * 4


@pytest.mark.slow
def test_first_stage_result_is_kept_when_second_stage_matchmaking_fails(exact_swarm: RemotePeerGroup) -> None:
    set_values(exact_swarm, VALUES)
    exact_swarm[0].call(BreakingPeer.break_in, 1)
    reports = run_round(exact_swarm)
    assert get_values(exact_swarm) == [0, 500, 200, 500]
    assert [num_stages(report, total=2) for report in reports] == [0, 1, 0, 1]
    assert Code.NO_GROUP in cause_codes(reports[1].causes)


@pytest.mark.slow
def test_values_whose_sum_exceeds_float32_are_averaged(exact_swarm: RemotePeerGroup) -> None:
    states = [torch.full((SIZE,), value) for value in VALUES]
    states[0][0] = states[2][0] = 2e38
    exact_swarm.call_with_per_peer_argument(GossipPeer.set_values, states)
    reports = run_round(exact_swarm)
    assert [num_stages(report, total=2) for report in reports] == [2] * 4
    for values in exact_swarm.call_all(GossipPeer.get_values):
        assert values[:2].tolist() == pytest.approx([1e38, 300])


@pytest.mark.slow
def test_three_stage_exact_round_preserves_mean_when_any_stage_fails() -> None:
    with swarm_of(8, "gossip.exact_every=1") as peers:
        for stage, completed in {
            1: [0, 2, 1, 2, 0, 2, 1, 2],
            2: [1, 2, 1, 2, 3, 3, 3, 3],
            3: [2, 2, 3, 3, 3, 3, 3, 3],
        }.items():
            set_values(peers, [8.0 * 2**index for index in range(8)])
            peers[0].call(BreakingPeer.break_in, stage)
            reports = run_round(peers)
            values = get_values(peers)
            assert sum(values) / 8 == 255
            assert [num_stages(report, total=3) for report in reports] == completed
            assert [value == 255 for value in values] == [count == 3 for count in completed]


@pytest.mark.slow
def test_outer_momentum_preserves_swarm_mean_after_incomplete_exact_round() -> None:
    """Without local steps, the pseudo-gradients of the swarm sum to zero, so an outer step keeps the mean."""
    with swarm_of(4, "gossip.exact_every=2", "gossip.outer=nesterov") as peers:
        run_round(peers)
        set_values(peers, VALUES)
        peers[0].call(BreakingPeer.break_in, 2)
        run_round(peers)
        assert get_values(peers) == [100, 500, 300, 300]
        assert [report.outcome for report in run_round(peers)] == ["averaged"] * 4
        assert sum(get_values(peers)) / 4 == pytest.approx(300)


@pytest.mark.parametrize(
    ("group_size", "alpha", "failing", "expected"),
    [
        (2, 1.0, [3], [100, 500, 100, 900]),
        pytest.param(4, 0.5, [0, 1], [0, 100, 250, 600], marks=pytest.mark.slow),
    ],
)
def test_partially_applied_round_shifts_swarm_mean_by_bounded_amount(
    group_size: int, alpha: float, failing: list[int], expected: list[float]
) -> None:
    with swarm_of(4, f"gossip.group_size={group_size}", f"gossip.alpha={alpha}") as peers:
        set_values(peers, VALUES)
        for index in failing:
            peers[index].call(BreakingPeer.break_in, 1, AFTER_SENDING)
        reports = run_round(peers)
        assert [report.peer_index for report in reports if report.outcome != "averaged"] == failing
        assert get_values(peers) == expected

        before = torch.tensor(VALUES)
        group = before[list(reports[failing[0]].group)]
        shift = sum(expected) / 4 - float(before.mean())
        assert shift == float(alpha * (before[failing] - group.mean()).sum() / 4)
        bound = float(alpha * group_size * group.std(correction=0) / (2 * 4))
        assert abs(shift) == bound if group_size == 2 else 0 < abs(shift) < bound

        for _ in range(2):
            assert [report.outcome for report in run_round(peers)] == ["averaged"] * 4
        assert sum(get_values(peers)) == sum(expected)
