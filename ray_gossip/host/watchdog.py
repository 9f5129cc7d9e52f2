"""Notices a training loop that hangs while its process still answers: a deadlocked DataLoader, a stuck GPU or rank."""

from __future__ import annotations

import faulthandler
import os
import threading
import time
from collections.abc import Callable
from dataclasses import replace

from ray_gossip.config.schema import Config
from ray_gossip.events.awake_timer import AwakeTimer
from ray_gossip.events.pauses import PAUSE_MARGIN
from ray_gossip.events.records import Paused, Progress
from ray_gossip.loop.session import Session
from ray_gossip.system.linux import create_memfd

_DEFAULT_HANG_S = 1800.0  # compiling a large model, or a first batch from a cold file server, takes minutes
_STANDSTILL_S = 90.0  # without a report of a local step, after which the peer's speed counts as 0
_FINAL_ROUND_DEADLINES = 3  # the final round may be repeated
_PAUSE_GROWTH = 1.2  # between two reports of one pause, so that one of a day takes fewer than 50 records
_FRESH_S = 2.0  # what the peer knows this early in a pause counts as seen by its loop


def hang_limit_s(config: Config) -> float:
    return config.swarm.hang_s or _DEFAULT_HANG_S


class Watchdog:
    """Measures for how long the loop of a session has shown no sign of life. Call `tick` regularly.

    A local step and each record of the loop are signs of life. Waiting for other peers does not count as a pause.
    """

    def __init__(self, session: Session, *, clock: Callable[[], float] = time.monotonic) -> None:
        self._session = session
        self._timer = AwakeTimer(clock)
        self._signs_of_life = (0, 0)
        self._pause_s = 0.0
        self._progress: Progress | None = None  # the latest one
        self._progress_age_s = 0.0
        self._longest_progress_age_s = 0.0
        self._has_fired = False  # in this pause
        self._idle_s = 0.0  # like `_pause_s`, but also while the peer joins and in `no_hang_timeout`
        self._reported_idle_s = 0.0
        self._began_idle_joining = True
        self._has_seen_end_of_work = False

    @property
    def may_end_peer(self) -> bool:
        """Whether a hang ends the peer. Only its author knows for how long a user's loop evaluates."""
        config = self._session.config
        return config.train.loop is None or config.swarm.hang_s is not None

    def tick(self) -> bool:
        """Returns True once for each pause that exceeds the limit."""
        session, tick_s = self._session, self._timer.lap_s()
        self._report_zero_speed_if_overdue(tick_s)
        signs_of_life = (session.peer.local_step if session.peer is not None else 0, session.num_signs_of_life)
        self._report_pause(tick_s, is_alive=signs_of_life != self._signs_of_life or session.last_step is not None)
        if signs_of_life != self._signs_of_life or self._is_pause_expected():
            self._signs_of_life = signs_of_life
            self._pause_s = 0.0
            self._has_fired = False
            return False
        self._pause_s += tick_s
        is_in_final_round = session.may_finish.is_set() and session.peer is not None and session.peer.final is None
        if is_in_final_round and session.network is not None and session.network.signals.is_in_allreduce:
            self._pause_s = 0.0  # that ends by itself if it stands still
        grace_s = _FINAL_ROUND_DEADLINES * session.config.swarm.final_s if is_in_final_round else 0.0
        if self._has_fired or self._pause_s <= hang_limit_s(session.config) + grace_s:
            return False
        self._has_fired = True
        return True

    def _report_pause(self, tick_s: float, *, is_alive: bool) -> None:
        """Reports long pauses of a loop that is not done. Only the driver can compare them with those of others."""
        session = self._session
        self._idle_s += tick_s
        is_joining = session.peer is None or not session.peer.has_begun
        has_ended = is_alive or (self._began_idle_joining and not is_joining)
        if not has_ended and self._idle_s <= _FRESH_S + tick_s:  # later, others may finish the work of a hung loop
            self._has_seen_end_of_work = session.is_work_done
        due_s = max(session.config.swarm.final_s / PAUSE_MARGIN, _PAUSE_GROWTH * self._reported_idle_s)
        if session.is_supervised and (self._reported_idle_s > 0 if has_ended else self._idle_s >= due_s):
            self._reported_idle_s = self._idle_s
            session.records.put(  # `queue_records` would count as a sign of life
                Paused(
                    peer_index=session.peer_index,
                    wall_time=time.time(),
                    pause_s=self._idle_s,
                    has_ended=has_ended,
                    is_joining=self._began_idle_joining,
                    is_excused=self._has_seen_end_of_work or session.num_untimed_blocks > 0,
                )
            )
            session.flush_requested.set()
        if has_ended:
            self._idle_s = self._reported_idle_s = 0.0
            self._began_idle_joining = is_joining

    def _is_pause_expected(self) -> bool:
        session = self._session
        is_joining = session.peer is not None and not session.peer.has_begun
        waits_for_others = session.last_step is not None and not session.may_finish.is_set()
        return is_joining or waits_for_others or session.num_untimed_blocks > 0

    def _report_zero_speed_if_overdue(self, tick_s: float) -> None:
        """Repeats the latest progress with a speed of 0, once, if the next one is overdue."""
        session = self._session
        latest = session.latest_progress
        if latest is not self._progress:
            self._longest_progress_age_s = max(self._longest_progress_age_s, self._progress_age_s)
            self._progress = latest
            self._progress_age_s = 0.0
        elif latest is not None and session.last_step is None:
            overdue_s = max(_STANDSTILL_S + 2 * session.report_every_s, 2 * self._longest_progress_age_s)
            was_overdue = self._progress_age_s > overdue_s
            self._progress_age_s += tick_s
            if self._progress_age_s > overdue_s and not was_overdue:
                session.records.put(replace(latest, wall_time=time.time(), loss=None, samples_per_s=0.0))


def format_thread_stacks() -> str:
    """Returns the stacks of this process's threads."""
    with os.fdopen(create_memfd("ray_gossip stacks"), "w+", errors="replace") as file:
        faulthandler.dump_traceback(file)
        file.seek(0)
        stacks = file.read()
    for thread in threading.enumerate():
        stacks = stacks.replace(f"0x{thread.ident or 0:016x}", f'"{thread.name}"')
    return stacks
