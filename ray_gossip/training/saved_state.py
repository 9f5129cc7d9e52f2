"""All that local training goes on from, bit for bit, and a model on its way to a file."""

from __future__ import annotations

import os
import random
import threading
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor

from ray_gossip.tensor_memory import copied
from ray_gossip.training.optimizer_state import lie_as_parameters
from ray_gossip.training.trainer import Trainer
from ray_gossip.usage import check_copy

_PIECE_BYTES = 2**26


def in_pieces(state: Mapping[str, Any]) -> Iterator[bytes]:
    """What `torch.save` writes of it, as it is asked for: a large model may not fit into memory twice.

    Raises:
        Exception: as `torch.save`; what has come so far is of no use then.
    """
    reading, writing = os.pipe()
    errors = list[Exception]()

    def save() -> None:
        try:
            with os.fdopen(writing, "wb") as file:
                torch.save(state, file)
        except Exception as error:
            errors.append(error)

    thread = threading.Thread(target=save, name="packing", daemon=True)
    thread.start()
    with os.fdopen(reading, "rb") as file:
        while piece := file.read(_PIECE_BYTES):
            yield piece
    thread.join()
    for error in errors:
        raise error


def whole_state(trainer: Trainer, *, kept: Tensor) -> dict[str, Any]:
    """A copy in host memory; call it between two local steps. Waits for the steps queued so far.

    Args:
        kept: what averaging keeps from round to round.

    Raises:
        ResourceError: this machine has too little memory for it.
    """
    with trainer.evaluated():
        state: dict[str, Any] = copied(trainer.state() | {"kept": kept}, check=check_copy)
    names = trainer.averaged.names()
    return state | {
        "position": trainer.batches.samples,
        "seed": trainer.batches.seed,
        "random": random_states(),
        "averaged": names,
    }


def go_on_from(trainer: Trainer, state: Mapping[str, Any], *, samples: int, is_same_shard: bool) -> None:
    """Before the first local step. Learning rate and other hyperparameters are those of the present config.

    Args:
        samples: that count as seen.
        is_same_shard: the data are dealt as they were: go on in the middle of the epoch.
    """
    position = state["position"] if is_same_shard else 0
    trainer.load_state({**state, "samples": samples, "position": position})
    lie_as_parameters(trainer.optimizer)
    if is_same_shard:  # else others may go on from the same one, and each draws its own
        set_random_states(state["random"])


def seed_random_numbers(*of: int) -> None:
    """Have all that `random_states` tells of follow from these numbers."""
    of_torch, of_numpy, of_python = np.random.SeedSequence(of).generate_state(3)
    torch.manual_seed(int(of_torch))
    np.random.seed(of_numpy)
    random.seed(int(of_python))


def random_states() -> dict[str, Any]:
    """Of this process: torch's (and CUDA's, where it is used), numpy's and Python's."""
    legacy: Any = np.random.get_state(legacy=True)
    kind, keys, position, has_gauss, gauss = legacy
    version, numbers, next_gauss = random.getstate()
    return {
        "torch": torch.get_rng_state(),
        "cuda": torch.cuda.get_rng_state_all() if torch.cuda.is_initialized() else [],  # type: ignore[no-untyped-call]
        "numpy": [kind, torch.from_numpy(keys.astype(np.int64)), position, has_gauss, gauss],
        "python": [version, list(numbers), next_gauss],
    }


def set_random_states(found: Mapping[str, Any]) -> None:
    torch.set_rng_state(found["torch"])
    if found["cuda"] and len(found["cuda"]) == torch.cuda.device_count():
        torch.cuda.init()  # type: ignore[no-untyped-call]  # else a seed that was set before would come later
        torch.cuda.set_rng_state_all(found["cuda"])
    kind, keys, position, has_gauss, gauss = found["numpy"]
    np.random.set_state((kind, keys.numpy().astype(np.uint32), position, has_gauss, gauss))
    version, numbers, next_gauss = found["python"]
    random.setstate((version, tuple(numbers), next_gauss))
