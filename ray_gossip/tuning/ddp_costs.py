"""The calculated bytes and seconds of the baseline `ddp`, whose trial computes DDP's updates in another way."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from statistics import fmean

from ray_gossip.config.emulate import EmulateConfig
from ray_gossip.mixing.ddp_time import ddp_step_s
from ray_gossip.telemetry import SwarmState
from ray_gossip.tuning.measurements import Measurement


def slowest_compute_s(state: SwarmState) -> float:
    """Returns the time in which the slowest peer computes a step, or nan."""
    times = [peer.progress.compute_s for peer in state.live_peers() if peer.progress and peer.progress.compute_s]
    return max(times, default=math.nan)


@dataclass(frozen=True)
class DdpCosts:
    """DDP on the peers and links of a condition.

    Attributes:
        compute_s: of a step of the slowest peer, as swarms have measured it. None if no swarm had DDP's steps.
        is_single_peer: the trial's peer does the work of all ranks.
    """

    num_ranks: int
    emulate: EmulateConfig
    compute_s: float | None = None
    is_single_peer: bool = True

    def apply_to(self, measurement: Measurement, state: SwarmState) -> Measurement:
        """Returns a measurement of the trial with DDP's costs in place of its own."""
        step_bytes = 2 * (self.num_ranks - 1) * _gradient_bytes(state)  # of all ranks, in a ring all-reduce
        num_steps = measurement.step
        return replace(measurement, train_s=num_steps * self.step_s(state), bytes_sent=num_steps * step_bytes)

    def step_s(self, state: SwarmState) -> float:
        compute_s = self.compute_s
        if compute_s is None:
            compute_s = slowest_compute_s(state) * max(self.emulate.values("slowdown"), default=1.0)
            if self.is_single_peer:
                compute_s /= self.num_ranks

        return ddp_step_s(
            compute_s,
            gradient_bytes=_gradient_bytes(state),
            num_nodes=self.num_ranks,
            bytes_per_s=min(self.emulate.values("mbit_per_s"), default=math.inf) * 1e6 / 8,
            latency_s=fmean(self.emulate.values("latency_ms") or [0.0]) / 1000,
        )


def _gradient_bytes(state: SwarmState) -> int:
    tensors = [tensor for peer in state.live_peers() if peer.started for tensor in peer.started.averaged]
    return sum(tensor.num_bytes for tensor in tensors if tensor.kind == "parameter")
