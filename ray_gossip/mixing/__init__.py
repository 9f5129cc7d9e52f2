"""The maths of gossip rounds, without a network: spread, outer momentum and simulation.

The network process uses it for rounds, and the driver for `ray-gossip plan`.
"""

from ray_gossip.mixing.forecast import MOST_SIMULATED, Forecast, forecast
from ray_gossip.mixing.outer_momentum import OuterMomentum
from ray_gossip.mixing.simulation import Failures, Simulation, average_round, lossless, simulate
from ray_gossip.mixing.spread import (
    SKETCH_SIZE,
    Sketch,
    consensus_distance,
    folded,
    spread_of_sketches,
    squared_spread,
)

__all__ = [
    "MOST_SIMULATED",
    "SKETCH_SIZE",
    "Failures",
    "Forecast",
    "OuterMomentum",
    "Simulation",
    "Sketch",
    "average_round",
    "consensus_distance",
    "folded",
    "forecast",
    "lossless",
    "simulate",
    "spread_of_sketches",
    "squared_spread",
]
