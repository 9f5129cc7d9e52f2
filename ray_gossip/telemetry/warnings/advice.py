"""Chooses the fix that a warning names. The advice for each single cause is in the table of `events/causes.py`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from ray_gossip.config.gossip import GossipConfig
from ray_gossip.events.causes import (
    CHECK_NETWORK,
    Causes,
    Code,
    cause_codes,
    main_cause_code,
)
from ray_gossip.events.records import (
    RoundReport,
)
from ray_gossip.telemetry.state.swarm_state import SwarmState

_MAX_QUOTE = 100  # characters of a cause in a warning


def advice_for_failed_rounds(
    reports: Sequence[RoundReport], gossip: GossipConfig, state: SwarmState | None = None
) -> str:
    """Returns the most common cause of these rounds, quoted from the latest round that has it, and its fix."""
    code = most_common_cause_code([report.causes for report in reports])
    latest = next(report for report in reversed(reports) if main_cause_code(report.causes) is code)
    quoted = latest.cause if len(latest.cause) <= _MAX_QUOTE else f"{latest.cause[:_MAX_QUOTE]}..."
    advice = code.info.advice or "peers are out of step, or the network is slow: {interval}"
    if Code.NO_GROUP in cause_codes(latest.causes) and gossip.resolved_min_group_size > 2 and not code.info.is_lasting:
        advice = f"lower gossip.min_group_size={gossip.resolved_min_group_size}"
    if code in (Code.UNREACHABLE, Code.LOST) and state is not None:
        advice = _explain_missing_groupmates(latest, state) or advice
    wait_s = gossip.matchmaking_s
    fewer_bytes = fewer_bytes_advice(gossip)
    fix = advice.format(
        interval=longer_interval_advice(gossip),
        or_interval="" if gossip.has_auto_interval else f", or {longer_interval_advice(gossip)}",
        compress=f"{fewer_bytes}, or " if fewer_bytes else "",
        late=f"unset gossip.matchmaking_s={wait_s:g}"
        if wait_s
        else f"that peer is slower or overloaded: {longer_interval_advice(gossip)}",
    )
    return f"{quoted or 'no cause is known'}; {fix}"


def _explain_missing_groupmates(report: RoundReport, state: SwarmState) -> str:
    """Returns "" if closed ports may be why a round could not reach them."""
    named = {cause.peer_index for cause in report.causes if cause.code in (Code.UNREACHABLE, Code.LOST)}
    if named <= {loss.peer_index for loss in state.losses}:
        return "it was lost, and the others train on"
    if all(index is not None and state.pair_counts[report.peer_index, index] for index in named):
        return "it took part in earlier rounds, so it has died or lost its network: look at its machine"
    return ""


def advice_for_final_round(final_causes: Sequence[Causes]) -> str:
    """Returns the fix for final rounds that did not average. More time helps only against peers that still train."""
    code = most_common_cause_code(final_causes)
    latest = next(causes for causes in reversed(final_causes) if main_cause_code(causes) is code)
    usual = code.info.advice if code.info.is_lasting else f"if no peer has died, {CHECK_NETWORK}"
    return next((cause.code.info.final_advice for cause in latest if cause.code.info.final_advice), usual)


def most_common_cause_code(rounds: Sequence[Causes]) -> Code:
    return Counter(map(main_cause_code, rounds)).most_common(1)[0][0]


def interval_config_key(gossip: GossipConfig) -> str:
    return "gossip.steps" if gossip.seconds is None else "gossip.seconds"


def can_shorten_interval(gossip: GossipConfig) -> bool:
    return not gossip.has_auto_interval and gossip.steps != 1


def longer_interval_advice(gossip: GossipConfig) -> str:
    """Returns how to make rounds rarer. A number in place of `auto` would turn compression off, and cost accuracy."""
    if gossip.has_auto_interval:
        return "make steps longer with a larger batch or gradient accumulation"
    return f"raise {interval_config_key(gossip)}"


def fewer_bytes_advice(gossip: GossipConfig) -> str:
    """Returns how to fit rounds to a slow network: by the defaults where they compress. Empty if nothing is left."""
    if gossip.compression_obstacle:
        return ""
    defaults = {"steps": "auto", "compression": "auto", "fragments": 1}
    if not gossip.model_copy(update={**defaults, "seconds": None}).is_quantized:
        return "set gossip.compression=8bit" if gossip.bits == 32 else ""
    changes = [f"gossip.{key}={value}" for key, value in defaults.items() if getattr(gossip, key) != value]
    return f"set {' '.join(changes)}" if changes else ""


def cheaper_rounds_advice(gossip: GossipConfig) -> str:
    """Returns how to spend less time in rounds."""
    return ", or ".join(filter(None, [fewer_bytes_advice(gossip), longer_interval_advice(gossip)]))
