"""Defines the TensorBoard curves, their layout and the text panels. Turns records into points and writes nothing."""

from __future__ import annotations

import html
import math
import re
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from ray_gossip.config.loading import dump
from ray_gossip.config.schema import Config
from ray_gossip.errors import to_masked_printable_line
from ray_gossip.events.causes import Code, cause_codes
from ray_gossip.events.records import (
    NUM_DETAILED_PEERS,
    OUTCOMES,
    Evaluation,
    Fault,
    Notice,
    Outcome,
    PeerFinished,
    PeerLeft,
    PeerLost,
    PeerStarted,
    Progress,
    Record,
    Reported,
    RoundReport,
    Usage,
)
from ray_gossip.telemetry.outputs.hparams_row import RESULT
from ray_gossip.telemetry.state.summary import main_metric_names
from ray_gossip.telemetry.state.swarm_state import PeerState, SwarmRound, SwarmState

BANDS = "bands"  # a separate tag group for minima and maxima, to keep them out of the main curves
_REPORTED = "reported"  # the tag group for those of a loop's metrics whose names could be the tags of other curves
# TensorBoard sorts groups and curves by name, and opens the first two groups. These repeat the curves that matter most.
PEERS, ROUNDS = "1. peers", "2. rounds"
_PEER_OVERVIEW = {
    "train/loss": f"{PEERS}/train loss",
    "round/bits": f"{ROUNDS}/sent bits per parameter",
    "round/staleness_steps": f"{ROUNDS}/staleness in steps",
}
_SWARM_OVERVIEW = {
    "swarm/consensus_distance_before": f"{ROUNDS}/consensus distance before a round",
    "swarm/trouble": f"{ROUNDS}/active warnings",
}
_STEPS_PER_S, _IS_SLOW = f"{PEERS}/steps per second", "is slow (factor)"
_MAX_ALERTS = 3  # curves that name a slow or lost peer; more would push the others off the screen
_OWN_GROUPS = (f"{PEERS}/", f"{ROUNDS}/", f"{BANDS}/", f"{RESULT}/", f"{_REPORTED}/", "round/", "swarm/", "usage/")
_OWN_TAGS = ("train/lr", "train/samples_per_s", "train/data_wait_share", "config", "summary")


def is_repeated_curve(tag: str) -> bool:
    """Returns whether a curve only shows others, or the summary, once more. Tables and trackers leave it out."""
    if tag.endswith((_STEPS_PER_S, _IS_SLOW)):  # only the overview has these
        return False
    is_overview = tag in _PEER_OVERVIEW.values() or tag in _SWARM_OVERVIEW.values()
    return is_overview or tag.startswith((f"{PEERS}/", f"{BANDS}/", f"{RESULT}/"))


def mean_min_max_tags(tag: str) -> tuple[str, str, str]:
    """Returns the tags of the mean, the minimum and the maximum over the peers.

    The mean needs its own tag: if the peers had the same one, Custom Scalars would complain that they lack the others.
    """
    # Without the suffix, the mean of `loss_max` would be drawn into the maximum of `loss`.
    mean = f"{tag}_mean" if tag.endswith(("_min", "_max", "_mean")) else tag
    return f"{BANDS}/{mean}", f"{BANDS}/{tag}_min", f"{BANDS}/{tag}_max"


def custom_scalars_layout(config: Config) -> Any:
    """Returns the layout of the Custom Scalars tab as a `Summary.Value`."""
    from tensorboard.plugins.custom_scalar.layout_pb2 import Category, Layout

    measures: dict[str, str] = {}  # empty for a user's loop, whose metrics are not known in advance
    if config.train.loop is None:
        where = f"on the {config.data.evaluated_split} split"
        measures |= {} if config.train.loss == "mse" else {"eval/accuracy": f"accuracy {where}"}
        measures |= {"eval/loss": f"loss {where}", "train/loss": "training loss"}
        measures |= {f"eval/{name}": f"{name} {where}" for name in config.train.metric_names}
    learning = [
        _mean_min_max_chart(f"{title}: mean, lowest and highest of the peers", tag) for tag, title in measures.items()
    ]
    is_quantized = config.engine == "gossip" and config.gossip.is_quantized
    mixing = [
        _line_chart("consensus distance, before and after a round", "swarm/consensus_distance.*"),
        _line_chart("rounds so far, counted for each peer", *(f"swarm/rounds_{outcome}" for outcome in OUTCOMES)),
        *(
            [_line_chart("bits, fragment share and rank, by peer", "round/(bits|fragment_share|low_rank)")]
            if is_quantized
            else []
        ),
        _line_chart("active warnings", "swarm/trouble"),
    ]
    speed = [
        _line_chart("samples per second", "swarm/samples_per_s"),
        _line_chart("live peers", "swarm/peers"),
        _line_chart("MB sent so far", "swarm/sent_mb"),
        *([_line_chart("injected faults so far", "swarm/faults")] if config.faults.is_enabled else []),
    ]
    peers = [_line_chart(f"{title}, by peer", f"^{tag}$") for tag, title in measures.items()]
    machines = [
        _line_chart("memory by peer: training, averaging, helpers, in MB", r"usage/(trainer|network|helpers)_mb"),
        _line_chart("memory left on its machine, by peer, in MB", "usage/memory_free_mb"),
    ]
    categories = {
        "learning": learning,
        "mixing": mixing,
        "speed": speed,
        "peers": peers,
        "resources": machines,
    }
    shown = {title: charts for title, charts in categories.items() if charts}
    layout = Layout(category=[Category(title=title, chart=charts) for title, charts in shown.items()])
    return _tensorboard_summary_value("custom_scalars__config__", "custom_scalars", layout.SerializeToString())


def config_text_panel(config: Config) -> Any:
    """Returns the config as a `Summary.Value`."""
    return _tensorboard_summary_value("config", "text", f"```yaml\n{dump(config)}```".encode())


def plain_text_panel(tag: str, lines: Iterable[str]) -> Any:
    """Returns a list of sentences as a `Summary.Value`."""
    text = "\n".join(f"- {_format_cell(line)}" for line in lines)
    return _tensorboard_summary_value(tag, "text", text.encode(errors="replace"))


def summary_text_panel(summary: Mapping[str, Any]) -> Any:
    """Returns a table of the summary as a `Summary.Value`. Lists of objects are left out."""
    values = {key: value for key, value in summary.items() if key != "recovery"}
    values |= {f"recovery: {key}": value for key, value in (summary["recovery"] or {}).items()}
    rows = [
        f"| {key} | {_format_cell(value)} |"
        for key, value in values.items()
        if not isinstance(value, list) or not value or not isinstance(value[0], dict)
    ]
    warnings = []
    for warning in summary["troubles"]:
        suffix = " (resolved)" if warning["is_over"] else ""
        warnings.append(f"\n**warning**: {_format_cell(warning['text'])}{suffix}")
    return _tensorboard_summary_value(
        "summary", "text", "\n".join(["| | |", "|---|---|", *rows, *warnings]).encode(errors="replace")
    )


def _format_cell(value: Any) -> str:
    match value:
        case None:
            return "-"
        case float():
            return f"{value:.6g}"
        case dict():
            return ", ".join(f"{_format_cell(key)} {_format_cell(each)}" for key, each in value.items()) or "-"
        case list():
            return ", ".join(map(_format_cell, value)) or "-"
    # TensorBoard renders Markdown and HTML. An underscore inside a word is no markup.
    text = html.escape(to_masked_printable_line(str(value)), quote=False)
    return re.sub(r"[\\`*\[\]|]|(?<![^\W_])_|_(?![^\W_])", lambda found: f"&#{ord(found[0])};", text)


def _mean_min_max_chart(title: str, tag: str) -> Any:
    from tensorboard.plugins.custom_scalar.layout_pb2 import Chart, MarginChartContent

    mean, lower, upper = mean_min_max_tags(tag)
    series = MarginChartContent.Series(value=mean, lower=lower, upper=upper)
    return Chart(title=title, margin=MarginChartContent(series=[series]))


def _line_chart(title: str, *tags: str) -> Any:
    from tensorboard.plugins.custom_scalar.layout_pb2 import Chart, MultilineChartContent

    return Chart(title=title, multiline=MultilineChartContent(tag=tags))


def _tensorboard_summary_value(tag: str, plugin: str, content: bytes) -> Any:
    from tensorboard.compat.proto.summary_pb2 import Summary, SummaryMetadata
    from tensorboard.compat.proto.tensor_pb2 import TensorProto
    from tensorboard.compat.proto.types_pb2 import DT_STRING

    metadata = SummaryMetadata(plugin_data=SummaryMetadata.PluginData(plugin_name=plugin))
    return Summary.Value(tag=tag, metadata=metadata, tensor=TensorProto(dtype=DT_STRING, string_val=[content]))


_Measure = Progress | Evaluation | Reported
_OUTCOME: dict[Outcome, int] = {"averaged": 1, "alone": 0, "partial": -1, "failed": -2}
_MAX_UNPLOTTED = 128  # records of one peer and kind
_USUAL_GAP_S = 1.0  # between two plotted rounds, after the first seconds; more points would only burden a tracker
_MAX_GAP_S = 10.0  # the longest gap between two plotted rounds, reached in long runs


class ScalarPoints(NamedTuple):
    """One point of each of several curves."""

    run: str  # a subfolder of the run's folder
    values: Mapping[str, float]  # by tag
    step: int


class CurveBuilder:
    """Turns records into points. Pass each record after `state` has folded it."""

    def __init__(self, state: SwarmState) -> None:
        self._state = state
        scores = {f"eval/{name}": f"{PEERS}/{state.evaluated_split} {name}" for name in ("accuracy", "loss")}
        self._overview_tags = scores | _PEER_OVERVIEW
        self._latest: dict[str, dict[int, _Measure]] = defaultdict(dict)  # by kind and peer
        # By kind and peer: the records that came after the swarm's last point.
        self._unplotted: dict[str, dict[int, deque[_Measure]]] = defaultdict(dict)
        self._plotted_at: dict[int, float] = {}  # by peer: the Unix time of its last plotted round
        self._last_step: dict[str, int] = defaultdict(int)
        self._num_warnings = 0
        self._last_peer_step: dict[tuple[int, type], int] = {}  # by peer and kind of record
        self._alerts: dict[str, bool] = {}  # by tag: whether it names a lost peer
        self._plotted_rounds = (sum(state.rounds.values()), state.rounds["averaged"])  # at the swarm's last point
        self._were_rescaled: list[bool] = []  # the reported rounds since then

    def points_for_record(self, record: Record) -> Iterator[ScalarPoints]:
        has_curves = record.peer_index < NUM_DETAILED_PEERS or len(self._state.peers) == 1
        if isinstance(record, RoundReport) and record.outcome == "averaged":
            self._were_rescaled.append(record.rescale_factor is not None)
        if has_curves and isinstance(record, (_Measure, RoundReport, Usage)) and self._should_plot_record(record):
            copies = {} if isinstance(record, Reported) else self._overview_tags
            values = _with_overview(_peer_scalars_by_tag(record), copies) | self._peer_overview(record)
            yield ScalarPoints(f"peer-{record.peer_index:02d}", values, self._peer_step(record))
        elif isinstance(record, PeerLost):
            tag = f"{PEERS}/peer-{record.peer_index:02d} died (live peers)"
            if self._add_alert(tag, is_loss=True):
                yield ScalarPoints("swarm", {tag: len(self._state.live_peers()) + 1}, self._last_step["train"] - 1)
        values, step = self._swarm_scalars_and_step(record)
        if "swarm/peers" in values:
            values |= {tag: values["swarm/peers"] for tag, is_loss in self._alerts.items() if is_loss}
        if values:
            yield ScalarPoints("swarm", _with_overview(values, _SWARM_OVERVIEW), step)

    def _peer_step(self, record: _Measure | RoundReport | Usage) -> int:
        """Keeps estimated swarm steps in order, because TensorBoard drops the points that a curve goes back over."""
        step, key = self._state.step_of(record), (record.peer_index, type(record))
        progress = self._state.peers[record.peer_index].progress
        if progress is None or progress.swarm_step is None or isinstance(record, Evaluation):
            return step
        self._last_peer_step[key] = max(step, self._last_peer_step.get(key, 0))
        return self._last_peer_step[key]

    def _peer_overview(self, record: Record) -> dict[str, float]:
        """Returns the points of the overview that are no copy of another curve."""
        peer = self._state.peers[record.peer_index]
        if isinstance(record, Reported):
            shown = record.metrics.keys() & main_metric_names(peer.reported)
            return {f"{PEERS}/reported {name}": record.metrics[name] for name in shown}
        if not isinstance(record, Progress):
            return {}
        values = {}
        before = self._latest["train"].get(record.peer_index)
        if record.samples:
            values[f"{PEERS}/samples per second"] = record.samples_per_s
        elif before is not None and record.wall_time > before.wall_time and record is not peer.first_progress:
            num_steps = record.local_step - before.local_step  # a user's loop may not count its samples
            values[_STEPS_PER_S] = num_steps / (record.wall_time - before.wall_time)
        tag = f"{PEERS}/peer-{record.peer_index:02d} {_IS_SLOW}"
        if peer.slowdown is not None and self._add_alert(tag, is_loss=False):
            values[tag] = peer.slowdown
        return values

    def _add_alert(self, tag: str, *, is_loss: bool) -> bool:
        """Returns whether the overview has room for this curve."""
        if len(self._alerts) < _MAX_ALERTS:
            self._alerts.setdefault(tag, is_loss)
        return tag in self._alerts

    def _round_shares_by_tag(self) -> dict[str, float]:
        """Returns the shares of the rounds since the swarm's last point that averaged, and that were rescaled."""
        rounds, (num_before, averaged_before) = self._state.rounds, self._plotted_rounds
        self._plotted_rounds = (sum(rounds.values()), rounds["averaged"])
        values = {}
        if num_rounds := self._plotted_rounds[0] - num_before:
            values[f"{ROUNDS}/averaged share"] = (rounds["averaged"] - averaged_before) / num_rounds
        if self._were_rescaled:
            values[f"{ROUNDS}/rescaled share"] = sum(self._were_rescaled) / len(self._were_rescaled)
            self._were_rescaled.clear()
        return values

    def _live_peer_steps(self) -> list[int]:
        step = self._state.swarm_step
        return [peer.local_step for peer in self._state.live_peers()] if step is None else [step]

    def _swarm_scalars_and_step(self, record: Record) -> tuple[dict[str, float], int]:
        match record:
            case PeerStarted() | PeerLost() | PeerLeft():
                # After a return to a checkpoint, only the first report tells the swarm step.
                if self._state.share_done is not None or not self._state.swarm_step:
                    step = self._advance_plot_step("train", self._live_peer_steps())
                    return {"swarm/peers": len(self._state.live_peers())}, step
            case Fault():
                step = self._advance_plot_step("train", self._live_peer_steps())
                return {"swarm/faults": len(self._state.faults)}, step
            case RoundReport() | Notice() if len(self._state.active_warnings()) != self._num_warnings:
                # immediately, because there may be no further report
                return self._update_warning_count(), self._advance_plot_step("train", [])
            case Progress() | Evaluation() | Reported():
                kind = _curve_group_of_record(record)
                latest = self._collect_latest_records(kind, record)
                values = _aggregate_over_peers(map(_peer_scalars_by_tag, latest))
                if latest and kind == "train":
                    values |= self._swarm_totals_by_tag()
                return values, self._advance_plot_step(kind, [*map(self._state.step_of, latest)])
            case PeerFinished() if not self._state.any_peer_matches("unfinished", self._is_unfinished_initial_peer):
                step = self._state.swarm_step or max(peer.local_step for peer in self._state.peers.values())
                return self._final_scalars_by_tag(), self._advance_plot_step("train", [step])
            case SwarmRound() if self._should_plot_record(record):
                values = {
                    "swarm/consensus_distance_before": record.consensus_distance_before,
                    "swarm/consensus_distance": record.consensus_distance,
                }
                if record.contraction is not None:
                    values["swarm/contraction"] = record.contraction
                return values, self._advance_plot_step("rounds", [record.swarm_step or record.local_step])
        return {}, 0

    def _should_plot_record(self, record: Record) -> bool:
        """Returns whether to plot a record. Only successful rounds are thinned out."""
        went_well = isinstance(record, RoundReport) and (
            record.outcome == "averaged" or Code.SCHEDULED_ALONE in cause_codes(record.causes)
        )
        if not (went_well or isinstance(record, SwarmRound)):
            return True
        now = record.wall_time
        last = self._plotted_at.get(record.peer_index, -math.inf)
        trained_s = now - (self._state.first_step_time or now)
        gap_s = max(min(_USUAL_GAP_S, trained_s / 20), min(_MAX_GAP_S, trained_s / 1000))
        if now - last < gap_s:
            return False
        self._plotted_at[record.peer_index] = now
        return True

    def _collect_latest_records(self, kind: str, record: _Measure) -> Sequence[_Measure]:
        """Returns every peer's record for the time of this one, once each training peer has sent a new one.

        A driver that has fallen behind reads the peers one after the other. So later records wait for later points.
        """
        if kind == "merged":  # one peer evaluates the averaged model; an external one may have ended early and alone
            return [record] if record.peer_index in self._state.initial_peers else ()
        latest, unplotted = self._latest[kind], self._unplotted[kind]
        latest[record.peer_index] = record
        unplotted.setdefault(record.peer_index, deque(maxlen=_MAX_UNPLOTTED)).append(record)

        def is_awaited(peer: PeerState) -> bool:
            return peer.is_training and not unplotted.get(peer.peer_index)

        if self._state.any_peer_matches(f"awaited for {kind}", is_awaited):
            return ()
        new: dict[int, _Measure] = {}
        for index, records in unplotted.items():
            while records and (index not in new or records[0].wall_time <= record.wall_time):
                new[index] = records.popleft()
        live = [peer.peer_index for peer in self._state.live_peers() if peer.peer_index in latest]
        return [new.get(index) or _with_zero_throughput(latest[index]) for index in live]

    def _is_unfinished_initial_peer(self, peer: PeerState) -> bool:
        """External peers do not count: they may send their last record late, or never."""
        return peer.is_unfinished and peer.peer_index in self._state.initial_peers

    def _final_scalars_by_tag(self) -> dict[str, float]:
        """Returns the last points: the totals, the final consensus distance, and the peers' final metrics."""
        finished = [peer for peer in self._state.peers.values() if peer.finished]
        ended = [_peer_scalars_by_tag(peer.evaluation) for peer in finished if peer.evaluation]
        ended += [_reported_scalars_by_tag(peer.reported) for peer in finished]
        distance = self._state.final_consensus_distance
        last = {} if distance is None else {"swarm/consensus_distance": distance}
        return _aggregate_over_peers(ended) | self._swarm_totals_by_tag() | last

    def _update_warning_count(self) -> dict[str, float]:
        self._num_warnings = len(self._state.active_warnings())
        return {"swarm/trouble": self._num_warnings}

    def _swarm_totals_by_tag(self) -> dict[str, float]:
        state = self._state
        return {
            "swarm/peers": len(state.live_peers()),
            "swarm/sent_mb": state.bytes_sent / 1e6,
            **self._update_warning_count(),
            **self._round_shares_by_tag(),
            **{f"swarm/rounds_{outcome}": count for outcome, count in state.rounds.items()},
        }

    def _advance_plot_step(self, kind: str, steps: Sequence[int]) -> int:
        mean = sum(steps) // len(steps) if steps else 0  # rounding up would plot the last step twice
        self._last_step[kind] = max(self._last_step[kind], mean)
        return self._last_step[kind]


def _with_overview(values: dict[str, float], overview: Mapping[str, str]) -> dict[str, float]:
    return values | {copy: values[tag] for tag, copy in overview.items() if tag in values}


def _curve_group_of_record(record: _Measure) -> str:
    if isinstance(record, Progress):
        return "train"
    if isinstance(record, Reported):
        return f"reported {sorted(record.metrics)}"  # metrics per epoch do not delay those per step
    return "eval" if record.model == "peer" else "merged"


def _with_zero_throughput(record: _Measure) -> _Measure:
    """Returns the record of a peer that has stopped training, with a speed of 0."""
    return replace(record, samples_per_s=0.0) if isinstance(record, Progress) else record


def _peer_scalars_by_tag(record: _Measure | RoundReport | Usage) -> dict[str, float]:
    if isinstance(record, Progress):
        known = {
            "train/loss": record.loss,
            "train/lr": record.lr,
            "train/samples_per_s": record.samples_per_s,
            "train/data_wait_share": record.data_wait_share,
        }
        return {tag: value for tag, value in known.items() if value is not None}
    if isinstance(record, Reported):
        return _reported_scalars_by_tag(record.metrics)
    if isinstance(record, Usage):
        return _usage_scalars_by_tag(record)
    if isinstance(record, Evaluation):
        kind = _curve_group_of_record(record)
        scores = {name: getattr(record, name) for name in ("accuracy", "loss", "test_accuracy", "test_loss")}
        return {f"{kind}/{name}": value for name, value in {**scores, **record.metrics}.items() if value is not None}
    known = {
        "round/moved": record.moved,
        "round/interval_steps": record.interval_steps,
        "round/bits": record.bits,
        "round/fragment_share": record.fragment_share,
        "round/low_rank": record.low_rank,
        "round/rescale_factor": record.rescale_factor,
    }
    return {
        **{tag: value for tag, value in known.items() if value is not None},
        "round/outcome": _OUTCOME[record.outcome],
        "round/matchmaking_s": record.matchmaking_s,
        "round/allreduce_s": record.allreduce_s,
        "round/blocked_s": record.blocked_s,
        "round/hidden_share": _overlap_fraction(record),
        "round/staleness_steps": record.staleness_steps,
        "round/group_size": len(record.group),
        "round/sent_mb": record.bytes_sent / 1e6,
    }


def _reported_scalars_by_tag(metrics: Mapping[str, float]) -> dict[str, float]:
    return {_tag_for_reported_metric(name): value for name, value in metrics.items()}


def _tag_for_reported_metric(name: str) -> str:
    return f"{_REPORTED}/{name}" if name in _OWN_TAGS or name.startswith(_OWN_GROUPS) else name


def _usage_scalars_by_tag(usage: Usage) -> dict[str, float]:
    num_bytes = {
        "trainer": usage.trainer_bytes,
        "network": usage.network_bytes,
        "helpers": usage.helper_bytes or None,
        "gpu": usage.device_bytes,
        "memory_free": usage.memory_free_bytes,
        "disk_free": usage.disk_free_bytes,
    }
    known = {f"usage/{name}_mb": value / 1e6 for name, value in num_bytes.items() if value is not None}
    return {**known, "usage/open_files": usage.open_files}


def _overlap_fraction(record: RoundReport) -> float:
    took_s = record.matchmaking_s + record.allreduce_s
    return max(0.0, 1.0 - record.blocked_s / took_s) if took_s > 0 else 1.0


def _aggregate_over_peers(scalars_of_peers: Iterable[Mapping[str, float]]) -> dict[str, float]:
    by_tag: dict[str, list[float]] = defaultdict(list)
    for scalars in scalars_of_peers:
        for tag, value in scalars.items():
            if math.isfinite(value):
                by_tag[tag].append(value)
    by_tag.pop("train/lr", None)
    speeds = by_tag.pop("train/samples_per_s", None)
    points = {"swarm/samples_per_s": sum(speeds)} if speeds else {}
    for tag, values in by_tag.items():
        points[tag] = sum(values) / len(values)
        if not tag.startswith("merged/"):  # these are the same for all peers
            points |= dict(zip(mean_min_max_tags(tag), (points[tag], min(values), max(values)), strict=True))
    return points
