"""The state of a run and the files that record it. Peers report, and only the driver writes.

It runs in the driver.

    <run_dir>/
      config.yaml       the resolved config
      events.jsonl      every record, one JSON object a line, in the order of arrival
      state.json        the state of a long run, so that readers can skip most of its events
      peer-00/ ...      TensorBoard, a run for each of the first peers: `curves` lists the tags
      swarm/            TensorBoard, the swarm: means and extremes under the peers' tags, consensus distance
      summary.json      the results, written at the end

`observer` owns the current state of a run. `state` folds records into it, `diagnostics` warns of problems,
`slow_peers` names those, `shared_links` advises one peer for each node, and `recovery` follows injected faults.
`curves` and `summary` read the state. Only `run_log` writes to the disk.
"""

from ray_gossip.telemetry.earlier_runs import archive_earlier_attempt, has_untrained_run, remove_untrained_run
from ray_gossip.telemetry.observer import Observer
from ray_gossip.telemetry.replay import (
    ReplayedRun,
    Replayer,
    read_records,
    read_run_config,
    replay_run,
    restore_observer,
)
from ray_gossip.telemetry.run_log import RUN_FILES, RunLog, dump_json
from ray_gossip.telemetry.state.summary import Summary, mean_metrics
from ray_gossip.telemetry.state.swarm_state import News, PeerState, RunWarning, SwarmRound, SwarmState
from ray_gossip.telemetry.state.symptom_tally import format_peers

__all__ = [
    "RUN_FILES",
    "News",
    "Observer",
    "PeerState",
    "ReplayedRun",
    "Replayer",
    "RunLog",
    "RunWarning",
    "Summary",
    "SwarmRound",
    "SwarmState",
    "archive_earlier_attempt",
    "dump_json",
    "format_peers",
    "has_untrained_run",
    "mean_metrics",
    "read_records",
    "read_run_config",
    "remove_untrained_run",
    "replay_run",
    "restore_observer",
]
