"""Writes a peer's rounds to the log: each one at the level `debug`, and otherwise only when their outcome changes."""

from __future__ import annotations

import logging
import math

from ray_gossip.events.records import RoundReport

logger = logging.getLogger(__name__)

_MIN_INTERVAL_S = 1.0  # between two lines above `debug`; a peer may have hundreds of rounds in that time


class RoundLog:
    def __init__(self) -> None:
        self._logged = ("averaged", "")  # the outcome and the cause in the latest line
        self._logged_at = -math.inf

    def record_round(self, report: RoundReport) -> None:
        level = logging.DEBUG
        if (report.outcome, report.cause) != self._logged and report.wall_time - self._logged_at >= _MIN_INTERVAL_S:
            level = logging.WARNING if report.outcome == "failed" else logging.INFO
            self._logged = (report.outcome, report.cause)
            self._logged_at = report.wall_time
        if logger.isEnabledFor(level):
            logger.log(
                level,
                "round %d at local step %d: %s in group %s after %.3f s%s",
                report.round,
                report.local_step,
                report.outcome,
                list(report.group),
                report.matchmaking_s + report.allreduce_s,
                f": {report.cause}" if report.cause else "",
            )
