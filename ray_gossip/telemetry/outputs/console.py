"""Shows a run's progress: as a live table on a terminal, and as plain lines otherwise."""

from __future__ import annotations

import math
import statistics
import time
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from typing import Protocol, TextIO

from rich.console import Console, Group
from rich.live import Live
from rich.progress import (
    BarColumn,
    Progress,
    TaskProgressColumn,
    TextColumn,
    TimeElapsedColumn,
)
from rich.table import Table
from rich.text import Text

from ray_gossip.errors import RayGossipError, to_masked_printable_line
from ray_gossip.events.causes import has_expected_cause
from ray_gossip.events.notice_codes import is_silenced, warning_code
from ray_gossip.events.records import PeerLost, PeerStarted
from ray_gossip.telemetry.outputs.status_text import (
    LINE_WIDTH,
    MetricColumn,
    averaging_lines,
    describe_non_training_phase,
    format_events,
    format_metric,
    format_number,
    format_rate,
    format_status_line,
    format_time_left,
    mean_ignoring_none,
    metric_columns_to_show,
    shorten,
)
from ray_gossip.telemetry.state.swarm_state import News, PeerState, SwarmState

_REFRESH_PER_S = 4
_MAX_ROWS = 16
_MAX_GROUPMATES = 3  # listed in a row; the rest are counted
_NAME_WIDTH = 12  # of a metric in the header of the table
_STATUS_LINE_S = 5.0  # between two status lines without a terminal
_HOLD_BACK_S = 30.0  # peers that fail to start for the same reason do so within this time


class ProgressView(Protocol):
    """Shows a run while it lasts. Use as a context manager."""

    def __enter__(self) -> ProgressView: ...

    def __exit__(self, kind: object, error: object, traceback: object, /) -> None: ...

    def update(self, state: SwarmState) -> None:
        """Shows the state, now or soon. It is cheap: call it after every record, and also when none arrives."""

    def print_output(self, lines: Sequence[str]) -> None:
        """Prints lines that peers have printed."""


def open_console(stream: TextIO) -> Console:
    """Returns a console that prints text as it is, also if it looks like `[markup]` or an `:emoji:`."""
    return Console(file=stream, markup=False, emoji=False, highlight=False)


def open_progress_view(stream: TextIO, *, elapsed_s: float = 0.0) -> ProgressView:
    """Returns a live view for a terminal that can move its cursor, and a plain view otherwise.

    Args:
        elapsed_s: since the run's start. The view counts on from there, so that its times match the summary's.
    """
    if stream.isatty():
        console = open_console(stream)
        if not console.is_dumb_terminal:
            return LiveView(console, elapsed_s=elapsed_s)
    return PlainView(stream, elapsed_s=elapsed_s)


class _EventFeed:
    """Hands out each event of a run once, with its line.

    Holds back peers that are lost before the first local step. Usually all peers have the same error then, and the run
    raises it.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._num_seen = Counter[SwarmState]()  # a command may stop one run's peers, and then start the next run
        self._previous: News | None = None
        self._held_back_events: list[News] = []
        self._held_until = 0.0

    def take_new_events(self, state: SwarmState) -> list[tuple[News, str]]:
        due: list[News] = []
        has_trained = state.first_step_time is not None
        if has_trained or self._clock() >= self._held_until:
            due = self._held_back_events
            self._held_back_events = []
        num_new = min(state.num_events - self._num_seen[state], len(state.events))
        for news in (state.events[position] for position in range(-num_new, 0)):
            if isinstance(news, PeerLost) and not news.is_replaced and not has_trained:
                if not self._held_back_events:
                    self._held_until = self._clock() + _HOLD_BACK_S
                self._held_back_events.append(news)
            else:
                due.append(news)
        self._num_seen[state] = state.num_events
        return self._pair_events_with_lines(due)

    def take_held_back_events(self, error: object) -> list[tuple[News, str]]:
        """Returns the events that were held back, unless the run ends with an error that names their cause."""
        return [] if isinstance(error, RayGossipError) else self._pair_events_with_lines(self._held_back_events)

    def _pair_events_with_lines(self, events: list[News]) -> list[tuple[News, str]]:
        lines = format_events(events, previous=self._previous)
        self._previous = events[-1] if events else self._previous
        return list(zip(events, lines, strict=True))


class PlainView:
    """Prints a status line every few seconds, and a line for each event."""

    def __init__(self, stream: TextIO, *, clock: Callable[[], float] = time.monotonic, elapsed_s: float = 0.0) -> None:
        self._stream = stream
        self._clock = clock
        self._last_status = clock()
        self._started = self._last_status - elapsed_s
        self._events = _EventFeed(clock)
        self._state: SwarmState | None = None

    def __enter__(self) -> ProgressView:
        return self

    def __exit__(self, _: object, error: object, __: object) -> None:
        for _, line in self._events.take_held_back_events(error):
            self._print(self._timestamp() + line)
        if self._state is not None and self._state.first_step_time is not None:
            self._print_status(self._state)

    def update(self, state: SwarmState) -> None:
        self._state = state
        for _, line in self._events.take_new_events(state):
            self._print(self._timestamp() + line)
        if self._clock() - self._last_status >= _STATUS_LINE_S and not state.queue_notice:  # that may take hours
            self._last_status = self._clock()
            self._print_status(state)

    def print_output(self, lines: Sequence[str]) -> None:
        for line in lines:
            self._print(self._timestamp() + line)

    def _print_status(self, state: SwarmState) -> None:
        timestamp = self._timestamp()
        self._print(timestamp + format_status_line(state, width=LINE_WIDTH - len(timestamp)))

    def _timestamp(self) -> str:
        return f"{self._clock() - self._started:6.1f} s  "

    def _print(self, line: str) -> None:
        self._stream.write(f"{line}\n")
        self._stream.flush()


class LiveView:
    """Repaints a table of the peers and a progress bar in place. Lost peers and notices are printed above it."""

    def __init__(
        self, console: Console, *, clock: Callable[[], float] = time.monotonic, elapsed_s: float = 0.0
    ) -> None:
        self._clock = clock
        self._console = console
        self._bar = Progress(
            TextColumn("{task.description}"),
            BarColumn(bar_width=None),
            TaskProgressColumn(),
            TimeElapsedColumn(),
            TextColumn("{task.fields[left]}"),
            console=console,
            expand=True,
        )
        self._task = self._bar.add_task("starting", total=None, left="")
        self._bar.tasks[0].start_time = self._bar.get_time() - elapsed_s
        self._live = Live(self._bar, console=console, refresh_per_second=_REFRESH_PER_S)
        self._drawn_at = float("-inf")
        self._events = _EventFeed(clock)
        self._state: SwarmState | None = None

    def __enter__(self) -> ProgressView:
        self._live.start(refresh=True)
        return self

    def __exit__(self, _: object, error: object, __: object) -> None:
        try:
            self._print(self._events.take_held_back_events(error))
            if self._state is None or (error is not None and self._state.first_step_time is None):
                self._live.transient = True  # the run never started, so remove the table and the bar
            else:
                self._draw(self._state)
        finally:
            self._live.stop()  # restores the cursor

    def update(self, state: SwarmState) -> None:
        self._state = state
        self._print(self._events.take_new_events(state))
        if self._clock() - self._drawn_at >= 1 / _REFRESH_PER_S:
            self._drawn_at = self._clock()
            self._draw(state)

    def print_output(self, lines: Sequence[str]) -> None:
        if lines:  # in one call, because each repaints the table
            self._console.print(Text("\n".join(lines)), soft_wrap=True)

    def _print(self, events: Sequence[tuple[News, str]]) -> None:
        for news, line in events:
            if not isinstance(news, PeerStarted):  # the table shows which peers are up
                style = "red" if isinstance(news, PeerLost) else "yellow"
                self._console.print(Text(line, style=style), soft_wrap=True)  # unwrapped, a command can be copied

    def _draw(self, state: SwarmState) -> None:
        # rich repaints from its own thread, so it gets finished tables and never the mutable state
        peers = [peer for peer in state.peers.values() if not (peer.lost or peer.left)]
        phase = _swarm_phase_label(peers)
        completed: float = sum(peer.local_step for peer in peers)
        total = None if phase == "starting" or state.final_step is None else len(peers) * state.final_step
        if state.share_done is not None:
            completed, total = state.share_done, 1
        self._bar.update(
            self._task,
            description=describe_non_training_phase(state) or phase,
            completed=completed,
            total=total,
            left="".join(format_time_left(state)),
        )
        lines = Text("\n".join(averaging_lines(state)))
        self._live.update(Group(peer_table(state), lines, *warning_lines(state, silence=state.silence), self._bar))


def warning_lines(state: SwarmState, *, silence: Collection[str] = ()) -> list[Text]:
    """Returns a line for plain means, for each slow peer and for each active warning."""
    lines = [("plain_mean", line, "yellow") for line in state.plain_mean_lines()]
    lines += [("slow_peer", line, "yellow") for line in state.slow_peer_lines()]
    lines += [(warning_code(each.kind), f"warning: {each.text}", "bold red") for each in state.active_warnings()]
    return [
        Text(to_masked_printable_line(line), style=style)
        for code, line, style in lines
        if not is_silenced(code, silence)
    ]


def peer_table(state: SwarmState) -> Table:
    """Returns a table of the peers, which fits 80 columns. Of many peers, it shows those that need attention."""
    peers = [peer for _, peer in sorted(state.peers.items())]
    ranked = peers if len(peers) <= _MAX_ROWS else _sort_by_need_of_attention(peers)
    shown = ranked if len(peers) <= _MAX_ROWS else ranked[: _MAX_ROWS - 1]
    grid = Table(box=None, pad_edge=False, padding=(0, 1, 0, 0), expand=False)
    shown_measures = metric_columns_to_show(state)
    step = "step" if state.final_step is None else f"step/{state.final_step}"
    names = [shorten(measure.name, _NAME_WIDTH) if state.is_user_loop else measure.name for measure in shown_measures]
    metrics = [Text(name if state.is_user_loop else name.replace(" ", "\n")) for name in names]
    headers: list[str | Text] = ["peer", "state", "device", step, *metrics, "samples/s"]
    for name in headers:
        grid.add_column(name, justify="left" if name in ("state", "device") else "right", no_wrap=True)
    grid.add_column("last round", no_wrap=True, min_width=13)
    grid.add_column("with", no_wrap=True)
    styles = {"lost": "red", "left": "dim", "starting": "dim"}
    for peer in shown:
        grid.add_row(*_peer_row_cells(peer, shown_measures), style=styles.get(peer.status))
    if len(shown) < len(peers):
        grid.add_row(*_summary_row_cells(ranked[len(shown) :], shown_measures), style="dim")
        counts = ", ".join(f"{count} {name}" for name, count in Counter(peer.status for peer in peers).most_common())
        grid.caption = f"{len(peers)} peers: {counts}"
        grid.caption_justify = "left"
    return grid


def _sort_by_need_of_attention(peers: Sequence[PeerState]) -> list[PeerState]:
    """Puts first the peers that are lost, have diverged, stand still, fail rounds, are slow or start, in this order."""
    usual_speed = statistics.median([peer.samples_per_s for peer in peers if peer.status == "training"] or [0.0])

    def symptoms(peer: PeerState) -> tuple[bool, ...]:
        last, is_training = peer.last_round_report, peer.status == "training"
        return (
            peer.lost is not None,
            not math.isfinite(peer.loss or 0.0),
            peer.idle_s > 0,
            is_training and last is not None and last.outcome != "averaged" and not has_expected_cause(last.causes),
            is_training and peer.samples_per_s < usual_speed / 2,
            peer.status == "starting",
        )

    return sorted(peers, key=symptoms, reverse=True)


def _swarm_phase_label(peers: Sequence[PeerState]) -> str:
    statuses = {peer.status for peer in peers}
    phases = ("training", "training"), ("final", "final round"), ("finished", "finished")
    return next((phase for status, phase in phases if status in statuses), "starting")


def _peer_row_cells(peer: PeerState, shown: Sequence[MetricColumn]) -> list[str | Text]:
    return [
        str(peer.peer_index),
        peer.status,
        Text(to_masked_printable_line(peer.device.split(" ")[0])),  # without the GPU's name, which is too wide
        str(peer.local_step),
        *(format_metric(measure.get_value(peer)) for measure in shown),
        format_rate(peer.samples_per_s or None),
        _format_last_round(peer),
        _format_groupmates(peer),
    ]


def _summary_row_cells(peers: Sequence[PeerState], shown: Sequence[MetricColumn]) -> list[str]:
    num_lost = sum(peer.lost is not None for peer in peers)
    return [
        f"+{len(peers)}",
        f"{num_lost} lost" if num_lost else "",
        "mean",
        format_number(mean_ignoring_none([peer.local_step for peer in peers]), ".0f"),
        *(format_metric(mean_ignoring_none([measure.get_value(peer) for peer in peers])) for measure in shown),
        format_rate(mean_ignoring_none([peer.samples_per_s or None for peer in peers])),
        "",
        "",
    ]


def _format_last_round(peer: PeerState) -> Text | str:
    if peer.last_round_report is None:
        return ""
    style = {"averaged": "green", "failed": "red"}.get(peer.last_round_report.outcome, "yellow")
    return Text(f"#{peer.last_round_report.round} ").append(peer.last_round_report.outcome, style=style)


def _format_groupmates(peer: PeerState) -> str:
    named = peer.groupmates[:_MAX_GROUPMATES]
    more = peer.groupmates[_MAX_GROUPMATES:]
    return " ".join([*map(str, named), *([f"+{len(more)}"] if more else [])])
