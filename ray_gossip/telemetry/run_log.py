"""Writes the files of a run. Only the driver writes them, and they are readable at any time."""

from __future__ import annotations

import dataclasses
import io
import json
import logging
import math
import os
import sys
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Literal

from ray_gossip.config.loading import dump, with_absolute_paths
from ray_gossip.errors import SwarmError, mask_secrets_for_printing
from ray_gossip.events.notifier import Notifier
from ray_gossip.events.records import FinishedModel, Notice, PeerLost, PeerStarted, Record, to_json
from ray_gossip.system.csv_files import write_csv
from ray_gossip.system.environment import TRIAL_CLEANUP_S
from ray_gossip.system.mirror import location
from ray_gossip.system.storage import AppendOnlyFile, basename, open_atomic
from ray_gossip.telemetry.lease_file import LEASE_FILE
from ray_gossip.telemetry.observer import Observer
from ray_gossip.telemetry.outputs.curve_table import CURVES_FILE, CurvePoint, curve_files, read_curves
from ray_gossip.telemetry.outputs.curves import (
    CurveBuilder,
    ScalarPoints,
    config_text_panel,
    custom_scalars_layout,
    summary_text_panel,
)
from ray_gossip.telemetry.outputs.data_pictures import draw_pictures
from ray_gossip.telemetry.outputs.event_file import (
    SHOWN_PREFIX,
    EventFile,
    append_event,
    image_value,
    latest_point_times,
    scalar_values,
    shown_name,
)
from ray_gossip.telemetry.outputs.hparams_row import config_values, result_scalars, row_start
from ray_gossip.telemetry.outputs.trackers.tracker import Status
from ray_gossip.telemetry.outputs.trackers.uploads import Upload, finish_uploads, prepare_uploads
from ray_gossip.telemetry.replay import HEARTBEAT_S, read_records
from ray_gossip.telemetry.state.saved_state import STATE_FILE, load_state, save_state
from ray_gossip.telemetry.state.summary import Summary, summarize

if TYPE_CHECKING:
    from matplotlib.figure import Figure


logging.getLogger("matplotlib").setLevel(logging.ERROR)  # it would warn about a read-only home folder


def plot_pair_counts(pair_counts: Mapping[tuple[int, int], int], peers: Sequence[int]) -> bytes:
    """Returns a PNG that shows how often each pair of peers averaged together.

    Args:
        pair_counts: (peer_index, groupmate's peer_index) -> rounds averaged together.
        peers: the peer indices, in the order of rows and columns.
    """
    from matplotlib.figure import Figure

    counts = [[pair_counts.get((row, column), 0) for column in peers] for row in peers]
    figure = Figure(figsize=(5.0, 4.2), dpi=100, layout="constrained")
    axes = figure.subplots()
    image = axes.imshow(counts, cmap="viridis", vmin=0)
    figure.colorbar(image, ax=axes, label="rounds averaged together")
    axes.set_title("Who averaged with whom")
    axes.set_xlabel("groupmate")
    axes.set_ylabel("peer")
    if len(peers) <= 32:
        axes.set_xticks(range(len(peers)), [str(peer) for peer in peers])
        axes.set_yticks(range(len(peers)), [str(peer) for peer in peers])
    if len(peers) <= 16:
        middle = max(map(max, counts), default=0) / 2
        for row, values in enumerate(counts):
            for column, count in enumerate(values):
                if row != column:
                    axes.text(column, row, str(count), ha="center", va="center", color="wk"[count > middle], size=8)
    return figure_to_png(figure)


def plot_class_counts(counts: Mapping[int, Sequence[int]]) -> bytes:
    """Returns a PNG that shows how many samples of each class are in each peer's shard.

    Args:
        counts: peer_index -> samples of each class, [num_classes].
    """
    from matplotlib.figure import Figure

    peers = sorted(counts)
    rows = [list(counts[peer]) for peer in peers]
    figure = Figure(figsize=(6.5, max(2.0, min(8.0, 1.2 + 0.25 * len(peers)))), dpi=100, layout="constrained")
    axes = figure.subplots()
    image = axes.imshow(rows, cmap="viridis", vmin=0, aspect="auto", interpolation="nearest")
    figure.colorbar(image, ax=axes, label="samples")
    axes.set_title("Classes in the peers' shards")
    axes.set_xlabel("class")
    axes.set_ylabel("peer")
    if len(peers) <= 32:
        axes.set_yticks(range(len(peers)), [str(peer) for peer in peers])
    if len(rows[0]) <= 20:
        axes.set_xticks(range(len(rows[0])))
    return figure_to_png(figure)


def figure_to_png(figure: Figure) -> bytes:
    buffer = io.BytesIO()
    figure.savefig(buffer, format="png", dpi=figure.dpi)
    return buffer.getvalue()


MODEL_FILES = ("model.pt", "model.json", "config.yaml")  # those that `load_model` reads
# The files that a run overwrites in its folder.
RUN_FILES = ("events.jsonl", "summary.json", *MODEL_FILES, CURVES_FILE, STATE_FILE, LEASE_FILE)

# What TensorBoard shows of a run. A user's Tuner writes a trial's row of HParams, and a sweep also its curves.
Shown = Literal["curves and row", "curves", "nothing"]

_ROW_FILE = f"swarm/{SHOWN_PREFIX}0.hparams"  # it sorts first, because TensorBoard may follow only the last file
_KEEP_ALL: Mapping[str, int] = {}
_MAX_STOP_CURVE_BYTES = 5_000_000  # of event files, which take 1.5 s to become a table
_STATE_EVERY_BYTES = 1_000_000  # of events.jsonl; a reader replays that much in a fraction of a second
_IMAGE_INTERVAL_S = 30.0  # the minimum time between two images of who met whom; each takes 0.1 s and 15 KB
_IMAGE_INTERVAL_SHARE = 0.05  # the same, as a fraction of the run's duration so far
_INTERRUPTED_WAIT_S = 3.0  # for the trackers
_UNFINISHED_WAIT_S = TRIAL_CLEANUP_S - 20.0  # the same after a failure or another stop, such as that of a trial


class RunLog:
    """Passes records to an observer, and writes the results to a run's folder, from which its trackers are fed.

    Use it as a context manager: entering creates the folder, and exiting closes all files. A record is in
    `events.jsonl` when `write` returns, even if the driver is killed afterwards. While the disk is full, records are
    dropped with a single notice, and the run continues.

    Args:
        run_dir: created if missing. A resumed run appends to its files.
        started_at: the Unix time from which the summary's durations count. Default: now.
        last_valid_steps: for a resumed run, the last valid step of each TensorBoard folder. Later points are discarded.
        commit: of the user's code, with which the initial peers start.
        shown: with "nothing", the event files are hidden. A run that goes on with another value shows them.
    """

    def __init__(
        self,
        run_dir: Path,
        observer: Observer,
        *,
        run_id: str,
        started_at: float | None = None,
        last_valid_steps: Mapping[str, int] = _KEEP_ALL,
        commit: str | None = None,
        shown: Shown = "curves and row",
    ) -> None:
        self.run_dir = run_dir
        self.run_id = run_id
        self._commit = commit
        self._shown = shown
        self._observer = observer
        self._state = observer.state
        self._config = observer.config
        self._last_valid_steps = last_valid_steps
        self._started_at = time.time() if started_at is None else started_at
        self._curves = CurveBuilder(self._state)
        self._event_files: dict[str, EventFile] = {}  # by the name of the TensorBoard run
        self._drawn_until: dict[str, dict[str, float]] = {}  # by TensorBoard run and tag: times of an earlier driver
        self._opened_at = self._pair_image_added_at = self._heartbeat_at = time.monotonic()
        self._has_class_count_image = self._is_drawing = False
        self._files = ExitStack()
        self._events: AppendOnlyFile
        self._is_closed = False
        self._screen_notifier = Notifier(self._state.apply_record)  # for what cannot be written
        self._saved_position = 0  # in events.jsonl, when the state was last saved
        self._saved_warnings: list[str] = []  # the kinds of those that were active then
        self._warnings_checked_at = self._opened_at
        self._uploads: list[Upload] = []
        self._summary: Summary = {}

    def __enter__(self) -> RunLog:
        with _reraise_as_swarm_error(self.run_dir):
            self.run_dir.mkdir(parents=True, exist_ok=True)
            (self.run_dir / "summary.json").unlink(missing_ok=True)  # a resumed run no longer counts as ended
            (self.run_dir / CURVES_FILE).unlink(missing_ok=True)
        self.save_file("config.yaml", dump(with_absolute_paths(self._config)).encode())
        with _reraise_as_swarm_error(self.run_dir / "events.jsonl"):
            self._events = AppendOnlyFile(self.run_dir / "events.jsonl")
        self._files.callback(self._events.close)
        self._prepare_tensorboard()
        self._add_panels(custom_scalars_layout(self._config), config_text_panel(self._config))

        self._uploads = prepare_uploads(self._config, self.run_dir, identity=f"{self.run_id} {self._started_at}")
        for upload in self._uploads:
            upload.start()
        return self

    def __exit__(self, *_: object) -> None:
        with self._files:
            self._files.callback(self._finish_uploads, error=sys.exc_info()[1])
            self._add_pair_count_image()
            self._write_curve_table(is_interrupted=isinstance(sys.exc_info()[1], (KeyboardInterrupt, SystemExit)))
        self._is_closed = True

    def _prepare_tensorboard(self) -> None:
        """Shows the curves of a trial that trains on outside its sweep, and replaces the row of an earlier config."""
        with self._tolerate_full_disk():
            if self._shown != "nothing":
                for path in curve_files(self.run_dir):
                    if path.name != shown_name(path):
                        path.replace(path.with_name(shown_name(path)))
            if self._shown == "curves and row":
                row = row_start(basename(location(self.run_dir.absolute())), config_values(self._config))
                (self.run_dir / _ROW_FILE).unlink(missing_ok=True)
                append_event(self.run_dir / _ROW_FILE, row, step=0, wall_time=time.time())

    def _write_curve_table(self, *, is_interrupted: bool) -> None:
        """Writes `curves.csv`, unless a stop, which has a deadline, would have to wait for the curves of many hours."""
        with self._tolerate_full_disk():
            num_bytes = sum(path.stat().st_size for path in curve_files(self.run_dir))
            if not is_interrupted or num_bytes <= _MAX_STOP_CURVE_BYTES:
                write_csv(self.run_dir / CURVES_FILE, CurvePoint._fields, read_curves(self.run_dir))

    def continue_log(self) -> None:
        """Brings the observer to the end of an earlier driver's log, and continues its curves.

        That driver's files may end at different records, above all at a URI. So the end of the log is drawn again, and
        the points that the curves have are left out, now and later.
        """
        folders = [self.run_dir / "swarm", *self.run_dir.glob("peer-*")]
        self._drawn_until = {folder.name: latest_point_times(folder) for folder in folders}
        for record in read_records(self.run_dir, position=load_state(self.run_dir, self._state)):
            for each in self._observer.observe(record):
                with self._tolerate_full_disk():
                    for points in self._curves.points_for_record(each):
                        self._add_scalars(points, wall_time=each.wall_time)
        self._state.events.clear()  # the earlier driver has shown them

    def write(self, record: Record) -> None:
        """Passes a record to the observer, and writes the result to `events.jsonl` and TensorBoard."""
        if isinstance(record, PeerStarted) and record.peer_index in self._state.initial_peers:
            record = dataclasses.replace(record, commit=self._commit)
        self._append_records(self._observer.observe(_without_secrets(record)))
        now = time.monotonic()
        if now - self._pair_image_added_at > max(_IMAGE_INTERVAL_S, _IMAGE_INTERVAL_SHARE * (now - self._opened_at)):
            self._add_pair_count_image()
        if isinstance(record, (PeerStarted, PeerLost)) and not self._has_class_count_image:
            self._add_class_count_image()
        if record.peer_index in self._state.initial_peers:
            for tag, png in draw_pictures(record).items():
                self._add_panels(image_value(tag, png))

        self._log_tracker_notices()
        self._save_state_if_due(now)

    def _log_tracker_notices(self) -> None:
        for upload in self._uploads:
            for text in upload.take_notices():
                self._append_records(self._observer.observe(_without_secrets(Notice.create(text, code="tracker"))))

    def _finish_uploads(self, *, error: BaseException | None) -> None:
        status: Status = "stopped"
        if self._summary.get("model"):
            status = "finished"
        elif isinstance(error, Exception):
            status = "failed"

        wait_s = self._config.tracking.wait_s
        if isinstance(error, (KeyboardInterrupt, SystemExit)):  # a stop has a deadline
            wait_s = min(wait_s, _INTERRUPTED_WAIT_S)
        elif status != "finished":
            wait_s = min(wait_s, _UNFINISHED_WAIT_S)
        try:
            finish_uploads(self._uploads, status, self._summary, within_s=wait_s)
        finally:  # also if Ctrl-C ends the wait
            self._log_tracker_notices()
            self._uploads = []

    def _save_state_if_due(self, now: float) -> None:
        """Saves the state when the log has grown, and from then on also when warnings change: readers take those."""
        position = self._events.num_bytes
        is_due = position - self._saved_position > _STATE_EVERY_BYTES
        if not is_due and (not self._saved_position or now - self._warnings_checked_at < HEARTBEAT_S):
            return
        self._warnings_checked_at = now
        warnings = [warning.kind for warning in self._state.active_warnings()]
        if is_due or warnings != self._saved_warnings:
            self._saved_position = position
            self._saved_warnings = warnings
            with self._tolerate_full_disk():
                save_state(self.run_dir, self._state, position=position)

    def heartbeat(self) -> None:
        """Touches `events.jsonl`, so that `ray-gossip status` can tell an idle driver from a dead one."""
        if time.monotonic() - self._heartbeat_at > HEARTBEAT_S:
            self._heartbeat_at = time.monotonic()
            with self._tolerate_full_disk():
                os.utime(self.run_dir / "events.jsonl")

    def rewind_curves(self, last_valid_steps: Mapping[str, int]) -> None:
        """Discards the points after these steps from TensorBoard, because all peers restart from a checkpoint."""
        for file in self._event_files.values():
            file.close()
        self._event_files.clear()
        self._last_valid_steps = last_valid_steps
        self._curves = CurveBuilder(self._state)

    def _append_records(self, records: Iterable[Record]) -> None:
        for each in records:
            points = list(self._curves.points_for_record(each))
            with self._tolerate_full_disk():
                self._events.write(f"{dump_json(to_json(each))}\n".encode(errors=_ESCAPED))
                for of_run in points:
                    self._add_scalars(of_run, wall_time=each.wall_time)

    def describe_model(self, finished: FinishedModel) -> None:
        """Writes `model.json`, and logs the records that come with the saved model."""
        for record in finished.records:
            self.write(record)
        if finished.description is not None:
            self.save_file("model.json", finished.description)

    def write_summary(self, *, model: Path | None = None) -> Summary:
        """Logs the warnings about the end of the run, writes `summary.json`, and returns its content.

        Args:
            model: where the averaged model was saved, if it was.

        Raises:
            SwarmError: the file cannot be written.
        """
        self._append_records(self._observer.check_run_end())
        summary = summarize(
            self._state,
            run_id=self.run_id,
            engine=self._config.engine,
            started_at=self._started_at,
            ended_at=time.time(),
            run_dir=self.run_dir,
            model=model,
            recovery=self._observer.recovery_report(),
            samples_per_step=self._config.samples_per_swarm_step // self._config.swarm.num_peers,
            emulated=self._config.emulate.describe(),
        )
        text = dump_json(summary, indent=2)
        self.save_file("summary.json", f"{text}\n".encode(errors=_ESCAPED))
        self._summary = json.loads(text)
        if not self._is_closed:
            results = result_scalars(self._summary) if self._shown == "curves and row" else {}
            self._add_panels(summary_text_panel(self._summary), *scalar_values(results))
        return self._summary

    def save_file(self, name: str, content: bytes | Iterable[bytes]) -> Path:
        """Writes a file into the run's folder atomically, and returns its path.

        Raises:
            SwarmError: the file cannot be written.
        """
        with self.open_atomic(name) as file:
            file.writelines([content] if isinstance(content, bytes) else content)
        return self.run_dir / name

    @contextmanager
    def open_atomic(self, name: str) -> Iterator[IO[bytes]]:
        """Opens a file in the run's folder, which appears only if the block succeeds. Raises like `save_file`."""
        with _reraise_as_swarm_error(self.run_dir / name), open_atomic(str(self.run_dir), name) as file:
            yield file

    @contextmanager
    def _tolerate_full_disk(self) -> Iterator[None]:
        """Turns write errors into a single notice, because lost curves and events should not end the run."""
        try:
            yield
        except OSError as error:
            text = f"cannot write to {self.run_dir}: {error.strerror}; the run goes on, and what does not fit is lost"
            self._screen_notifier.say_once("write_failed", text)

    def _add_panels(self, *values: Any) -> None:
        """Adds texts, images, results or a layout to the swarm's TensorBoard run, at the step of the last round."""
        step = self._state.last_round.local_step if self._state.last_round else 0
        with self._tolerate_full_disk():
            self._add_values("swarm", *values, step=step, wall_time=time.time())

    def _add_scalars(self, points: ScalarPoints, *, wall_time: float) -> None:
        drawn_until = self._drawn_until.get(points.run, {})
        tags = [tag for tag in points.values if wall_time > drawn_until.get(tag, -math.inf)]
        if values := scalar_values({tag: points.values[tag] for tag in tags}):
            self._add_values(points.run, *values, step=points.step, wall_time=wall_time)

    def _add_pair_count_image(self) -> None:
        """Adds an image of who has averaged with whom so far."""
        self._pair_image_added_at = time.monotonic()
        if self._state.pair_counts and not self._is_drawing:
            self._is_drawing = True  # stays set after an interrupt, which may leave matplotlib half imported
            png = plot_pair_counts(
                self._state.pair_counts, sorted({peer for pair in self._state.pair_counts for peer in pair})
            )
            self._is_drawing = False
            self._add_panels(image_value("swarm/who_met_whom", png))

    def _add_class_count_image(self) -> None:
        """Adds an image of the classes in each shard, once every peer has started or is lost."""
        peers = self._state.peers.values()
        if all(peer.started or peer.lost for peer in peers):
            self._has_class_count_image = True
            counts = {peer.peer_index: peer.started.class_counts for peer in peers if peer.started}
            counts = {peer_index: classes for peer_index, classes in counts.items() if classes}
            if counts:
                image = image_value("swarm/classes_of_peers", plot_class_counts(counts))
                with self._tolerate_full_disk():
                    self._add_values("swarm", image, step=0, wall_time=time.time())

    def _add_values(self, run: str, *values: Any, step: int, wall_time: float) -> None:
        if run not in self._event_files:
            self._event_files[run] = EventFile(
                self.run_dir / run, last_valid_step=self._last_valid_steps.get(run), is_hidden=self._shown == "nothing"
            )
            self._files.callback(self._event_files[run].close)
        self._event_files[run].add(*values, step=step, wall_time=wall_time)


def _without_secrets(record: Record) -> Record:
    """Masks the secrets in a record's sentences, which may quote a URI or an exception of user code."""
    texts = {
        name: mask_secrets_for_printing(text)
        for name in ("text", "cause", "final_cause")
        if (text := getattr(record, name, ""))
    }
    changes: dict[str, Any] = {name: text for name, text in texts.items() if text != getattr(record, name)}
    return dataclasses.replace(record, **changes) if changes else record


_ESCAPED = "backslashreplace"  # writes undecodable bytes of a path as JSON escapes, such as \\udc80


@contextmanager
def _reraise_as_swarm_error(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise SwarmError(f"cannot write {path}: {error.strerror}") from error


def dump_json(value: Any, *, indent: int | None = None, ensure_ascii: bool = False) -> str:
    """Returns strictly valid JSON, in which nan and infinity become null. Any terminal can encode ASCII."""
    try:
        return json.dumps(value, indent=indent, allow_nan=False, ensure_ascii=ensure_ascii)
    except ValueError:
        return json.dumps(_replace_non_finite(value), indent=indent, allow_nan=False, ensure_ascii=ensure_ascii)


def _replace_non_finite(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _replace_non_finite(each) for key, each in value.items()}
    if isinstance(value, (list, tuple)):
        return [_replace_non_finite(each) for each in value]
    return None if isinstance(value, float) and not math.isfinite(value) else value
