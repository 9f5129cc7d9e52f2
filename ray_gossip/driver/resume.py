"""Finds what `--resume` continues from: the saved config, the earlier records and the latest intact checkpoint."""

from __future__ import annotations

import contextlib
import json
import math
import os
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from ray_gossip.checkpoints.manifest import (
    Manifest,
    ResumeSource,
    assign_files_to_peers,
    latest_committed_step,
    latest_intact_manifest,
)
from ray_gossip.checkpoints.parting import holds_checkpoint_files, list_checkpoints
from ray_gossip.checkpoints.position import SavedPosition
from ray_gossip.checkpoints.shared_root import SharedCheckpointRoot
from ray_gossip.config.loading import (
    dotted_items,
    load,
    load_onto,
    load_unvalidated_tree,
    parse_config_text,
    replace_values,
    to_config,
    with_absolute_paths,
)
from ray_gossip.config.masking import keys_with_masked_secrets, mask_secrets, masked_config
from ray_gossip.config.schema import Config
from ray_gossip.config.section import UNLIMITED
from ray_gossip.config.train import LENGTH_KEYS
from ray_gossip.errors import ConfigError, mask_secrets_for_printing
from ray_gossip.events.records import Notice, Record, RunResumed
from ray_gossip.migrations import FormatError, is_earlier_format
from ray_gossip.system.mirror import location
from ray_gossip.system.ray_job import resume_command
from ray_gossip.system.storage import is_ray_job, is_uri, join_path
from ray_gossip.telemetry.earlier_runs import (
    archive_earlier_attempt,
    has_untrained_run,
    read_summary_of_model,
    remove_untrained_run,
)
from ray_gossip.telemetry.replay import read_run_config
from ray_gossip.telemetry.state.summary import Summary, result_paths
from ray_gossip.text import format_count, shell_command

CHECKPOINTS = "checkpoints"  # subfolder of the run, unless checkpoint.place is set

# Keys, or their beginnings, that a finished run takes, and those that only a local step uses.
_KEYS_OF_FINISHED_RUN = ("tracking.", "silence", "module_path")
_KEYS_OF_STEPS = ("optimizer.", "gossip.alpha", "gossip.steps", "gossip.delay", "gossip.outer")


@dataclass(frozen=True)
class OptionNames:
    """How messages name the caller's options."""

    resume: str
    run_dir: str

    def resume_instructions(self, run_dir: Path) -> str:
        if self == COMMAND_LINE and is_ray_job():
            return f"run {resume_command(location(run_dir))}"
        if self == COMMAND_LINE:
            return f"repeat the training command with {shell_command([self.run_dir, location(run_dir), self.resume])}"
        return f"give GossipTrainer {self.run_dir}={location(run_dir)!r} and {self.resume}"


COMMAND_LINE = OptionNames(resume="--resume", run_dir="--run-dir")
PYTHON = OptionNames(resume="resume=True", run_dir="run_dir")


def shared_checkpoint_place(
    config: Config, run_dir: Path, *, identity: str | None = None
) -> SharedCheckpointRoot | None:
    """Returns the run's view of `checkpoint.place`, or None if it saves nothing there."""
    if not _is_checkpointing_enabled(config) or config.checkpoint.place is None:
        return None
    identity = identity or (uri.partition("?")[0].rstrip("/") if is_uri(uri := location(run_dir)) else None)
    return SharedCheckpointRoot(config.checkpoint.place, run_dir, identity=identity)


def checkpoint_root(config: Config, run_dir: Path) -> str | None:
    """Returns the folder or URI below which a run saves checkpoints, or None if it saves none. Reads nothing."""
    if (shared := shared_checkpoint_place(config, run_dir)) is not None:
        return shared.root
    return join_path(location(run_dir.absolute()), CHECKPOINTS) if _is_checkpointing_enabled(config) else None


def checkpoint_place(config: Config, run_dir: Path) -> str | None:
    """Returns the folder or URI of a run's latest checkpoints, or None if it saves none."""
    shared = shared_checkpoint_place(config, run_dir)
    if shared is None:
        return checkpoint_root(config, run_dir)
    with contextlib.suppress(OSError):  # the caller gets the same error when it reads the folder
        if (latest := shared.find_latest_folder()) is not None:
            return latest[0]
    return shared.folder_for_run("new")


def _is_checkpointing_enabled(config: Config) -> bool:
    return config.checkpoint.is_enabled and config.engine != "hivemind"


def check_no_earlier_checkpoints(place: str, terms: OptionNames = COMMAND_LINE) -> None:
    """Raises ConfigError if `place` holds the checkpoints of an earlier run in the same run folder."""
    if holds_checkpoint_files(place):
        raise ConfigError(
            f"{place} already holds checkpoints: continue with {terms.resume}, or name another {terms.run_dir} or "
            "checkpoint.place"
        )


@dataclass(frozen=True, kw_only=True)
class ResumePoint:
    """The starting point of a run. Without a manifest, it starts from scratch."""

    manifest: Manifest | None = None
    place: str | None = None
    log_dir: Path | None = None  # the folder with the records of the run so far, if there are any
    replaces_config: bool = False  # the folder has another config, which must be kept
    changes_for_steps: Sequence[str] = ()  # changed keys that have no effect unless the run takes another step
    notices: list[str] = field(default_factory=list)

    def peer_resume_sources(self, num_peers: int) -> list[ResumeSource]:
        if self.place is None or self.manifest is None:
            return []
        return assign_files_to_peers(self.place, self.manifest, num_peers=num_peers)

    def initial_records(self, num_peers: int) -> Iterator[Record]:
        """Yields the records that a resumed run logs first."""
        if self.manifest is not None and self.log_dir is not None:
            at = self.manifest.local_step
            yield RunResumed(peer_index=-1, wall_time=time.time(), local_step=at, num_peers=num_peers)

    def last_tensorboard_steps(self) -> dict[str, int]:
        """Returns, for each TensorBoard folder, the last step whose points are kept."""
        if self.manifest is None:
            return {}
        files = self.manifest.peers
        mean = round(sum(file.local_step for file in files) / len(files))
        if self.manifest.positions and (saved := SavedPosition.from_state_dict(self.manifest.positions[0])):
            step_size = saved.swarm.layout.step_size  # with shared work, all curves count swarm steps
            step = math.ceil(self.manifest.samples / step_size) if step_size else mean
            return dict.fromkeys(["swarm", *(f"peer-{index:02d}" for index in range(self.manifest.num_peers))], step)
        return {"swarm": mean, **{f"peer-{file.peer_index:02d}": file.local_step for file in files}}

    def notices_as_records(self) -> Iterator[Notice]:
        for text in self.notices:
            yield Notice.create(mask_secrets_for_printing(text), code="resume")


def config_for_resume(
    run_dir: Path, source: Mapping[str, Any] | Path | None, overrides: Sequence[str] = ()
) -> tuple[Config, list[Notice]]:
    """Returns the run's saved config with a file or nested dicts and then the overrides applied, and notices.

    A file cannot shorten the run: it may be the file that the first command lengthened with an override.

    Raises:
        ConfigError: the result is invalid, or nothing is given and the saved config cannot be read.
    """
    has_run = (run_dir / "events.jsonl").exists()
    if has_run and source is None and not overrides:
        return read_run_config(run_dir), []
    # The settings of a run that failed before its first step may be the mistake that is being corrected.
    saved = _previous_config(run_dir) if has_run and not has_untrained_run(run_dir) else None
    if saved is None:
        return to_config(source) if isinstance(source, Mapping) else load(source, overrides), []
    config = load_onto(saved, source, overrides)
    key = saved.train.length_key
    length = getattr(saved.train, key)
    is_overridden = any(name in LENGTH_KEYS for name in load_unvalidated_tree(None, overrides).get("train") or ())
    is_timed = length == UNLIMITED  # `chaos` saves no length
    if isinstance(source, Mapping) or is_overridden or is_timed or (getattr(config.train, key) or 0) >= length:
        return config, []
    notice = (
        f"keeping the run's {saved.train.length_setting}: a config file can only raise that; to use the file's "
        f"{config.train.length_setting}, give it as an override"
    )
    return replace_values(config, {f"train.{key}": length}), [Notice.create(notice, code="resume")]


def describe_config_changes(config: Config, run_dir: Path) -> list[str]:
    """Returns a line for each key that differs from the run's saved config, with secrets masked."""
    previous = _previous_config(run_dir)
    if previous is None:
        return [f"{run_dir / 'config.yaml'} cannot be read, so none of its settings are used"]
    return [f"changing {change}" for change in _changes_by_key(previous, config).values()]


def _changes_by_key(previous: Config, config: Config) -> dict[str, str]:
    """Returns a text such as `seed from 0 to 1` for each key that differs. A run cannot know its earlier secrets."""
    previous, config = with_absolute_paths(previous), with_absolute_paths(config)
    old, new = (dict(dotted_items(mask_secrets(each.model_dump(mode="json")))) for each in (previous, config))
    return {
        key: f"{key} from {json.dumps(old.get(key))} to {json.dumps(new.get(key))}"
        for key in old | new
        if old.get(key) != new.get(key)
    }


def summary_if_finished(config: Config, run_dir: Path, terms: OptionNames = COMMAND_LINE) -> Summary | None:
    """Returns the summary of a finished run, or None if it has not finished or `config` extends it.

    Raises:
        ConfigError: the run has finished, and this config changes a key that would have no effect.
    """
    if (summary := read_summary_of_model(run_dir)) is None:
        return None

    changes = _changes_to_finished_run(config, run_dir)
    if not changes:
        return summary | result_paths(run_dir, has_model=True)  # the folder may have been moved

    if config.train.loop is None:
        previous = read_run_config(run_dir)
        length_key = previous.train.length_key
        length = getattr(previous.train, length_key)
        may_train_more = (getattr(config.train, length_key) or 0) > length
        how_to_extend = f"set train.{length_key} above {length:.10g}"
    else:  # only the loop knows its length, so `Run.finish` checks that it has trained
        may_train_more = any(key.startswith("train.loop") for key in changes)
        how_to_extend = "ask its loop for more work in train.loop_args"
    if not may_train_more:
        raise ConfigError(
            f"{terms.resume}: the run in {run_dir} has finished, so changing {', '.join(changes.values())} would have "
            f"no effect: for a new run, name a new {terms.run_dir}; to extend this one, {how_to_extend}"
        )

    place = checkpoint_place(config, run_dir)
    if place is None or latest_committed_step(place) is None:
        weights = shell_command([f"model.weights={run_dir}/model.pt"])
        how = "load it in train.loop" if config.train.loop is not None else f"set {weights}"
        raise ConfigError(
            f"{terms.resume}: the run in {run_dir} has finished without a checkpoint to resume from: to start a "
            f"new run from its model, name a new {terms.run_dir} and {how}"
        )
    return None


def _changes_to_finished_run(config: Config, run_dir: Path) -> dict[str, str]:
    """Returns those of `_changes_by_key` that a finished run cannot take unless it trains on."""
    changes = _changes_by_key(read_run_config(run_dir), config)
    return {key: text for key, text in changes.items() if not key.startswith(_KEYS_OF_FINISHED_RUN)}


def prepare_starting_point(
    config: Config,
    run_dir: Path,
    *,
    run_id: str,
    resume: bool,
    terms: OptionNames = COMMAND_LINE,
    trial_path: str | None = None,
) -> tuple[str | None, ResumePoint]:
    """Returns where a run saves its checkpoints, or None if it saves none, and what it starts from.

    Args:
        trial_path: the path of `run_dir` in Tune's storage, if it is the folder of a trial.

    Raises:
        ConfigError: as in `find_resume_point` and `check_no_earlier_checkpoints`.
        OSError: the checkpoints cannot be listed, or the run's folder cannot be written.
    """
    shared = shared_checkpoint_place(config, run_dir, identity=trial_path)
    if not resume:
        remove_untrained_run(run_dir)
    source, run_ids = _find_resume_folder(config, run_dir, shared)
    if resume and ((run_dir / "events.jsonl").exists() or (source is not None and holds_checkpoint_files(source))):
        start = _resume_point_in(source, run_ids, config, run_dir, terms)
    else:
        notice = f"{terms.resume}: {location(run_dir)} holds no run, so a new one starts there"
        start = ResumePoint(notices=[notice] if resume else [])
        # In a shared place nothing would be overwritten, but the user may have forgotten to resume. Tune has not.
        if source is not None and (shared is None or (trial_path is None and shared.belongs_to_same_run_dir(source))):
            check_no_earlier_checkpoints(source, terms)
    if resume and (run_dir / "config.yaml").exists() and _replaces_config(config, run_dir):
        start = replace(start, replaces_config=True, changes_for_steps=_changes_for_steps(config, run_dir))
    if shared is None:
        return source, start
    place = shared.claim_folder(run_id, resume=start.manifest is not None)
    if start.place not in (None, place):
        start.notices.append(
            f"that checkpoint is in {start.place}, which this run leaves as it is, because another run may own it; "
            f"new checkpoints go to {place}"
        )
    return place, start


def _replaces_config(config: Config, run_dir: Path) -> bool:
    if describe_config_changes(config, run_dir):
        return True
    return is_earlier_format(parse_config_text((run_dir / "config.yaml").read_bytes(), called="config.yaml"))


def _changes_for_steps(config: Config, run_dir: Path) -> list[str]:
    """Returns the changes that need another step. An unfinished run may need others for its final average."""
    if (previous := _previous_config(run_dir)) is None:
        return []
    if read_summary_of_model(run_dir) is not None:
        return [*_changes_to_finished_run(config, run_dir).values()]
    return [text for key, text in _changes_by_key(previous, config).items() if key.startswith(_KEYS_OF_STEPS)]


def _find_resume_folder(
    config: Config, run_dir: Path, shared: SharedCheckpointRoot | None
) -> tuple[str | None, list[str] | None]:
    """Returns the folder to resume from, if any, and the run ids that count there, or None if all do."""
    if shared is None:
        return checkpoint_root(config, run_dir), None
    return shared.find_latest_folder() or (shared.folder_for_run("new"), None)


def find_resume_point(config: Config, run_dir: Path, terms: OptionNames = COMMAND_LINE) -> ResumePoint:
    """Finds the starting point of the run in `run_dir`. A run that never saved starts from scratch.

    Raises:
        ConfigError: checkpoints are off or were saved elsewhere, none is usable, or the run is past its last step.
    """
    place, run_ids = _find_resume_folder(config, run_dir, shared_checkpoint_place(config, run_dir))
    return _resume_point_in(place, run_ids, config, run_dir, terms)


def _resume_point_in(
    place: str | None, run_ids: list[str] | None, config: Config, run_dir: Path, terms: OptionNames
) -> ResumePoint:
    """Does the same with the result of `_find_resume_folder`."""
    has_events = (run_dir / "events.jsonl").exists()  # if not, its disk is gone and checkpoint.place is elsewhere
    if has_events:
        end_unfinished_log_line(run_dir / "events.jsonl")
    notices: list[str] = []
    if place is None:
        raise ConfigError(
            f"{terms.resume} needs checkpoints, but this run saves none: set checkpoint.every_s or .every_steps; "
            "engine=hivemind does not support them"
        )
    previous = _previous_config(run_dir) if has_events else None
    if previous is not None and masked_config(previous).checkpoint.place != masked_config(config).checkpoint.place:
        if "checkpoint.place" in keys_with_masked_secrets(previous):  # it cannot be opened without its password
            earlier = previous.checkpoint.place
            is_elsewhere = not holds_checkpoint_files(place)
        else:
            earlier = checkpoint_place(previous, run_dir)
            is_elsewhere = earlier is not None and earlier != place and holds_checkpoint_files(earlier)
        if is_elsewhere:
            raise ConfigError(
                f"{terms.resume}: the checkpoints of this run are in {earlier}, not in "
                f"{checkpoint_root(config, run_dir)}: give the same checkpoint.place"
            )
    manifest = latest_usable_manifest(config, place, notices=notices, run_ids=run_ids)
    if manifest is None and notices:
        raise ConfigError(
            f"{terms.resume}: no checkpoint in {place} can be used: {'; '.join(notices)}; name a new {terms.run_dir}"
        )
    if manifest is None:
        archive_earlier_attempt(run_dir)
        return ResumePoint(notices=["there is no checkpoint to resume from: the run starts from scratch"])
    if previous is not None:
        _check_beginning_is_unchanged(previous, config, terms)
    num_peers = config.swarm.num_peers
    loaded = {source.name for source in assign_files_to_peers(place, manifest, num_peers=num_peers)}
    local_step = min(file.local_step for file in manifest.peers if file.name in loaded)
    if config.train.loop is None and config.train.local_steps is not None and local_step > config.train.local_steps:
        raise ConfigError(
            f"{terms.resume}: the run has done {local_step:,} local steps, more than train.local_steps="
            f"{config.train.local_steps:,}: raise it"
        )
    # The same length is never refused, because `Manifest.samples` may include a few repeats.
    if config.train.loop is None and (previous is None or previous.train.length_setting != config.train.length_setting):
        _check_shared_work_is_not_exceeded(config, manifest, terms)
    text = (
        f"resuming from checkpoint {manifest.mark} of {format_count(len(manifest.peers), 'peer')} with "
        f"{format_count(num_peers, 'peer')}: local step {local_step}, {format_count(manifest.samples, 'sample')}"
    )
    log_dir = run_dir if has_events and (run_dir / "events.jsonl").stat().st_size else None
    return ResumePoint(manifest=manifest, place=place, log_dir=log_dir, notices=[*notices, text])


def _check_beginning_is_unchanged(previous: Config, config: Config, terms: OptionNames) -> None:
    """Raises ConfigError for a change of a key whose effect the checkpoint already holds."""
    if config.train.loop is None and previous.data.holdout != config.data.holdout:
        raise ConfigError(
            f"{terms.resume}: another data.holdout would mix the samples for training and for validation: keep "
            f"data.holdout={json.dumps(previous.data.holdout)}, or name a new {terms.run_dir}"
        )

    keys = ["seed"]
    if config.model.pretrained:
        keys.append("model.pretrained")
    has_lost_weights = previous.model.weights is not None and not previous.model.weights.expanduser().exists()
    if config.model.weights is not None and not has_lost_weights:  # a file that has moved needs its new path
        keys.append("model.weights")
    changes = _changes_by_key(previous, config)
    if refused := [changes[key] for key in keys if key in changes]:
        raise ConfigError(
            f"{terms.resume}: the run takes its model and its random numbers from a checkpoint, so changing "
            f"{', '.join(refused)} would have no effect: undo that, or name a new {terms.run_dir}"
        )


def _check_shared_work_is_not_exceeded(config: Config, manifest: Manifest, terms: OptionNames) -> None:
    """Raises ConfigError if the checkpoint holds more work than `train.epochs` or `train.steps`."""
    num_done, num_train, step_size = manifest.samples, config.data.num_train, config.samples_per_swarm_step
    if manifest.positions and (saved := SavedPosition.from_state_dict(manifest.positions[0])) is not None:
        position, layout = saved.swarm, saved.swarm.layout
        begun = {*position.done.ascending(), *position.reached}
        num_done = layout.block_start(position.first)
        num_done += sum(position.next_sample(block) - layout.block_start(block) for block in begun)
        num_train, step_size = layout.num_samples, layout.step_size or step_size
    if config.train.steps is not None:
        num_samples = config.train.steps * step_size
    elif config.train.epochs is not None and num_train is not None:
        num_samples = config.train.num_samples(num_train)
    else:
        return
    if num_done > num_samples:
        raise ConfigError(
            f"{terms.resume}: the run has trained on {num_done:,} samples, more than the {num_samples:,} of "
            f"{config.train.length_setting}: raise it"
        )


def latest_usable_manifest(
    config: Config, place: str, *, notices: list[str], run_ids: list[str] | None = None
) -> Manifest | None:
    """Returns what `latest_intact_manifest` does, with parting saves. The cluster's nodes read the files."""
    from ray_gossip.driver.cluster import describe_damage_using_nodes  # imports Ray, which `status` must not

    model = config.model.model_dump(mode="json")
    return latest_intact_manifest(
        place,
        model=model,
        notices=notices,
        run_ids=run_ids,
        describe_damage=describe_damage_using_nodes,
        list_candidates=list_checkpoints,
    )


def _previous_config(run_dir: Path) -> Config | None:
    """Returns the config that the run last used, or None if it is missing or damaged. Raises FormatError."""
    try:
        return read_run_config(run_dir)
    except FormatError:
        raise
    except ConfigError:
        return None


def end_unfinished_log_line(events: Path) -> None:
    """Terminates a line that a killed driver left unfinished, so that new records start on their own line."""
    with events.open("rb+") as file:
        if file.seek(0, os.SEEK_END):
            file.seek(-1, os.SEEK_END)
            if file.read(1) != b"\n":
                file.write(b"\n")
