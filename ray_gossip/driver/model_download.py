"""Fetches the final model from a finished peer, in pieces, so that the driver never holds all of it."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import IO, Any

from ray_gossip.driver.actor import get_or_none
from ray_gossip.errors import DivergedError
from ray_gossip.events.records import (
    FinishedModel,
)

_MODEL_TIMEOUT_S = 300.0  # for a peer to serialize the final model, or swarm.final_s if that is longer


def download_model(actor: Any, file: IO[bytes], *, final_s: float, on_wait: Callable[[], None]) -> FinishedModel | None:
    """Overwrites the file with the actor's model. Returns None if the actor fails, or does not answer in time.

    Raises:
        DivergedError: the model is not finite.
    """
    fetch = partial(get_or_none, timeout_s=max(_MODEL_TIMEOUT_S, final_s), on_wait=on_wait)
    finished = fetch(actor.finish_model.remote(evaluates=True))
    if finished is None:  # the model is worth having without its evaluation
        finished = fetch(actor.finish_model.remote(evaluates=False))
    if finished is None:
        return None

    file.seek(0)
    file.truncate()
    while piece := fetch(actor.next_model_chunk.remote(is_first=not file.tell())):
        if isinstance(piece, DivergedError):
            raise piece
        file.write(piece)
    return finished if piece == b"" else None
