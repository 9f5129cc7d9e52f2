"""Tells whether trials have run the same code on the same data, which their configs cannot."""

from __future__ import annotations

import json
import zlib
from collections import defaultdict
from collections.abc import Mapping

from ray_gossip.config.masking import masked_config
from ray_gossip.config.schema import Config
from ray_gossip.telemetry.state.swarm_state import SwarmState

_DATA = "the data"
_MAX_NAMED = 3


def encode_digests(state: SwarmState, config: Config) -> str:
    """Returns the digest of each module and of the data as one text, because a result for Tune holds only scalars."""
    digests = dict(item for peer in state.live_peers() if peer.started for item in peer.started.digests)
    if data := digests.pop("", ""):  # a swept key may choose other data, and a model may scale them
        keys = masked_config(config).model_dump_json(include={"data", "model"})
        digests[f"{_DATA}:{zlib.crc32(keys.encode())}"] = data
    return json.dumps(digests)


def describe_changed_work(digests_by_trial: Mapping[str, Mapping[str, str]]) -> list[str]:
    """Returns a sentence if trials have used different versions of a module or of a data set."""
    first_trials = defaultdict[str, dict[str, str]](dict)  # by the name, and then by the digest
    for trial, digests in sorted(digests_by_trial.items()):
        for name, digest in digests.items():
            first_trials[name].setdefault(digest, trial)

    changed = {name.partition(":")[0]: [*each.values()][1] for name, each in first_trials.items() if len(each) > 1}
    if not changed:
        return []
    names = ", ".join(name if name == _DATA else f"the module {name}" for name in [*changed][:_MAX_NAMED])
    return [f"trials may have done different work: {names} changed before {min(changed.values())}; start a new sweep"]
