"""The state of a run and the files that record it. Peers report, and only the driver writes.

    <run_dir>/
      config.yaml       the resolved config
      events.jsonl      every record, one JSON object a line, in the order of arrival
      peer-00/ ...      TensorBoard, a run per peer: `curves` lists the tags
      swarm/            TensorBoard, the swarm: means and extremes under the peers' tags, consensus distance
      summary.json      the results, written at the end

`observer` owns the current state of a run. `state` folds records into it, `diagnostics` warns of problems, and
`recovery` follows injected faults. `curves` and `summary` read the state. Only `log` writes to the disk.
"""

from ray_gossip.telemetry.earlier_runs import clear_untrained, is_untrained, set_earlier_attempt_aside
from ray_gossip.telemetry.log import RUN_FILES, RunLog, dump_json
from ray_gossip.telemetry.observer import Observer, Silence
from ray_gossip.telemetry.replay import Recorded, Replay, Replayer, config_of, recorded, replay
from ray_gossip.telemetry.state import News, PeerState, RunWarning, Status, SwarmRound, SwarmState
from ray_gossip.telemetry.summary import Summary, means
from ray_gossip.telemetry.tally import peers_named

__all__ = [
    "RUN_FILES",
    "News",
    "Observer",
    "PeerState",
    "Recorded",
    "Replay",
    "Replayer",
    "RunLog",
    "RunWarning",
    "Silence",
    "Status",
    "Summary",
    "SwarmRound",
    "SwarmState",
    "clear_untrained",
    "config_of",
    "dump_json",
    "is_untrained",
    "means",
    "peers_named",
    "recorded",
    "replay",
    "set_earlier_attempt_aside",
]
