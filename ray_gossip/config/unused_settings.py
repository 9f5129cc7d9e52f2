"""Finds settings that have no effect on a run, or not the one that users expect."""

from __future__ import annotations

from collections.abc import Iterator

from ray_gossip.config.checkpoint import CheckpointConfig
from ray_gossip.config.data import DataConfig
from ray_gossip.config.gossip import GossipConfig
from ray_gossip.config.optimizer import OptimizerConfig
from ray_gossip.config.schema import Config
from ray_gossip.events.records import Notice
from ray_gossip.text import format_count

_FOLDER_KEYS = [
    "find_splits_by",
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


def setting_notices(config: Config) -> list[Notice]:
    """Returns a notice for each setting that has no effect or a side effect, or does not fit the length of the run."""
    return [
        *(Notice.create(text, code="unused_setting") for text in _skipped_setting_notices(config)),
        *(Notice.create(text, code="short_run") for text in _short_run_notices(config)),
        *(Notice.create(text, code="side_effect") for text in side_effect_notices(config)),
    ]


def unused_setting_notices(config: Config) -> list[str]:
    """Returns the texts of `setting_notices`."""
    return [notice.text for notice in setting_notices(config)]


def _skipped_setting_notices(config: Config) -> list[str]:
    notices = _unused_data_setting_notices(config.data)
    if config.model.name in ("cnn", "mlp", "gpt") and config.model.norm != "batch":
        notices.append(f"model.norm={config.model.norm} is skipped: it is for the resnets, not {config.model.name}")
    if config.model.library and config.model.norm != "batch":
        notices.append(f"model.norm={config.model.norm} is skipped: {config.model.name} takes model.args")
    if config.model.library and config.model.weights is not None and not config.model.pretrained:
        notices.append("if model.weights began as pretrained ones, set model.pretrained=true for their normalization")
    elif config.model.library and "." in str(config.model.name) and not config.model.pretrained:
        notices.append(f"model.name={config.model.name} names weights, but only model.pretrained=true loads them")
    if config.model.factory is not None and config.model.norm != "batch":
        notices.append(f"model.norm={config.model.norm} is skipped: model.factory takes model.args")
    if config.train.loop is not None and config.model.weights is not None:
        notices.append("model.weights is skipped: train.loop builds its own model, and must load the file itself")
    if config.train.loop is not None and config.train.local_steps is None:
        key = config.train.length_key
        notices.append(f"train.{key} is skipped: train.loop sets its own length, with loader.{key}(n)")
    if config.train.loop is not None and config.optimizer != OptimizerConfig():
        notices.append("optimizer.* is skipped: train.loop builds its own optimizer")
    for key in ("milestones", "gamma") if config.optimizer.schedule != "step" else ():
        if getattr(config.optimizer, key) != OptimizerConfig.model_fields[key].default:
            notices.append(f"optimizer.{key} is skipped: it needs optimizer.schedule=step")
    for key in ("label_smoothing", "ema_decay", "top_k") if config.train.loop is not None else ():
        if getattr(config.train, key):
            notices.append(f"train.{key} is skipped: it is for the built-in loop, not for train.loop")
    if config.engine == "hivemind" and config.checkpoint != CheckpointConfig():
        notices.append("checkpoint.* is skipped: engine=hivemind makes no checkpoints")
    if config.engine == "hivemind":
        notices += [
            f"gossip.{key}={getattr(config.gossip, key)} is skipped: engine=hivemind has no such setting"
            for key in _UNSUPPORTED_BY_HIVEMIND
            if getattr(config.gossip, key) not in (GossipConfig.model_fields[key].default, "none", "if_auto")
        ]
    return notices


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
    return [f"gossip.compression=auto does not compress with {obstacle}; on a slow network, set it to fp16 or int8"]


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


def _unused_data_setting_notices(data: DataConfig) -> list[str]:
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
        f"data.{key}={getattr(data, key)} is skipped: {reason}"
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
