"""Says so if rounds stay far below the rate of `emulate.mbit_per_s`."""

from __future__ import annotations

from ray_gossip.config.emulate import EmulateConfig
from ray_gossip.events.notifier import Notifier
from ray_gossip.events.records import RoundReport

_MIN_BYTES = 2**20  # a smaller round measures mostly its fixed costs
_NUM_ROUNDS = 6
_MIN_SHARE = 0.7


class LinkCheck:
    """Judges the link by the fastest of the first large rounds."""

    def __init__(self, emulate: EmulateConfig, notifier: Notifier) -> None:
        self._mbit_per_s = min(emulate.values("mbit_per_s"), default=0.0)
        self._round_trip_s = 2 * max(emulate.values("latency_ms"), default=0.0) / 1000
        self._notifier = notifier
        self._rates: list[float] = []

    def record_round(self, report: RoundReport) -> None:
        if len(self._rates) == _NUM_ROUNDS or report.outcome != "averaged" or report.bytes_sent < _MIN_BYTES:
            return

        self._rates.append(8e-6 * report.bytes_sent / max(1e-6, report.allreduce_s - self._round_trip_s))
        if len(self._rates) == _NUM_ROUNDS and max(self._rates) < _MIN_SHARE * self._mbit_per_s:
            self._notifier.say(
                "emulated_rate",
                f"rounds reach only {max(self._rates):,.0f} of the {self._mbit_per_s:,.0f} Mbit/s of "
                "emulate.mbit_per_s, because the cores or the real link are too slow: divide the rate by a factor, "
                "and set emulate.slowdown to that factor",
            )
