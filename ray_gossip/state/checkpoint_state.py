"""Serializes snapshots and the final model, and saves and seeds the random number generators."""

from __future__ import annotations

import io
import os
import random
import threading
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import torch

from ray_gossip.state.tensors.device import gpu_random_states, set_gpu_random_states

_PIECE_BYTES = 2**26


def serialize_in_chunks(state: Mapping[str, Any]) -> Iterator[bytes]:
    """Yields the output of `torch.save` piece by piece, because a large model may not fit into memory twice.

    Raises:
        Exception: whatever `torch.save` raises. The pieces so far are useless then.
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


def serialize_snapshot(state: Mapping[str, Any]) -> bytes:
    buffer = io.BytesIO()
    torch.save(state, buffer)
    return buffer.getvalue()


def parse_snapshot(snapshot: bytes) -> dict[str, Any]:
    """Returns the contents of a result of `serialize_snapshot`."""
    found: dict[str, Any] = torch.load(io.BytesIO(snapshot), map_location="cpu", weights_only=True)
    return found


def seed_random_generators(*entropy: int, rank: int = 0) -> None:
    """Seeds the generators of torch, numpy and Python from these numbers, differently for each rank."""
    of_torch, of_numpy, of_python = np.random.SeedSequence(entropy).generate_state(3 * (rank + 1))[-3:]
    torch.manual_seed(int(of_torch))
    np.random.seed(of_numpy)
    random.seed(int(of_python))


def random_states() -> dict[str, Any]:
    """Returns the states of the generators of torch, its GPUs (if they are in use), numpy and Python."""
    legacy: Any = np.random.get_state(legacy=True)
    kind, keys, position, has_gauss, gauss = legacy
    version, numbers, next_gauss = random.getstate()
    return {
        "torch": torch.get_rng_state(),
        **gpu_random_states(),
        "numpy": [kind, torch.from_numpy(keys.astype(np.int64)), position, has_gauss, gauss],
        "python": [version, list(numbers), next_gauss],
    }


def set_random_states(found: Mapping[str, Any]) -> None:
    torch.set_rng_state(found["torch"])
    set_gpu_random_states(found)
    kind, keys, position, has_gauss, gauss = found["numpy"]
    np.random.set_state((kind, keys.numpy().astype(np.uint32), position, has_gauss, gauss))
    version, numbers, next_gauss = found["python"]
    random.setstate((version, tuple(numbers), next_gauss))
