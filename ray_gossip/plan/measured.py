"""What came of a run, to stand beside what was expected of it."""

from __future__ import annotations

import itertools
import math
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import mean, median, stdev

from ray_gossip.causes import peers_of
from ray_gossip.errors import ConfigError
from ray_gossip.plan.expected import Conditions
from ray_gossip.records import Outcome, PeerLost, PeerStarted, Progress, Record, RoundReport
from ray_gossip.telemetry import SwarmRound, recorded

_FIRST = 3  # rounds that are left out: peers begin in agreement, so that these have less to bring together


@dataclass(frozen=True, kw_only=True)
class Measured:
    """Means over the rounds of a run, but for its first."""

    there: Conditions
    contraction: float  # of the squared spread by a round
    contraction_error: float  # standard error: rounds differ by a third, and more where peers keep no pace
    sent_bytes: float  # by a peer in a round that averaged
    round_s: float  # median, once a group has met
    interval_s: float  # median
    num_lost: int  # peers
    rounds_lost: int  # of others, whose all-reduce was under way with them
    rounds_alone: int  # of others, who found no group because of them: too few were left to meet


def measured(run_dir: Path, *, bytes_per_s: float, peers_per_node: int) -> Measured:
    """Read a run's folder.

    Raises:
        ConfigError: it holds no run, or one of too few rounds.
    """
    records = recorded(run_dir)
    rounds = [each for each in records if isinstance(each, SwarmRound) and each.round >= _FIRST]
    reports = [each for each in records if isinstance(each, RoundReport) and each.round >= _FIRST]
    averaged = [report for report in reports if report.outcome == "averaged"]
    num_peers = max((each.num_peers for each in rounds), default=0)
    whole = [each for each in rounds if each.num_peers == num_peers and each.consensus_distance_before > 0]
    contractions = [each.contraction or 0.0 for each in whole]
    paces = [pace for of_one in _by_peer(reports) for pace in _paces(of_one)]
    started = [each.averaged_bytes for each in records if isinstance(each, PeerStarted)]
    if not (whole and averaged and paces and started):
        raise ConfigError(
            f"{run_dir}: too few of its rounds averaged to be compared with a plan, which takes two in a row after the "
            f"first {_FIRST}"
        )
    num_lost = sum(isinstance(each, PeerLost) for each in records)
    spoilt = spoilt_rounds(records)
    lived_s = num_peers * (records[-1].wall_time - records[0].wall_time)
    return Measured(
        there=Conditions(
            num_peers=num_peers,
            step_s=median(step_s for _, step_s in paces),
            bytes_per_s=bytes_per_s,
            lifetime_s=lived_s / num_lost if num_lost else float("inf"),
            state_bytes=max(started),  # a loop has no model yet when it is first told of
            peers_per_node=peers_per_node,
        ),
        contraction=mean(contractions),
        contraction_error=stdev(contractions) / math.sqrt(len(contractions)) if len(contractions) > 1 else math.inf,
        sent_bytes=mean(report.bytes_sent for report in averaged),
        round_s=median(report.allreduce_s for report in averaged),
        interval_s=median(seconds for seconds, _ in paces),
        num_lost=num_lost,
        rounds_lost=spoilt.total() - spoilt["alone"],
        rounds_alone=spoilt["alone"],
    )


def spoilt_rounds(records: Sequence[Record]) -> Counter[Outcome]:
    """Rounds that peers could not average in because of others that were lost, by what came of them."""
    absences = [*_absences(records)]
    return Counter(
        each.outcome
        for each in records
        if isinstance(each, RoundReport)
        and each.outcome != "averaged"
        and any(
            gone_at < each.wall_time < back_at and index in peers_of(each.causes)
            for index, gone_at, back_at in absences
        )
    )


def _absences(records: Sequence[Record]) -> Iterator[tuple[int, float, float]]:
    """Who was lost, from its last word until it had a replacement, in seconds since 1970."""
    heard: dict[int, float] = {}
    for position, record in enumerate(records):
        if isinstance(record, RoundReport | Progress):
            heard[record.peer_index] = record.wall_time
        elif isinstance(record, PeerLost):
            index = record.peer_index
            started = (each for each in records[position:] if isinstance(each, PeerStarted))
            back_at = next((each.wall_time for each in started if each.peer_index == index), math.inf)
            yield index, heard.get(index, record.wall_time), back_at


def _by_peer(reports: Sequence[RoundReport]) -> list[list[RoundReport]]:
    found = defaultdict(list)
    for report in reports:
        found[report.peer_index].append(report)
    return list(found.values())


def _paces(reports: Sequence[RoundReport]) -> Iterator[tuple[float, float]]:
    """Seconds from each round to the next, and of a local step between them, without the wait for the round."""
    for earlier, later in itertools.pairwise(reports):
        num_steps = later.local_step - earlier.local_step
        if later.round == earlier.round + 1 and num_steps > 0:
            interval_s = later.wall_time - earlier.wall_time
            yield interval_s, (interval_s - later.blocked_s) / num_steps
