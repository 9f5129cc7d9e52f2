"""Translates Ray Train's config classes into config keys. Reads only their fields, so that it need not import Ray."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable
from pathlib import Path
from typing import Any
from urllib.parse import quote

from ray_gossip.config.section import UNLIMITED
from ray_gossip.errors import ConfigError
from ray_gossip.system.storage import is_uri, join_path

_TORCH_TRAINER_ONLY = {  # argument -> what to do instead
    "datasets": "give them in train_loop_config, materialized, and have each peer read its share: "
    "peer.shard_of(config['train']).iter_torch_batches(batch_size=32)",
    "dataset_config": "leave it out",
    "metadata": "leave it out, or give it in train_loop_config",
    "resume_from_checkpoint": "give run_dir and resume=True, or load a model in the loop, before join",
    "torch_config": "leave it out: a peer with several GPUs creates its own process group",
}


def reject_unsupported_arguments(given: Iterable[str]) -> None:
    """Refuses further arguments of GossipTrainer.

    Raises:
        ConfigError: it is an argument of TorchTrainer. The message says what to use instead.
        TypeError: TorchTrainer has no such argument either.
    """
    for name in given:
        if name not in _TORCH_TRAINER_ONLY:
            raise TypeError(f"GossipTrainer got an unexpected keyword argument {name!r}")
        raise ConfigError(f"GossipTrainer has no {name}: {_TORCH_TRAINER_ONLY[name]}")


def translate_scaling_config(scaling: Any) -> dict[str, Any]:
    """Returns the keys of the `swarm` section for a ScalingConfig.

    Raises:
        ConfigError: it sets a field that has no meaning for a swarm.
    """
    if scaling is None:
        return {}
    known = ("num_workers", "use_gpu", "resources_per_worker", "placement_strategy", "accelerator_type")
    _reject_unsupported_fields("scaling_config", scaling, known)
    least, most = scaling.num_workers if isinstance(scaling.num_workers, tuple) else (None, scaling.num_workers)
    resources = dict(scaling.resources_per_worker or {})
    gpus = resources.pop("GPU", 1.0 if scaling.use_gpu else 0.0)
    swarm: dict[str, Any] = {"num_peers": most, "gpus_per_peer": gpus}
    if least is not None:
        swarm["min_peers"] = least
    swarm["cpus_per_peer"] = resources.pop("CPU", 1.0)  # as Ray Train reserves it
    swarm["placement"] = scaling.placement_strategy
    if scaling.accelerator_type is not None:
        swarm["accelerator_type"] = scaling.accelerator_type
    if resources:
        swarm["resources_per_peer"] = resources
    return swarm


def translate_failure_config(run: Any) -> dict[str, Any]:
    """Returns the keys of the `swarm` section for a RunConfig's FailureConfig. A failure restarts only one peer.

    Raises:
        ConfigError: it sets a field that has no meaning for a swarm.
    """
    failure = getattr(run, "failure_config", None)
    if failure is None:
        return {}
    _reject_unsupported_fields("failure_config", failure, ("max_failures",))
    most = failure.max_failures
    if most == 0:  # the default
        return {}
    return {"max_replacements": UNLIMITED if most == -1 else most}


def translate_checkpoint_config(run: Any) -> dict[str, Any]:
    """Returns the keys of the `checkpoint` section for a RunConfig's CheckpointConfig.

    Raises:
        ConfigError: it sets a field that has no meaning for a swarm.
    """
    given = getattr(run, "checkpoint_config", None)
    if given is None:
        return {}
    known = ("num_to_keep", "checkpoint_score_attribute", "checkpoint_score_order")
    _reject_unsupported_fields("checkpoint_config", given, known)
    keys: dict[str, Any] = {} if given.num_to_keep is None else {"keep": given.num_to_keep}
    if given.checkpoint_score_attribute is not None:
        keys["best_by"] = f"{given.checkpoint_score_order}:{given.checkpoint_score_attribute}"
    return keys


def callbacks_from_run_config(run: Any) -> list[Any]:
    """Returns the callbacks to call. Raises ConfigError for one that is no `UserCallback`."""
    callbacks = getattr(run, "callbacks", None) or []
    for callback in callbacks:
        if "UserCallback" not in {kind.__name__ for kind in type(callback).__mro__}:
            raise ConfigError(
                f"run_config.callbacks has a {type(callback).__name__}, which is no ray.train.UserCallback: leave it "
                "out; for MLflow or W&B, set tracking.to"
            )
    # In a trial, `fit` reports to Tune by itself, so that one would double each result.
    return [callback for callback in callbacks if type(callback).__name__ != "TuneReportCallback"]


def run_dir_from_run_config(run: Any) -> Path | str | None:
    """Returns the folder or the URI that a RunConfig names, or None without a RunConfig.

    Raises:
        ConfigError: it sets a field that has no meaning for a swarm.
    """
    if run is None:
        return None
    if getattr(run, "storage_filesystem", None) is not None:
        raise ConfigError(
            "run_config.storage_filesystem is not supported: give storage_path as a URI, such as "
            "s3://bucket/runs?endpoint_override=HOST:9000"
        )
    known = ("name", "storage_path", "failure_config", "checkpoint_config", "callbacks")
    _reject_unsupported_fields("run_config", run, known)
    place = run.storage_path
    for key, value in (("name", run.name), ("storage_path", place)):
        if not isinstance(value, (str, Path)):
            raise ConfigError(f"run_config.{key}={value!r} is not a string")
    if len(Path(run.name).parts) != 1 or run.name == "..":
        raise ConfigError(
            f"run_config.name={run.name} is not the name of a single folder: put its parent into storage_path"
        )
    if is_uri(place):
        return join_path(str(place), quote(str(run.name)))
    return Path(place).expanduser() / str(run.name)  # Ray Train fills in both


def has_generated_name(run: Any) -> bool:
    """Returns whether Ray Train has generated the name of this RunConfig."""
    made_up = str(type(run)().name).partition("-")[0]  # the rest is the time
    return str(run.name).partition("-")[0] == made_up


def has_default_run_dir(run: Any) -> bool:
    """Returns whether the user gave neither a name nor a storage path."""
    return run is None or (has_generated_name(run) and _is_default_value(run.storage_path, type(run)().storage_path))


def _reject_unsupported_fields(called: str, config: Any, known: tuple[str, ...]) -> None:
    """Raises ConfigError for a field that the user has set and that is not in `known`."""
    wanted = called.title().replace("_", "")
    if wanted not in {kind.__name__ for kind in type(config).__mro__}:
        raise ConfigError(f"{called} is a {type(config).__name__}, not Ray Train's {wanted}(...)")
    default = type(config)()  # it also has the values that the class fills in
    for field in dataclasses.fields(config):
        value = getattr(config, field.name)
        if field.name not in known and not _is_default_value(value, getattr(default, field.name)):
            raise ConfigError(f"{called}.{field.name}={value}: it has no meaning for a swarm; leave it out")


def _is_default_value(value: Any, default: Any) -> bool:
    return value is default or (type(value) is type(default) and repr(value) == repr(default))
