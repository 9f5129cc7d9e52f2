"""Delivers a sweep's files to its URI, and the points of its stopped trials to their trackers."""

from __future__ import annotations

import contextlib
import json
import shutil
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from ray.tune import Callback
from ray.tune.experiment import Trial

from ray_gossip.config.schema import Config
from ray_gossip.errors import SwarmError, first_line
from ray_gossip.system import storage
from ray_gossip.system.mirror import Mirror, describe_rescue
from ray_gossip.telemetry.outputs.trackers.uploads import has_unsent_points, upload_ended_run
from ray_gossip.telemetry.replay import read_run_config
from ray_gossip.tuning.progress import LOG
from ray_gossip.tuning.sweep import SWEEP_FILE


class TuneFiles(Callback):
    """Uploads Tune's own files once more at the end, because Tune only logs an error of its last upload."""

    def __init__(self, uri: str) -> None:
        self._uri = uri
        self._sweep_file = storage.read(uri, SWEEP_FILE)

    def on_experiment_end(self, trials: list[Trial], **info: Any) -> None:
        if not trials:
            return
        staged = Path(trials[0].local_experiment_path)
        try:
            storage.upload(staged, self._uri)
        except OSError as error:
            kept = Path(tempfile.mkdtemp(prefix="ray-gossip-"))  # the staged files end with Ray
            shutil.copytree(staged, kept, dirs_exist_ok=True)
            (kept / SWEEP_FILE).write_bytes(self._sweep_file)
            problem = f"cannot write to {self._uri}: {first_line(error)}"
            raise SwarmError(f"{problem}; a resume writes the report; {describe_rescue(kept, self._uri)}") from error


@contextlib.contextmanager
def local_output_folder(place: str) -> Iterator[Path]:
    """Yields the folder for the report. For a URI, it is a temporary folder that is uploaded on exit."""
    if not storage.is_uri(place):
        yield Path(place)
        return

    with tempfile.TemporaryDirectory(prefix="ray-gossip-") as folder:
        try:
            yield Path(folder)
            storage.upload(Path(folder), place)
        except OSError as error:
            if not storage.is_passing_error(error):
                raise
            raise SwarmError(f"cannot reach {place}: {first_line(error)}; repeat the command with --resume") from error


def update_trackers(base: Config, stopped_trials: Iterable[str], place: str) -> None:
    """Sends what the trackers lack of the trials that were stopped early, which no resume starts again."""
    for name in stopped_trials:
        trial_place = storage.join_path(place, name)
        if has_unsent_points(trial_place, base.tracking.to) and not _send_points(base, trial_place):
            LOG.info("the trackers lack points of stopped trials: repeat the command with --resume to send them")
            return


def _send_points(base: Config, trial_place: str) -> bool:
    """Returns whether the trackers have all points of the trial."""
    with contextlib.ExitStack() as stack:
        run_dir = Path(trial_place)
        if storage.is_uri(trial_place):
            mirror = stack.enter_context(Mirror(trial_place))
            stack.enter_context(mirror.writing(is_successor=True))
            run_dir = mirror.folder

        stored = read_run_config(run_dir)
        tracking = base.tracking.model_copy(update={"group": stored.tracking.group})  # the stored one has no passwords
        config = stored.model_copy(update={"tracking": tracking})
        summary_file = run_dir / "summary.json"
        summary = json.loads(summary_file.read_bytes()) if summary_file.exists() else {}
        return upload_ended_run(config, run_dir, summary, status="stopped", show=LOG.info)
