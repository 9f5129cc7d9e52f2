"""Exports a run as Ray metrics, for Prometheus. `jobs/cluster/grafana.json` is a dashboard for them."""

from __future__ import annotations

import time
import zlib
from collections.abc import Callable, Mapping

from ray.util.metrics import Counter, Gauge, Histogram

from ray_gossip.events.records import PeerLost, Record, RoundReport, RoundSummary
from ray_gossip.telemetry.state.summary import mean_metrics
from ray_gossip.telemetry.state.swarm_state import PeerState, SwarmState

_EVERY_S = 2.0  # computing the gauges takes a while in a large swarm
_MAX_LABEL = 255  # characters that Ray's exporter accepts
_ROUND_BUCKETS_S = [0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 20.0, 60.0]


class RayMetrics:
    """The metrics of one run. Call `update_gauges` regularly: Ray drops a gauge that is not set for about 20 s.

    Ray prefixes each name with `ray_`. The tag `run` holds the run id, which tells the trials of a sweep apart.
    """

    def __init__(self, run_id: str) -> None:
        run = ("run",)
        self._rounds = Counter("gossip_rounds", "Rounds, once for each peer", ("run", "outcome"))
        self._round_s = Histogram("gossip_round_seconds", "Duration of averaged rounds", _ROUND_BUCKETS_S, run)
        self._bytes = Counter("gossip_sent_bytes", "Bytes that all peers sent in rounds", run)
        self._lost = Counter("gossip_lost_peers", "Lost peers", ("run", "replaced"))
        self._measure = Gauge("gossip_measure", "Mean over the live peers", ("run", "measure"))
        self._gauges = {Gauge(f"gossip_{name}", text, run): read for (name, text), read in _GAUGES.items()}
        for metric in (self._rounds, self._round_s, self._bytes, self._lost, self._measure, *self._gauges):
            metric.set_default_tags({"run": run_id})
        self._updated_at = -_EVERY_S

    def update_counters(self, record: Record) -> None:
        if isinstance(record, RoundReport):
            self._rounds.inc(tags={"outcome": record.outcome})
            if record.outcome == "averaged":
                self._round_s.observe(record.matchmaking_s + record.allreduce_s)
        elif isinstance(record, RoundSummary):
            counts = [
                ("averaged", record.num_complete),
                *((each.outcome, len(each.rounds)) for each in record.incomplete),
            ]
            for outcome, count in counts:
                if count > 0:  # Ray refuses anything else
                    self._rounds.inc(count, tags={"outcome": outcome})
        elif isinstance(record, PeerLost):
            self._lost.inc(tags={"replaced": str(record.is_replaced).lower()})
        if isinstance(record, (RoundReport, RoundSummary)) and record.bytes_sent > 0:
            self._bytes.inc(record.bytes_sent)

    def update_gauges(self, state: SwarmState) -> None:
        """Sets the gauges from the current state, at most every two seconds."""
        if time.monotonic() - self._updated_at < _EVERY_S:
            return
        self._updated_at = time.monotonic()
        for gauge, read in self._gauges.items():
            if (value := read(state)) is not None:
                gauge.set(value)
        for name, mean in mean_metrics(map(_peer_metrics, state.live_peers())).items():
            self._measure.set(mean, tags={"measure": ascii_metric_label(name)})


def ascii_metric_label(name: str) -> str:
    """Returns the name of a metric in printable ASCII, which Ray requires. Different names get different labels."""
    label = name.encode("unicode_escape").decode()
    if len(label) <= _MAX_LABEL:
        return label
    checksum = f"~{zlib.crc32(label.encode()):08x}"
    return label[: _MAX_LABEL - len(checksum)] + checksum


def _peer_metrics(peer: PeerState) -> Mapping[str, float]:
    return {**peer.latest_metrics, **({} if peer.loss is None else {"training_loss": peer.loss})}


_GAUGES: Mapping[tuple[str, str], Callable[[SwarmState], float | None]] = {
    ("live_peers", "Number of live peers"): lambda state: len(state.live_peers()),
    ("local_steps", "Highest local step of any live peer"): lambda state: max(
        (peer.local_step for peer in state.live_peers()), default=None
    ),
    ("samples_per_second", "Throughput of all peers"): lambda state: sum(
        peer.samples_per_s for peer in state.live_peers()
    ),
    ("consensus_distance", "Consensus distance after the latest round"): lambda state: state.consensus_distance,
    ("troubles", "Number of active warnings"): lambda state: len(state.active_warnings()),
}
