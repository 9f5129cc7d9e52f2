"""Checks that real peers mix as the closed form predicts.

Eight peers on this machine average one vector each. The spread is the squared consensus distance.

1. With new random values before each round, the mean factor by which a round shrinks the spread must be within 5 % of
   `mixing.contraction`. The sampling error of a round is about 1 %.
2. The first check also passes if the same groups meet in every round, so consecutive rounds are measured too. With the
   schedule `random` the factor of each round must be within 15 % of the formula; its sampling error in pairs is 8 %
   over 32 starts. With `grid`, 3/7, 1/7 and 0 of the initial spread must remain.

The values after each round must also match a simulation that computes the same groups.

    python benchmarks/contraction.py
    python benchmarks/contraction.py --rounds 2 --starts 2    a quick check, with a larger sampling error
"""

from __future__ import annotations

import itertools
import statistics
import sys
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from support.peers import Peer, ReusablePeer, call_all, new_run_id, start_peers
from support.real_peers import RemotePeerGroup, VectorState
from support.report import conclude, make_parser, print_table

from ray_gossip.config import Config, parse
from ray_gossip.events.records import RoundReport
from ray_gossip.mixing import average_round, contraction, squared_spread
from ray_gossip.mixing.schedule import groups_for_round

NUM_PEERS, SIZE, CONSECUTIVE_ROUNDS = 8, 10_000, 6
ZERO = 1e-12  # share of the initial spread that rounding to float32 can leave
SIMULATION_TOLERANCE = 1e-5  # peers compute in float32, the simulation in float64

Array = NDArray[np.float64]


class VectorPeer(ReusablePeer):
    """A peer whose model is one vector."""

    def open(self, config: Config, run_id: str) -> None:
        self.state = VectorState(torch.zeros(SIZE))
        self.connect(config, run_id, self.state, SIZE)
        self.join()

    def set(self, values: NDArray[np.float32]) -> None:
        self.state.values = torch.from_numpy(values)

    def round(self) -> tuple[RoundReport, NDArray[np.float32]]:
        """Runs one blocking round. Returns its report and the values after it."""
        (report,) = self.train(0.0, steps=1).reports
        return report, self.state.values.numpy()


class Experiment:
    """Runs swarms on the same peers, and collects the targets that they miss."""

    def __init__(self, peers: RemotePeerGroup) -> None:
        self._peers, self._rng = peers, np.random.default_rng(0)
        self.failures: list[str] = []

    def spreads(self, schedule: str, group_size: int, alpha: float, *, num_starts: int, num_rounds: int) -> Array:
        """Returns the spread at each random start and after each of its rounds: [num_starts, 1 + num_rounds]."""
        gossip = {"schedule": schedule, "group_size": group_size, "alpha": alpha}
        gossip |= {"steps": 1, "overlap": False, "matchmaking_s": 5.0}
        config = parse({"swarm": {"num_peers": NUM_PEERS}, "gossip": gossip})
        call_all(self._peers, VectorPeer.open, config, new_run_id())
        spreads = np.empty((num_starts, 1 + num_rounds))
        for start in range(num_starts):
            initial = self._rng.standard_normal((NUM_PEERS, SIZE), dtype=np.float32)
            self._peers.call_with_per_peer_argument(VectorPeer.set, list(initial))
            values = initial.astype(np.float64)
            spreads[start, 0] = squared_spread(values)
            for number in range(1, 1 + num_rounds):
                values = self._round(values, schedule, group_size, alpha)
                spreads[start, number] = squared_spread(values)
        call_all(self._peers, Peer.close)
        return spreads

    def _round(self, before: Array, schedule: str, group_size: int, alpha: float) -> Array:
        """Runs one round on all peers and compares it with the simulation. Returns the values after it."""
        reports, vectors = zip(*call_all(self._peers, VectorPeer.round), strict=True)
        after = np.array(vectors, dtype=np.float64)
        name = f"{schedule}, {name_of(group_size, alpha)}"
        self.failures += [f"{name}: {each.outcome}, {each.cause}" for each in reports if each.outcome != "averaged"]
        scheduled = groups_for_round(schedule, round=reports[0].round, num_members=NUM_PEERS, group_size=group_size)
        difference = np.abs(after - average_round(before, scheduled, alpha)).max()
        if difference > SIMULATION_TOLERANCE:
            self.failures.append(f"{name}: values differ from the simulation by up to {difference:.2g}")
        return after

    def expect(self, name: str, measured: float, expected: float, *, tolerance: float) -> None:
        if abs(measured - expected) > max(tolerance * expected, ZERO):
            self.failures.append(f"{name}: measured {measured:.4g}, expected {expected:.4g}")


def name_of(group_size: int, alpha: float) -> str:
    return f"groups of {group_size}, alpha {alpha:g}"


def single_rounds(experiment: Experiment, num_rounds: int) -> dict[str, float]:
    """Returns the mean factor of the spread in a round on new values, by setting."""
    figures, rows = {}, []
    for group_size, alpha in itertools.product((2, 4, 8), (1.0, 0.5)):
        name, formula = name_of(group_size, alpha), contraction(NUM_PEERS, NUM_PEERS / group_size, alpha)
        spreads = experiment.spreads("random", group_size, alpha, num_starts=num_rounds, num_rounds=1)
        factors = (spreads[:, 1] / spreads[:, 0]).tolist()
        figures[name] = statistics.mean(factors)
        experiment.expect(name, figures[name], formula, tolerance=0.05)
        rows.append([name, formula, figures[name], f"{statistics.stdev(factors) / num_rounds**0.5:.1g}"])
    title = f"factor of the spread, {num_rounds} rounds on new values"
    print_table(title, ["schedule random", "formula", "measured", "standard error"], rows)
    return figures


def consecutive_rounds(experiment: Experiment, num_starts: int) -> dict[str, list[float]]:
    """Returns the factor of the mean spread in each of several consecutive rounds, by setting."""
    figures, rows = {}, []
    # Groups of 4 with alpha 1 are left out: two lucky rounds already bring them to exact agreement.
    for group_size, alpha, starts in ((2, 1.0, num_starts), (2, 0.5, num_starts // 2), (4, 0.5, num_starts // 2)):
        name, formula = name_of(group_size, alpha), contraction(NUM_PEERS, NUM_PEERS / group_size, alpha)
        spreads = experiment.spreads("random", group_size, alpha, num_starts=starts, num_rounds=CONSECUTIVE_ROUNDS)
        mean = spreads.mean(axis=0)
        figures[name] = (mean[1:] / mean[:-1]).tolist()
        for number, factor in enumerate(figures[name], 1):
            experiment.expect(f"{name}, round {number}", factor, formula, tolerance=0.15)
        rows.append([name, starts, formula, *figures[name]])
    header = ["schedule random", "starts", "formula", *(f"round {n + 1}" for n in range(CONSECUTIVE_ROUNDS))]
    print_table("factor of the spread in consecutive rounds", header, rows)
    return figures


def grid_rounds(experiment: Experiment) -> list[float]:
    """Returns the share of the initial spread that remains after each of three rounds on a grid of pairs."""
    mean = experiment.spreads("grid", 2, 1.0, num_starts=8, num_rounds=3).mean(axis=0)
    shares: list[float] = (mean[1:] / mean[0]).tolist()
    rows = list(zip((1, 2, 3), (3 / 7, 1 / 7, 0.0), shares, strict=True))
    for number, expected, measured in rows:
        experiment.expect(f"grid, round {number}", measured, expected, tolerance=0.05)
    print_table("remaining share of the spread, schedule grid in pairs", ["round", "formula", "measured"], rows)
    return shares


def main() -> int:
    parser = make_parser(__doc__)
    parser.add_argument("--rounds", type=int, default=20, help="rounds on new values for each setting")
    parser.add_argument("--starts", type=int, default=32, help="series of consecutive rounds")
    options = parser.parse_args()
    with start_peers(VectorPeer, NUM_PEERS) as peers:
        experiment = Experiment(peers)
        figures: dict[str, Any] = {
            "single": single_rounds(experiment, options.rounds),
            "consecutive": consecutive_rounds(experiment, options.starts),
            "grid": grid_rounds(experiment),
        }
    return conclude(figures, list(dict.fromkeys(experiment.failures)))


if __name__ == "__main__":
    sys.exit(main())
