"""Finds settings that have no effect on a run, or not the one that users expect."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from ray_gossip.config.data import DataConfig
from ray_gossip.config.gossip import GossipConfig
from ray_gossip.config.schema import Config
from ray_gossip.events.records import Notice
from ray_gossip.text import format_count

_FOLDER_KEYS = [
    "train_split",
    "val_split",
    "skip",
    "skip_masks",
    "val_share",
    "cache_mb",
    "disk_cache_gb",
]
_UNSUPPORTED_BY_HIVEMIND = [
    "schedule",
    "cross_every",
    "weight_by_samples",
    "average_momentum",
    "compression",
    "fragments",
    "warmup_rounds",
    "exact_every",
    "consensus_target",
    "outer",
    "robust",
    "equal_steps",
    "max_pause_s",
    "delay",
]
_KEYS_OF_ROUNDS = [
    *("min_group_size", "alpha", "steps", "seconds", "delay", "schedule", "compression", "fragments"),
    *("warmup_rounds", "exact_every", "consensus_target", "outer", "matchmaking_s"),
]
_WITHOUT_MOMENTUM = ("Adam", "AdamW", "Adamax", "NAdam", "RAdam", "SparseAdam", "Adagrad", "Adadelta", "Adafactor")


class SkippedSetting(NamedTuple):
    """Keys that are set, but have no effect on a run. A run prints the text, and a sweep does not vary the keys."""

    keys: tuple[str, ...]
    text: str


def setting_notices(config: Config) -> list[Notice]:
    """Returns a notice for each setting that has no effect or a side effect, or does not fit the length of the run."""
    return [
        *(Notice.create(each.text, code="unused_setting") for each in skipped_settings(config) if each.text),
        *(Notice.create(text, code="unused_setting") for text in _pretrained_notices(config)),
        *(Notice.create(text, code="short_run") for text in _short_run_notices(config)),
        *(Notice.create(text, code="side_effect") for text in side_effect_notices(config)),
    ]


def unused_setting_notices(config: Config) -> list[str]:
    """Returns the texts of `setting_notices`."""
    return [notice.text for notice in setting_notices(config)]


def skipped_settings(config: Config) -> Iterator[SkippedSetting]:
    """Yields the settings that differ from their defaults without any effect."""
    yield from _skipped_data_settings(config.data)
    yield from _skipped_model_settings(config)
    yield from _skipped_by_own_loop(config)
    if config.optimizer.schedule != "step":
        for key in _changed_keys(config, "optimizer", ("milestones", "gamma")):
            yield SkippedSetting((key,), f"{key} is skipped: it needs optimizer.schedule=step")
    if config.optimizer.factory is not None or config.optimizer.name in _WITHOUT_MOMENTUM:
        names = ("momentum", "weight_decay") if config.optimizer.factory else ("momentum",)
        yield SkippedSetting(_changed_keys(config, "optimizer", names), "")  # the peer that builds it says so
    yield from _skipped_by_hivemind(config) if config.engine == "hivemind" else _skipped_gossip_settings(config)


def _changed_keys(config: Config, section: str, names: Iterable[str] | None = None) -> tuple[str, ...]:
    """Returns the dotted keys, of these names or of the whole section, that differ from their defaults."""
    values, defaults = getattr(config, section), Config.model_fields[section].default
    names = type(values).model_fields if names is None else names
    return tuple(f"{section}.{name}" for name in names if getattr(values, name) != getattr(defaults, name))


def _skipped_model_settings(config: Config) -> Iterator[SkippedSetting]:
    model = config.model
    if model.name in ("cnn", "mlp", "gpt"):
        reason = f"it is for the resnets, not {model.name}"
    elif model.library or model.factory is not None:
        reason = f"{model.name or 'model.factory'} takes model.args"
    else:
        return
    if model.norm != "batch":
        yield SkippedSetting(("model.norm",), f"model.norm={model.norm} is skipped: {reason}")


def _pretrained_notices(config: Config) -> Iterator[str]:
    model = config.model
    if not model.library or model.pretrained:
        return
    if model.weights is not None:
        yield "if model.weights began as pretrained ones, set model.pretrained=true for their normalization"
    elif "." in str(model.name):
        yield f"model.name={model.name} names weights, but only model.pretrained=true loads them"


def _skipped_by_own_loop(config: Config) -> Iterator[SkippedSetting]:
    if config.train.loop is None:
        return
    if config.model.weights is not None:
        text = "model.weights is skipped: train.loop builds its own model, and must load the file itself"
        yield SkippedSetting(("model.weights",), text)
    if config.train.local_steps is None:
        key = config.train.length_key
        text = f"train.{key} is skipped: train.loop sets its own length, with loader.{key}(n)"
        yield SkippedSetting((f"train.{key}", "train.local_steps"), text)
    if keys := _changed_keys(config, "optimizer"):
        yield SkippedSetting(keys, "optimizer.* is skipped: train.loop builds its own optimizer")

    built_in = _changed_keys(config, "train", ("label_smoothing", "ema_decay", "top_k", "clip_norm", "precision"))
    built_in += _changed_keys(config, "data", ("batch_size", "shards", "holdout"))
    for key in built_in:
        yield SkippedSetting((key,), f"{key} is skipped: it is for the built-in loop, not for train.loop")


def _skipped_by_hivemind(config: Config) -> Iterator[SkippedSetting]:
    if rank := config.gossip.fixed_rank:
        text = f"gossip.low_rank={rank} is skipped: engine=hivemind has no such setting"
        yield SkippedSetting(("gossip.low_rank",), text)
    if keys := _changed_keys(config, "checkpoint"):
        yield SkippedSetting(keys, "checkpoint.* is skipped: engine=hivemind makes no checkpoints")
    for name in _UNSUPPORTED_BY_HIVEMIND:
        key, value = f"gossip.{name}", getattr(config.gossip, name)
        if value not in (GossipConfig.model_fields[name].default, "none"):
            yield SkippedSetting((key,), f"{key}={value} is skipped: engine=hivemind has no such setting")


def _skipped_gossip_settings(config: Config) -> Iterator[SkippedSetting]:
    gossip, num_peers = config.gossip, config.swarm.num_peers
    reasons = {}
    if gossip.schedule in ("random", "ring") and 1 < num_peers <= gossip.group_size:
        reasons["schedule"] = f"the {num_peers} peers form one group; lower gossip.group_size={gossip.group_size}"
    if gossip.groups and not gossip.exact_every:
        reasons["group_size"] = "gossip.groups lists the groups"
    if gossip.schedule != "local":
        reasons["cross_every"] = "it needs gossip.schedule=local"
    if gossip.outer == "none":
        reasons |= dict.fromkeys(("outer_lr", "outer_momentum"), "it needs gossip.outer")
    if gossip.group_size == 1:
        names = [*_KEYS_OF_ROUNDS, "cross_every", "outer_lr", "outer_momentum"]
        names += ["low_rank"] if gossip.fixed_rank else []
        reasons |= dict.fromkeys(names, "with gossip.group_size=1, peers average only at the end")
    if gossip.averages_gradients:
        names = ["group_size", "steps", "delay", "equal_steps", "schedule"]
        names += ["rescale", "normalized_optimizers", "average_second_moments"]
        reasons |= dict.fromkeys(names, "with gossip.average=gradients, all peers average at every step")

    for key in _changed_keys(config, "gossip", reasons):
        name = key.removeprefix("gossip.")
        yield SkippedSetting((key,), f"{gossip.format_settings(name)} is skipped: {reasons[name]}")


def side_effect_notices(config: Config, *, has_driver: bool = True) -> list[str]:
    """Returns a notice for each feature that the run would use, but that a gossip setting turns off."""
    gossip = config.gossip
    num_peers = config.swarm.num_peers if has_driver else gossip.group_size  # any number may join
    notices = _compression_notices(config)
    if min(gossip.group_size, num_peers) == 1 or config.engine == "hivemind":
        return notices
    is_sgd = has_driver and config.train.loop is None and config.optimizer.name == "SGD"
    if fragments_turn_off_gain(gossip) and not is_sgd:
        cost = "with Adam or Muon the swarm needs more samples than DDP"
        notices.append(f"gossip.fragments={gossip.fragments} turns off gossip.rescale, so {cost}")
    return notices


def fragments_turn_off_gain(gossip: GossipConfig) -> bool:
    """Returns whether steps get no gain, but would get one if each round averaged the whole model."""
    return not gossip.has_gain and gossip.model_copy(update={"fragments": 1}).has_gain


def _compression_notices(config: Config) -> list[str]:
    """Returns a notice if a setting keeps gossip.compression=auto from compressing. A fixed interval needs none."""
    gossip = config.gossip
    obstacle = gossip.auto_compression_obstacle
    if not obstacle or gossip.steps != "auto" or gossip.group_size == 1 or config.engine == "hivemind":
        return []
    advice = "" if gossip.compression_obstacle else "; on a slow network, set it to 8bit"
    return [f"gossip.compression=auto does not compress with {obstacle}{advice}"]


def _short_run_notices(config: Config) -> Iterator[str]:
    train, num_steps = config.train, config.num_swarm_steps
    if train.loop is not None or num_steps is None:
        return
    length = train.length_setting
    if config.optimizer.warmup_steps >= num_steps:
        yield (
            f"optimizer.warmup_steps={config.optimizer.warmup_steps} leaves no step after the warmup: {length} gives "
            f"{format_count(num_steps, 'step')}; lower the first, or raise the second"
        )
    if train.epochs is not None and num_steps == 1:
        yield (
            f"{length} gives a peer one local step at most: a step of all peers takes "
            f"{format_count(config.samples_per_swarm_step, 'sample')}; lower data.batch_size, or raise train.epochs"
        )


def _skipped_data_settings(data: DataConfig) -> list[SkippedSetting]:
    augments = data.has_augmentation
    origin = _describe_origin(data)
    is_folder = data.source.is_image_folder
    other_augment = f"data.augment is {data.resolved_augment}" if augments else "images are not augmented"
    used = {
        **dict.fromkeys(_FOLDER_KEYS, (is_folder, "it is for name=folder")),
        "fit": (is_folder or data.image_size is not None, "it needs data.image_size"),
        "min_crop_area": (data.resolved_augment == "resized_crop", other_augment),
        "flip": (augments, other_augment),
        "root": (data.source.needs_root or data.factory is not None, origin),
        "download": (data.is_downloadable, origin),
        "cache": (data.source.uses_cache, f"name={data.name} is not decoded" if data.num_train else origin),
        "crop_padding": (data.resolved_augment == "standard", other_augment),
        "cutout": (augments, other_augment),
        "dirichlet_alpha": (data.shards == "dirichlet", f"shards={data.shards}"),
    }
    return [
        SkippedSetting((f"data.{key}",), f"data.{key}={getattr(data, key)} is skipped: {reason}")
        for key, (is_used, reason) in used.items()
        if not is_used and getattr(data, key) != DataConfig.model_fields[key].default
    ]


def _describe_origin(data: DataConfig) -> str:
    if data.factory is not None:
        return "data.factory takes data.args"
    if data.source.needs_root:
        return f"name={data.name} reads data.root"
    if data.source.args:
        return f"name={data.name} takes data.args.{data.source.args[0]}"
    return f"name={data.name} is shipped with a package"
