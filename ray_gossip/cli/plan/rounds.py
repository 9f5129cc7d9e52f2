"""Finds the usual round of a swarm, by running the rules of a real peer on the predicted durations of its rounds."""

from __future__ import annotations

import math
from statistics import fmean
from typing import NamedTuple

from ray_gossip.cli.plan.conditions import Conditions, parameter_shapes
from ray_gossip.cli.plan.costs import Costs
from ray_gossip.cli.plan.links import link_loads
from ray_gossip.config.gossip import GossipConfig
from ray_gossip.config.schema import Config
from ray_gossip.mixing.forecast import Forecast
from ray_gossip.mixing.gradient_bits import do_four_bits_pay
from ray_gossip.swarm.codec.planning import RoundConditions, RoundPlanner
from ray_gossip.swarm.codec.quantization import BlockLayout
from ray_gossip.swarm.codec.reference import Reference
from ray_gossip.swarm.codec.round_memory import count_references
from ray_gossip.swarm.codec.round_result import RoundResult
from ray_gossip.swarm.codec.slices import is_small_slice
from ray_gossip.swarm.pacing.auto_pace import AutoPace
from ray_gossip.swarm.pacing.round_timing import RoundTimer
from ray_gossip.swarm.protocol.round_plan import MessageFormat

MIN_ROUND_S = 0.001  # a round with a tiny model: `benchmarks/wire.py`
_NUM_TURNS = 40  # simulated rounds of each group
_NUM_SETTLED_TURNS = 9  # the last of them, which count


class Round(NamedTuple):
    """The all-reduce of one message. `Prediction` describes the fields."""

    format: MessageFormat
    sent_bytes: float
    link_bytes: float
    seconds: float
    is_link_bound: bool
    cpu_s: float
    serial_s: float


class Pace(NamedTuple):
    """The usual round, and how the local steps go with it."""

    round: Round
    work_s: float  # to encode and to apply it
    num_steps: float  # between two rounds
    interval_s: float  # the same in seconds, with all waits
    is_waiting: bool  # every step waits for its own round


class RoundSimulator:
    """Stands for any peer of a swarm whose peers are equally fast, and in which nothing fails."""

    def __init__(self, gossip: GossipConfig, conditions: Conditions, costs: Costs, mixing: Forecast) -> None:
        self._gossip = gossip.model_copy(update={"exact_every": 0, "warmup_rounds": 0})  # no usual rounds
        self._conditions = conditions
        self._costs = costs
        self._mixing = mixing
        self._loads = link_loads(
            gossip.resolved_schedule,
            num_peers=conditions.num_peers,
            group_size=gossip.group_size,
            peers_per_node=conditions.peers_per_node,
            cross_every=gossip.cross_every,
        )

        size = math.ceil(conditions.state_bytes / 4)
        num_parameters = size // 2 if gossip.average_momentum else size  # momentum is not compressed
        shapes = parameter_shapes(conditions, num_parameters)
        self._layout = BlockLayout(size, num_parameters, gossip.fragments, tensor_shapes=shapes)

    def settle_weights(self, config: Config, *, compression: tuple[int, float] | None) -> Pace:
        """Returns the pace on which peers settle. See `predict` for the arguments."""
        # The rule needs the time to encode a round before it has chosen one, and timing each candidate would be slow.
        first_choice = self._run_rules(config, compression, work_s=0.0)
        return self._run_rules(config, compression, work_s=first_choice.work_s)

    def settle_gradients(self, gossip: GossipConfig) -> Pace:
        """Returns the pace of peers that average gradients with these settings."""

        def predict_bits(bits: int) -> Round:
            return self._predict_round(self._layout.whole_format(bits, "gradients"))

        is_auto = gossip.compression == "auto"
        usual = predict_bits(8 if is_auto else gossip.bits)
        if is_auto and not self._conditions.has_adam:
            fewer = predict_bits(4)
            step_s = self._conditions.step_s
            if do_four_bits_pay(compute_s=step_s, eight_bits_s=usual.seconds, four_bits_s=fewer.seconds):
                usual = fewer
        return self._time_steps(usual, interval=1, delay=0)

    def _run_rules(self, config: Config, compression: tuple[int, float] | None, *, work_s: float) -> Pace:
        """Calls the planner, the timer and the automatic pace in the order in which `Pacer` does."""
        gossip = self._gossip
        conditions = self._conditions
        planner = RoundPlanner(gossip, self._layout)
        planner.num_axes = count_references(gossip, conditions.num_peers)
        planner.references = {axis: Reference(0) for axis in range(planner.num_axes)}
        timer = RoundTimer(gossip, position=0.0)
        timer.record_step_duration(conditions.step_s)
        auto = AutoPace(config.model_copy(update={"gossip": gossip}), timer, planner, lambda: conditions.has_adam)
        has_equal_steps = gossip.wants_equal_steps(has_fixed_share=not config.shares_samples)

        rounds = []
        num_groups = max(1, planner.num_axes)
        for number in range(_NUM_TURNS * num_groups):
            known = RoundConditions(
                within_s=gossip.delay * conditions.step_s if gossip.delay else timer.allreduce_target_s,
                waiting_bits=planner.agreed_waiting_bits(number),
                has_second_moments=conditions.has_adam,
                needs_stripes=conditions.num_shards > 1 or compression is not None,
            )
            timer.is_waiting = known.waiting_bits > 0
            plan = planner.choose(number, known)
            format = plan.format if compression is None else self._with_compression(plan.format, *compression)
            agreed = plan._replace(format=format, pace=plan.pace._replace(waiting_bits=auto.waiting_bits))
            rounds.append(self._predict_round(format))

            result = RoundResult(round=number, outcome="averaged", plan=agreed, allreduce_s=rounds[-1].seconds)
            planner.end_round(result)
            timer.record_round_work(work_s)
            timer.record_round_durations(matchmaking_s=0.0, allreduce_s=result.allreduce_s)
            if gossip.has_auto_interval:
                timer.update_auto_interval(has_averaged=True)
                auto.record_round(result, num_peers=conditions.num_peers, has_equal_steps=has_equal_steps)

        settled = sorted(rounds[-_NUM_SETTLED_TURNS * num_groups :], key=lambda each: each.sent_bytes)
        usual = settled[len(settled) // 2]
        if timer.is_waiting:
            return self._time_steps(usual, interval=1, delay=0)

        interval = timer.interval_before_round(timer.next_round)
        if gossip.has_auto_interval and gossip.delay is None and auto.is_network_too_slow:
            back_to_back = math.ceil(usual.seconds / conditions.step_s)
            interval = auto.steps_for_allreduce() if has_equal_steps else back_to_back
        return self._time_steps(usual, interval=interval, delay=gossip.delay)

    def _with_compression(self, format: MessageFormat, bits: int, share: float) -> MessageFormat:
        """Returns a format of this size. It takes rows, because stripes are too coarse for a run of low rank."""
        num_rows = round(share * self._layout.num_rows)
        return format._replace(bits=bits, share=share, num_rows=num_rows, num_stripes=self._layout.num_stripes)

    def _predict_round(self, format: MessageFormat) -> Round:
        conditions = self._conditions
        layout = self._layout
        num_fragments = self._gossip.fragments
        float_bytes = 4 * (layout.size - layout.num_parameters) / num_fragments
        moment_bytes = 2 * len(range(*format.second_moments))
        message_bytes = layout.blocks_bytes(format) + float_bytes + moment_bytes
        sent_bytes = self._mixing.part_sent * num_fragments * message_bytes

        num_groupmates = max(1.0, self._mixing.num_groupmates)
        cost = self._costs.allreduce(format, remote_share=fmean(self._loads) / conditions.peers_per_node)
        calls_s = num_groupmates * cost.groupmate_s
        bytes_s = message_bytes * cost.byte_s

        # Each direction of a connection can have a thread, but the data thread makes all calls.
        num_streams = 2 * num_groupmates
        num_threads = 1 if is_small_slice(sent_bytes / num_streams) else num_streams
        serial_s = calls_s + bytes_s / num_threads
        cores_s = max(serial_s, (calls_s + bytes_s) / conditions.num_cores)

        # The link and the cores work at the same time.
        links_s = [load * sent_bytes / conditions.bytes_per_s for load in self._loads]
        transfer_s = fmean(max(cores_s, link_s) for link_s in links_s)
        return Round(
            format=format,
            sent_bytes=sent_bytes,
            link_bytes=fmean(self._loads) * sent_bytes,
            seconds=MIN_ROUND_S + transfer_s,
            is_link_bound=cores_s <= max(links_s),
            cpu_s=calls_s + bytes_s,
            serial_s=serial_s,
        )

    def _time_steps(self, usual: Round, *, interval: float, delay: int | None) -> Pace:
        """Returns the pace with the waits of the local steps.

        Args:
            interval: in local steps, or with `gossip.seconds` in seconds.
            delay: the steps that a round may take before one waits. None: the whole interval.
        """
        conditions = self._conditions
        step_s = conditions.step_s
        is_by_clock = self._gossip.seconds is not None
        work_s = self._costs.work_s(usual.format, self._layout.size / conditions.num_shards)

        steps_s = interval if is_by_clock else interval * step_s
        hidden_s = steps_s if delay is None else min(steps_s, delay * step_s)
        stolen_s = 0.0 if conditions.has_gpu else usual.cpu_s / conditions.num_cores  # steps need the same cores
        blocked_s = work_s + max(stolen_s, usual.seconds - hidden_s)

        if not is_by_clock:
            return Pace(usual, work_s, interval, steps_s + blocked_s, is_waiting=interval == 1 and delay == 0)

        # Such an interval includes the round.
        shortest_s = work_s + usual.seconds + (step_s if delay == 0 else 0.0)
        interval_s = max(interval, shortest_s)
        num_steps = max(1.0, (interval_s - blocked_s) / step_s)
        return Pace(usual, work_s, num_steps, interval_s, is_waiting=False)
