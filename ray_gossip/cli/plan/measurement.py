"""Measures in a run's folder the quantities that a plan predicts."""

from __future__ import annotations

import itertools
import math
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import mean, median, median_low, stdev

from ray_gossip.cli.plan.conditions import Conditions
from ray_gossip.errors import ConfigError
from ray_gossip.events.causes import peer_indices_in_causes
from ray_gossip.events.records import Outcome, PeerLost, PeerStarted, Progress, Record, RoundReport, RoundSummary
from ray_gossip.swarm.protocol.messages import HEADER_BYTES
from ray_gossip.telemetry.replay import read_records
from ray_gossip.telemetry.state.swarm_state import SwarmRound

_NUM_SKIPPED_ROUNDS = 3  # skipped, because peers start with the same model and have little to mix at first
_MAX_RECORDS = 500_000  # of a long run, the first ones


@dataclass(frozen=True, kw_only=True)
class RunMeasurements:
    """Averages over the rounds of a run, without the first few."""

    there: Conditions  # `--json` prints this name
    contraction: float  # factor by which a round reduces the squared spread
    contraction_error: float  # standard error: rounds vary by a third, and more if peers differ in speed
    compression: tuple[int, float] | None  # the usual bits and fragment share; None if rounds were not quantized
    sent_bytes: float  # median, by a peer in a round that averaged with that compression; without headers, as planned
    round_s: float  # median, once a group has met
    interval_s: float  # median
    num_lost: int  # peers
    rounds_lost: int  # rounds of other peers that failed because a peer was lost in the all-reduce
    rounds_alone: int  # rounds of other peers that found no group because a peer was lost


def measure_run(run_dir: Path, *, bytes_per_s: float, peers_per_node: int | None) -> RunMeasurements:
    """Reads a run's folder.

    Args:
        peers_per_node: None: as many as the run had on its fullest node.

    Raises:
        ConfigError: the folder holds no run, or the run has too few rounds.
    """
    records = [*itertools.islice(read_records(run_dir), _MAX_RECORDS)]
    rounds = [each for each in records if isinstance(each, SwarmRound) and each.round >= _NUM_SKIPPED_ROUNDS]
    reports = [each for each in records if isinstance(each, RoundReport) and each.round >= _NUM_SKIPPED_ROUNDS]
    averaged = [report for report in reports if report.outcome == "averaged"]
    chosen = [(report.bits, report.fragment_share or 1.0) for report in averaged if report.bits]
    compression = median_low(chosen) if chosen else None
    # Rounds with fewer bits or a fragment leave much more of the spread.
    unusual = {report.round for report in averaged if compression not in (None, (report.bits, report.fragment_share))}
    averaged = [report for report in averaged if compression in (None, (report.bits, report.fragment_share))]
    num_peers = max((each.num_peers for each in rounds), default=0)
    complete = [each for each in rounds if each.num_peers == num_peers and each.consensus_distance_before > 0]
    complete = [each for each in complete if each.round not in unusual] or complete
    contractions = [each.contraction for each in complete if each.contraction is not None] or [math.nan]
    intervals = [*_round_intervals(reports)]
    started = [each.averaged_bytes for each in records if isinstance(each, PeerStarted)]
    if not (complete and averaged and intervals and started):
        raise ConfigError(
            f"{run_dir} has too few averaged rounds to compare with a plan: it needs two after the "
            f"first {_NUM_SKIPPED_ROUNDS}"
        )
    num_lost = sum(isinstance(each, PeerLost) for each in records)
    lost = count_lost_rounds(records)
    lived_s = num_peers * (records[-1].wall_time - records[0].wall_time)
    nodes = {each.peer_index: each.node for each in records if isinstance(each, PeerStarted)}
    return RunMeasurements(
        there=Conditions(
            num_peers=num_peers,
            step_s=median(step_s for _, step_s in intervals),
            bytes_per_s=bytes_per_s,
            lifetime_s=lived_s / num_lost if num_lost else float("inf"),
            state_bytes=max(started),  # a user's loop reports 0 until it has a model
            peers_per_node=peers_per_node or max(Counter(nodes.values()).values()),
        ),
        contraction=mean(contractions),
        contraction_error=stdev(contractions) / math.sqrt(len(contractions)) if len(contractions) > 1 else math.inf,
        compression=compression,
        # A report also counts the bytes of the rounds to which its peer has listened, so the mean would be too high.
        sent_bytes=median(report.bytes_sent - HEADER_BYTES * len(report.group[1:]) for report in averaged),
        round_s=median(report.allreduce_s for report in averaged),
        interval_s=median(seconds for seconds, _ in intervals),
        num_lost=num_lost,
        rounds_lost=lost.total() - lost["alone"],
        rounds_alone=lost["alone"],
    )


def count_lost_rounds(records: Sequence[Record]) -> Counter[Outcome]:
    """Counts by outcome the rounds that did not average because another peer was lost."""
    absences = [*_peer_downtimes(records)]
    reports = [each for each in records if isinstance(each, RoundReport)]
    reports += [report for each in records if isinstance(each, RoundSummary) for report in each.incomplete_rounds()]
    return Counter(
        each.outcome
        for each in reports
        if each.outcome != "averaged"
        and any(
            gone_at < each.wall_time < back_at and index in peer_indices_in_causes(each.causes)
            for index, gone_at, back_at in absences
        )
    )


def _peer_downtimes(records: Sequence[Record]) -> Iterator[tuple[int, float, float]]:
    """Yields the index of each lost peer, the time of its last report, and the time its replacement started."""
    last_report_at: dict[int, float] = {}
    for position, record in enumerate(records):
        if isinstance(record, RoundReport | Progress):
            last_report_at[record.peer_index] = record.wall_time
        elif isinstance(record, PeerLost):
            index = record.peer_index
            started = (each for each in records[position:] if isinstance(each, PeerStarted))
            back_at = next((each.wall_time for each in started if each.peer_index == index), math.inf)
            yield index, last_report_at.get(index, record.wall_time), back_at


def _round_intervals(reports: Sequence[RoundReport]) -> Iterator[tuple[float, float]]:
    """Yields the interval between two rounds, and the duration of a local step without waiting, for each report."""
    for earlier, later in itertools.pairwise(sorted(reports, key=lambda report: report.peer_index)):
        num_steps = later.local_step - earlier.local_step
        num_rounds = later.round - earlier.round  # more than one if the reports are a sample
        if earlier.peer_index == later.peer_index and num_rounds > 0 and num_steps > 0:
            interval_s = (later.wall_time - earlier.wall_time) / num_rounds
            yield interval_s, (interval_s - later.blocked_s) * num_rounds / num_steps
