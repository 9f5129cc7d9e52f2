"""Sends a run to Weights & Biases."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from ray_gossip.config.tracking import TrackingConfig
from ray_gossip.system.outages import MAX_BACKOFF_S
from ray_gossip.telemetry.outputs.event_file import ScalarEvent
from ray_gossip.telemetry.outputs.trackers.tracker import DEFAULT_PROJECT, Entry, Status, Tracker

_STEP = "swarm/step"  # the x-axis; W&B's own step may never go back, but one peer's steps lag behind another's
_EXIT_CODES = {"finished": 0, "stopped": 255, "failed": 1}  # 255 is what W&B itself reports after Ctrl-C


class WandbTracker(Tracker):
    """W&B's library buffers the points, and repeats its requests by itself."""

    @classmethod
    def is_passing(cls, error: Exception) -> bool:
        from wandb.errors import CommError

        return isinstance(error, (CommError, OSError)) and not re.search(r"\b40[0134]\b", str(error))

    def __init__(self, entry: Entry, settings: TrackingConfig) -> None:
        os.environ.pop("WANDB_SERVICE", None)  # that of the user's script, which ends it when it likes
        import wandb

        self._run = wandb.init(
            id=entry.key,
            resume="allow",
            name=entry.name,
            project=settings.project or os.environ.get("WANDB_PROJECT") or DEFAULT_PROJECT,
            group=settings.group,
            config=dict(entry.config),
            dir=os.environ.get("WANDB_DIR") or entry.run_dir,
            settings=wandb.Settings(
                x_file_stream_retry_wait_max_seconds=MAX_BACKOFF_S,
                symlink=False,
                # These would describe the sender process, not the peers.
                console="off",
                disable_git=True,
                x_disable_meta=True,
                x_disable_stats=True,
            ),
        )
        self._run.define_metric("*", step_metric=_STEP)

        self.entry_id = self._run.path
        self.location = self._run.url or f"offline, in wandb/{Path(self._run.dir).parent.name}"
        if not (self._run.offline or self._run.disabled):
            self._run.log({}, commit=False)  # W&B 0.32 reports step 0 until something is logged
            self.num_events = self._run.step  # a resumed run continues after the server's last row

    def add_points(self, events: Sequence[ScalarEvent]) -> None:
        for event in events:
            self._run.log({**event.values, _STEP: event.step, "_timestamp": event.wall_time})
            if self.num_events is not None:
                self.num_events += 1

    def finish(self, status: Status, summary: Mapping[str, Any]) -> None:
        self._run.summary.update({f"summary/{key}": value for key, value in summary.items()})
        self._run.finish(exit_code=_EXIT_CODES[status])
