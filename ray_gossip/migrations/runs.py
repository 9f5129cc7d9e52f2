"""Upgrades the events and the summary of a run."""

from __future__ import annotations

import re
from typing import Any

from ray_gossip.events.causes import Cause, Causes, Code
from ray_gossip.migrations import FORMAT, check_format

_NOTICES_WITHOUT_CODE = {  # the beginnings of their sentences
    "warning": "trouble: ",
    "began_apart": "this peer began with another model than",
    "restored": "the training has diverged",
    "restarted": r".*another one took its place after (?P<took_s>[\d.]+) s",
}
_UNKNOWN_IN_SUMMARY = (
    *("emulated", "merged_test_accuracy", "merged_test_loss", "evaluated_split", "peer_eval_samples"),
    *("most_frequent_cause", "samples_asked", "samples_trained", "samples_repeated", "samples_skipped", "pace"),
    *("bits", "fragment_share", "low_rank", "dropped_s", "plain_mean"),
)


def upgrade_event(values: dict[str, Any]) -> dict[str, Any]:
    """Adds the codes to an event of a version that stored only sentences.

    Events have no `format`, because the log of a resumed run holds lines of several versions.
    """
    match values["event"]:
        case "RoundReport" if "causes" not in values:
            return values | {"causes": parse_causes(values["cause"])}
        case "PeerFinished" if "final_causes" not in values:
            return values | {"final_causes": parse_causes(values["final_cause"])}
        case "Saved" if "has_diverged" not in values:
            return values | {"has_diverged": "not finite" in values.get("cause", "")}
        case "Notice" if "code" not in values:
            for code, pattern in _NOTICES_WITHOUT_CODE.items():
                if found := re.match(pattern, values["text"], re.DOTALL):
                    return values | {"code": code} | found.groupdict()
    return values


def parse_causes(line: str) -> Causes:
    """Returns the causes, without details, of a line that was stored without its codes."""
    causes: list[Cause] = []
    for clause in filter(None, re.split(r"; |: (?=peer-\d)", line)):
        peer = re.match(r"peer-(\d+) ", clause)
        codes = [code for code in Code if code.info.name in clause] or [Code.OTHER]
        causes += [Cause(code, peer_index=int(peer[1]) if peer else None) for code in codes]
    return tuple(causes)


def upgrade_summary(summary: dict[str, Any], *, called: str) -> dict[str, Any]:
    """Returns a summary with all of today's keys. Raises FormatError, and TypeError if it is no mapping."""
    defaults = dict.fromkeys(_UNKNOWN_IN_SUMMARY) | {"indirect_connections": [], "slow_peers": []}
    defaults |= {"commits": [], "devices": [], "versions": {}}
    upgraded = summary | {key: value for key, value in defaults.items() if key not in summary}
    check_format(upgraded, called=called)
    return upgraded | {"format": FORMAT}
