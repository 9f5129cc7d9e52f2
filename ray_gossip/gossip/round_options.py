"""Follows the swarm's `Pace` in one peer: what each round may do, and this peer's vote on it."""

from __future__ import annotations

import os
import time

from ray_gossip.codec.planning import RoundConditions, RoundPlanner
from ray_gossip.codec.round_result import RoundResult
from ray_gossip.config import GossipConfig
from ray_gossip.events.records import RoundReport
from ray_gossip.gossip.round_timing import RoundTimer, min_work_s
from ray_gossip.link.network_client import NetworkClient
from ray_gossip.mixing.bit_budget import min_bits
from ray_gossip.mixing.pace import WAITING_BITS
from ray_gossip.mixing.pace_vote import PaceVoter, RoundCost
from ray_gossip.mixing.rescaling import OptimizerUpdate
from ray_gossip.protocol.members import Pace
from ray_gossip.protocol.messages import RoundPlan
from ray_gossip.training.training_state import TrainingState


class RoundOptions:
    """Chooses the plan of each round from the pace and the optimizer's latest step."""

    def __init__(self, gossip: GossipConfig, network: NetworkClient, planner: RoundPlanner) -> None:
        self._gossip = gossip
        self._network = network
        self._planner = planner
        self._voter = PaceVoter()
        self._vote = self._pace = Pace()  # this peer's, and the swarm's in the round in flight
        self._is_normalized = False  # an optimizer has normalized updates
        self._averaged_at: int | None = None  # the local step whose round has delivered a whole mean at once
        self._cpu_sample = time.process_time(), 0  # and the local step

    def choose(
        self, local_step: int, state: TrainingState, timer: RoundTimer
    ) -> tuple[RoundConditions, OptimizerUpdate | None]:
        """Returns the options of `RoundPlanner.choose` for a round, and what the latest step has done if known."""
        self._pace = pace = self._network.view.pace if timer.is_waiting else Pace()
        parameters = state.parameters
        # The learning rate may be a tensor on the device, which only a peer that waits anyway can afford to read.
        update = state.optimizer_steps.describe_update(parameters) if pace.is_rescaled else None
        self._is_normalized = state.optimizer_steps.normalizes(parameters)
        # The mean of several updates gains nothing from rescaling, and may overshoot.
        is_single = self._averaged_at == local_step - 1 or self._planner.num_axes > 1
        options = RoundConditions(
            within_s=timer.allreduce_target_s,
            pace=pace,
            update=update if is_single and not self._gossip.rescale_obstacle else None,
            has_second_moments=self._is_normalized and state.optimizer_steps.has_second_moments,
            step_s=timer.usual_step_s - timer.usual_core_wait_s,
        )
        return options, update

    def record_round(
        self, result: RoundResult, report: RoundReport, state: TrainingState, timer: RoundTimer, *, waited_s: float
    ) -> None:
        """Records a round that has ended.

        Args:
            waited_s: how long the step that began it has waited for it.
        """
        is_whole_and_on_time = report.fragment_share == 1 and not report.staleness_steps
        self._averaged_at = report.local_step if report.outcome == "averaged" and is_whole_and_on_time else None
        (before_s, step), self._cpu_sample = self._cpu_sample, (time.process_time(), report.local_step)
        if report.outcome != "averaged" or result.plan is None:
            return
        can_rescale = self._is_normalized and not self._gossip.rescale_obstacle and self._planner.num_axes > 0
        is_probe = result.plan.num_stripes == 1 and (result.fragment_share or 1) < 1  # it measures only latency
        if self._gossip.has_auto_interval and timer.usual_step_s > 0 and not is_probe:
            cpu_s = (self._cpu_sample[0] - before_s) / max(1, report.local_step - step) + result.cpu_s
            machine_s = cpu_s * self._peers_per_core() if state.device.type == "cpu" else 0.0
            wait_s = waited_s if self._pace.bits else self._wait_s_per_bit(result, result.plan, can_rescale)
            cost = RoundCost(
                bits=self._pace.bits,
                wait_s=wait_s,
                step_s=timer.usual_step_s,
                core_wait_s=timer.usual_core_wait_s,
                work_s=timer.usual_work_s,
                machine_s=machine_s,
                slowest_work_s=min_work_s(self._network.view.min_interval_s),
            )
            self._voter.record_round(
                cost,
                widths=WAITING_BITS if self._fixed_bits is None else WAITING_BITS[:1],
                num_peers=len(self._network.view.training),
                is_rescaled=can_rescale,
            )
        bits = self._voter.bits if self._gossip.has_auto_interval else WAITING_BITS[0]
        vote = Pace(bits, can_rescale) if bits and self._gossip.may_wait_at_every_step else Pace()  # type: ignore[arg-type]
        if vote != self._vote:
            self._vote = vote
            self._network.update_record(pace=vote)

    @property
    def _fixed_bits(self) -> int | None:
        """The bits of a round for which steps wait, unless the pace chooses them."""
        if self._gossip.compression != "auto" or not self._gossip.is_quantized:
            return self._gossip.bits
        return None if self._planner.num_axes else min_bits(is_lasting=False, has_reference=True)

    def _wait_s_per_bit(self, result: RoundResult, agreed: RoundPlan, spans_grid: bool) -> float:
        """Returns how long a step would wait for each of the `Pace.bits`, by the all-reduce of a late round."""
        sent_bits = agreed.bits * (result.fragment_share or 1 / self._gossip.fragments)
        num_stages = self._planner.num_axes if spans_grid else 1
        if self._fixed_bits is None:  # a model of few parameters sends more, in the same time
            return num_stages * result.allreduce_s / min(sent_bits, WAITING_BITS[0])
        return num_stages * result.allreduce_s * self._fixed_bits / self._gossip.fragments / sent_bits / WAITING_BITS[0]

    def _peers_per_core(self) -> float:
        return self._network.view.num_training_by_node[self._network.node] / len(os.sched_getaffinity(0))
