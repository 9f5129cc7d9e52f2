"""Finds the checkpoints of a stored run, and reads the model of one. Only that reading loads torch."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from ray_gossip.checkpoints.manifest import Manifest, describe_checkpoint_damage
from ray_gossip.checkpoints.parting import list_checkpoints
from ray_gossip.config.loading import dump
from ray_gossip.driver.resume import checkpoint_place
from ray_gossip.errors import MASK, ConfigError, UserError, to_masked_printable_line
from ray_gossip.system.mirror import location
from ray_gossip.system.ray_job import run_command
from ray_gossip.system.storage import is_uri
from ray_gossip.telemetry.replay import read_run_config


@contextlib.contextmanager
def reading_checkpoints(run_dir: Path) -> Iterator[str | None]:
    """Yields where a run's checkpoints are. Raises UserError if config.yaml lacks their password, or a read fails."""
    config = read_run_config(run_dir)
    if is_uri(saved := config.checkpoint.place or "") and MASK in saved:
        raise ConfigError(
            f"checkpoint.place={saved} needs a secret, which runs do not save: remove the credentials from it in "
            f"{run_dir / 'config.yaml'}, and give them as environment variables"
        )
    place = checkpoint_place(config, run_dir)
    try:
        yield place
    except OSError as error:
        raise UserError(f"the checkpoints in {place} cannot be read: {to_masked_printable_line(str(error))}") from None


def read_checkpoint_model(run_dir: Path, step: int | None) -> tuple[dict[str, Any], Manifest]:
    """Returns the averaged model of a checkpoint, as a state_dict with the run's files attached, and its manifest.

    Args:
        step: the step of the checkpoint. If None, uses the latest valid one, and names those that it skips.

    Raises:
        UserError: there is no such checkpoint.
    """
    from ray_gossip.checkpoints.export import attach_files, averaged_state_dict

    skipped: list[str] = []
    with reading_checkpoints(run_dir) as place:
        manifests = list_checkpoints(place, notices=skipped) if place is not None else []
    valid = None
    for manifest in (each for each in manifests if step in (None, each.mark)):
        if not (damage := describe_checkpoint_damage(place or "", manifest)):
            valid = manifest
            break
        skipped.append(f"skipping checkpoint {manifest.mark}: {damage}")
    if place is None or valid is None:
        which = "checkpoint" if step is None else f"checkpoint {step}"
        command = run_command("checkpoints", location(run_dir))
        raise UserError(f"{run_dir} has no valid {which}; {command} lists them")
    for notice in skipped if step is None else ():
        print(f"ray_gossip: {to_masked_printable_line(notice)}", file=sys.stderr)

    files = {"config.yaml": dump(read_run_config(run_dir))}
    if (run_dir / "model.json").exists():  # for a checkpoint that does not describe its data
        files["model.json"] = (run_dir / "model.json").read_text(errors="replace")
    return attach_files(averaged_state_dict(place, valid), files), valid
