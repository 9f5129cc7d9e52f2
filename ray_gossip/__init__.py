"""Gossip training: Ray actors host hivemind peers, which average in small groups.

GossipTrainer(...).fit()     a whole run from Python
GossipDataParallel(model)    in place of DistributedDataParallel
join(model, ...)             a peer in a training loop of your own
join_torchrun(model, ...)    a peer on each machine of a torchrun job
LoopPeer                     the class of such a peer
load_model(run)              the model of a finished run, with its preprocessing and class names
shard_of(dataset)            this peer's part of a data set, for a Lightning or Hugging Face trainer
no_hang_timeout()            a block of a loop that may take longer than swarm.hang_s
UserError, SwarmError        what they raise, see `ray_gossip.errors`
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

from ray_gossip.errors import ConfigError, DataError, RayGossipError, ResourceError, SwarmError, UserError
from ray_gossip.system.installation import refuse_windows

if TYPE_CHECKING:
    from ray_gossip.api.gossip_trainer import GossipTrainer
    from ray_gossip.api.saved_model import load_model
    from ray_gossip.loop.data_parallel import GossipDataParallel
    from ray_gossip.loop.join_swarm import join
    from ray_gossip.loop.loop_peer import LoopPeer
    from ray_gossip.loop.session import no_hang_timeout
    from ray_gossip.loop.shard import shard_of
    from ray_gossip.loop.torchrun import join_torchrun

__version__ = "0.5.0"
__all__ = [
    "ConfigError",
    "DataError",
    "GossipDataParallel",
    "GossipTrainer",
    "LoopPeer",
    "RayGossipError",
    "ResourceError",
    "SwarmError",
    "UserError",
    "join",
    "join_torchrun",
    "load_model",
    "no_hang_timeout",
    "shard_of",
]

_HOMES = {
    "GossipDataParallel": "ray_gossip.loop.data_parallel",
    "GossipTrainer": "ray_gossip.api.gossip_trainer",
    "LoopPeer": "ray_gossip.loop.loop_peer",
    "join": "ray_gossip.loop.join_swarm",
    "join_torchrun": "ray_gossip.loop.torchrun",
    "load_model": "ray_gossip.api.saved_model",
    "no_hang_timeout": "ray_gossip.loop.session",
    "shard_of": "ray_gossip.loop.shard",
}


def __getattr__(name: str) -> Any:
    """Imports a public name at its first use, so that `import ray_gossip` loads neither torch nor Ray."""
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    refuse_windows()
    return getattr(importlib.import_module(_HOMES[name]), name)


def __dir__() -> list[str]:
    """Lists the public names for `help` and completion, including those that are not imported yet."""
    return [*__all__, "__version__"]
