"""Sends a run to Weights & Biases."""

from __future__ import annotations

import atexit
import contextlib
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import psutil

from ray_gossip.config.tracking import TrackingConfig
from ray_gossip.system.environment import set_default_env_vars
from ray_gossip.telemetry.outputs.event_file import ScalarEvent
from ray_gossip.telemetry.outputs.trackers.tracker import DEFAULT_PROJECT, Entry, Status, Tracker

_STEP = "swarm/step"  # the x-axis; W&B's own step may never go back, but one peer's steps lag behind another's
_EXIT_CODES = {"finished": 0, "stopped": 255, "failed": 1}  # 255 is what W&B itself reports after Ctrl-C
_MAX_BACKOFF_S = 10.0


class WandbTracker(Tracker):
    """W&B's library queues the points, and repeats its requests by itself."""

    def __init__(self, entry: Entry, settings: TrackingConfig) -> None:
        import wandb

        set_default_env_vars({"WANDB_SILENT": "true"})  # it would write into the live table, and ask for a login there
        os.environ.pop("WANDB_SERVICE", None)  # a trial inherits that of the user's script, maybe on another node
        library = wandb.setup()
        atexit.register(self._kill_service)  # after W&B's own hook, so that it runs before it

        try:
            self._run = _start_run(entry, settings)
        except wandb.Error:
            library.assert_service().inform_finish(entry.key)  # or else each later attempt finds the ID "in use"
            raise
        self._run.define_metric("*", step_metric=_STEP)

        self.entry_id = self._run.path
        self.location = self._run.url or f"offline, in wandb/{Path(self._run.dir).parent.name}"
        self.is_stored_only_at_end = self._run.offline  # a killed driver loses the end of W&B's file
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

    def close(self) -> None:
        self._run.finish(exit_code=_EXIT_CODES["stopped"])  # only the first call counts
        atexit.unregister(self._kill_service)

    def _kill_service(self) -> None:
        """Ends the library's process, for which W&B's hook would wait at exit for as long as the server is down."""
        import wandb

        if wandb.run is not None:  # the user's script still needs it
            return
        for child in psutil.Process().children():
            with contextlib.suppress(psutil.NoSuchProcess):
                if child.name() == "wandb-core":
                    child.kill()
        with contextlib.suppress(OSError, SystemExit):  # its ways to report the kill
            wandb.teardown()


def _start_run(entry: Entry, settings: TrackingConfig) -> Any:
    import wandb

    return wandb.init(
        id=entry.key,
        resume="allow",
        reinit="create_new",  # leaves `wandb.run` to the user's script
        name=entry.name,
        project=settings.project or os.environ.get("WANDB_PROJECT") or DEFAULT_PROJECT,
        group=settings.group,
        config=dict(entry.config),
        dir=os.environ.get("WANDB_DIR") or entry.run_dir,
        settings=wandb.Settings(
            x_file_stream_retry_wait_max_seconds=_MAX_BACKOFF_S,
            symlink=False,
            silent=True,
            stop_fn=lambda: None,  # W&B's stop button would interrupt the main thread, also that of a trial
            # These would describe the driver, not the peers, and its command line may have secrets.
            save_code=False,
            console="off",
            disable_git=True,
            x_disable_meta=True,
            x_disable_stats=True,
        ),
    )
