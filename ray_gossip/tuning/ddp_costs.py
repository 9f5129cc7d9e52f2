"""The calculated bytes and seconds of the baseline `ddp`, whose trial computes DDP's updates in another way."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from statistics import fmean

from ray_gossip.config.emulate import EmulateConfig
from ray_gossip.mixing.ddp_time import ddp_step_s
from ray_gossip.telemetry.state.swarm_state import SwarmState
from ray_gossip.tuning.measurements import Measurement


def slowest_compute_s(state: SwarmState) -> float:
    """Returns the mean time of a step that waits for the peer which is slowest in that step, or nan."""
    peers = state.live_peers()
    means_s = [peer.progress.compute_s for peer in peers if peer.progress and peer.progress.compute_s]

    # Long batches may strike all peers in the same step, or each in another.
    by_step = [*zip(*(peer.first_steps_s for peer in peers if peer.first_steps_s), strict=False)]
    slowest_peer_s = max(map(sum, zip(*by_step, strict=True)), default=0.0)
    factor = sum(map(max, by_step)) / slowest_peer_s if slowest_peer_s else 1.0
    return float(factor * max(means_s, default=math.nan))


@dataclass(frozen=True)
class DdpCosts:
    """DDP on the peers and links of a condition.

    Attributes:
        compute_s: see `slowest_compute_s`, as swarms have measured it. None if no swarm had DDP's steps.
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
