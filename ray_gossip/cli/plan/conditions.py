"""Describes the cluster and the model for which a plan is made."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from ray_gossip.config.schema import Config
from ray_gossip.errors import ConfigError, DataError
from ray_gossip.mixing.gain import NORMALIZING_OPTIMIZERS

if TYPE_CHECKING:
    from ray_gossip.state.tensors.model_state import ModelState

_ASSUMED_MATRICES = 64  # square ones, in a model of which only the size is known


@dataclass(frozen=True, kw_only=True)
class Conditions:
    """The properties of the cluster and the model that a config does not contain."""

    num_peers: int  # 2 or more
    step_s: float  # duration of a local step
    bytes_per_s: float  # of a node's link, each way
    lifetime_s: float  # mean time until a peer is lost
    state_bytes: float  # size of the averaged state in float32
    peers_per_node: int = 1  # they share its link
    has_adam: bool = False  # or another optimizer whose steps get a gain
    optimizer_bytes: int = 8  # of the optimizer's state, for each parameter
    compact_optimizer_bytes: int = 2  # what a joiner downloads of them under gossip
    has_gpu: bool = False
    num_cores: float = 1  # of a peer
    num_shards: int = 1  # the ranks that share the work of quantizing
    tensor_shapes: tuple[tuple[int, ...], ...] = ()  # of the parameters, if they are known

    @property
    def num_nodes(self) -> int:
        return math.ceil(self.num_peers / self.peers_per_node)


def build_averaged_state(config: Config) -> ModelState:
    """Builds the config's model, and returns the state that peers average.

    Raises:
        ConfigError: the model is built by a user's loop, or the data set is missing.
    """
    if config.train.loop is not None:
        raise ConfigError(f"train.loop={config.train.loop} builds its own model: give its size with --parameters N")
    from ray_gossip import data, models  # load torch
    from ray_gossip.builtin.optimizer import build_optimizer
    from ray_gossip.builtin.trainer import build_model_state

    size = config.data.source.size
    if size is not None and config.data.is_downloadable:  # so a plan does not need the data set's files
        model = models.build(config.model, in_shape=size.in_shape, num_classes=size.num_classes, seed=config.seed)
    else:
        try:
            dataset = data.load(config.data)
        except DataError as error:
            raise ConfigError(f"{error}; or give the model's size with --parameters N") from None
        model = models.build(config.model, **dataset.shapes, seed=config.seed)
    return build_model_state(config, model, build_optimizer(config.optimizer, model)[0])


def describe_peer(
    config: Config, conditions: Conditions, *, is_sharded: bool = False, averaged: ModelState | None = None
) -> Conditions:
    """Returns the conditions with what the config says about a peer.

    Args:
        averaged: the state of the config's model. None: only its size is known.

    Raises:
        ConfigError: a sharded peer would have one rank.
    """
    if is_sharded and config.processes_per_peer == 1:
        raise ConfigError("--sharded needs several ranks: set swarm.gpus_per_peer, or swarm.processes_per_peer")
    if is_sharded and config.gossip.averages_gradients:
        raise ConfigError("gossip.average=gradients does not work with a sharded model: leave it or --sharded out")

    shapes = () if averaged is None else tuple(tuple(each.shape) for each in averaged.checked_parameters)
    optimizer_bytes, compact_optimizer_bytes = _optimizer_bytes(config)
    return replace(
        conditions,
        has_adam=_assumes_adam(config),
        optimizer_bytes=optimizer_bytes,
        compact_optimizer_bytes=compact_optimizer_bytes,
        has_gpu=config.swarm.gpus_per_peer > 0,
        num_cores=max(1, config.swarm.cpus_per_peer),
        num_shards=config.processes_per_peer if is_sharded else 1,
        tensor_shapes=shapes,
    )


def _assumes_adam(config: Config) -> bool:
    """Returns whether the optimizer's steps get a gain. One that the user's code builds counts as Adam."""
    names = (None, *NORMALIZING_OPTIMIZERS, *config.gossip.normalized_optimizers)
    return config.train.loop is not None or config.optimizer.name in names


def _optimizer_bytes(config: Config) -> tuple[int, int]:
    """Returns the usual bytes of the optimizer's state for each parameter: whole, and in a compact export."""
    name = config.optimizer.name
    if config.train.loop is not None or name in (None, "Adam", "AdamW"):
        return 8, 2

    num_tensors = {"SGD": 0, "Adafactor": 0, "Adagrad": 1, "ASGD": 1, "Muon": 1, "RMSprop": 1}.get(name, 2)
    if name in ("SGD", "RMSprop") and config.optimizer.momentum:
        num_tensors += 1
    return 4 * num_tensors, 4 * num_tensors


def parameter_shapes(conditions: Conditions, num_parameters: int) -> tuple[tuple[int, ...], ...]:
    """Returns the shapes of the model's parameters, or else those of square matrices with about as many values."""
    if conditions.tensor_shapes:
        return conditions.tensor_shapes

    width = 64 * max(2, round(math.sqrt(num_parameters / _ASSUMED_MATRICES) / 64))
    num_matrices = round(num_parameters / width**2)
    if not num_matrices:
        return ((num_parameters,),)
    return ((width, width),) * num_matrices
