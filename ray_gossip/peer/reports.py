"""What a peer says of itself."""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Iterator
from typing import Literal

import torch

from ray_gossip.config import Config
from ray_gossip.gossip.identity import PeerIdentity
from ray_gossip.gossip.network import Network
from ray_gossip.gossip.protocols import FinalResult
from ray_gossip.records import Evaluating, Evaluation, Notice, PeerDone, PeerFinished, PeerStarted, Statistics
from ray_gossip.resources import pid_namespace
from ray_gossip.training.criterion import Measured
from ray_gossip.training.trainer import Trainer
from ray_gossip.usage import Meter

_EVALUATING_S = 1.0  # between two reports of how far an evaluation is


def started(trainer: Trainer, identity: PeerIdentity, *, class_counts: tuple[int, ...], samples: int) -> PeerStarted:
    """What it is, and where.

    Args:
        samples: that it began with.
    """
    device = trainer.device
    name = f"{device} ({torch.cuda.get_device_name(device)})" if device.type == "cuda" else "cpu"
    return PeerStarted(
        peer_index=identity.peer_index,
        wall_time=time.time(),
        peer_id=identity.peer_id,
        multiaddrs=identity.multiaddrs,
        pid=os.getpid(),
        node=socket.gethostname(),
        device=name,
        num_parameters=sum(parameter.numel() for parameter in trainer.model.parameters()),
        num_samples=trainer.num_samples,
        averaged_bytes=4 * trainer.averaged.size,
        averaged=trainer.averaged.tensors() if identity.peer_index == 0 else (),
        class_counts=class_counts,
        local_step=trainer.local_step,
        incarnation=identity.place.incarnation,
        samples=samples,
        pid_namespace=pid_namespace(),
    )


def meter(network: Network, *, place: str | None, device: torch.device) -> Meter:
    """Of what this peer takes of its machine.

    Args:
        place: of its checkpoints.
    """
    reserved = (lambda: int(torch.cuda.max_memory_reserved(device))) if device.type == "cuda" else None
    return Meter(network_pid=lambda: network.pid, place=place, device_bytes=reserved)


def evaluation(
    trainer: Trainer, peer_index: int, *, model: Literal["peer", "merged"], batch_norm: Statistics = "none"
) -> Iterator[Evaluating | Evaluation]:
    """Evaluate the model as it is. Where this takes long, the result comes after reports of how far it is."""
    evaluation, told = trainer.evaluation(), time.monotonic()
    while True:
        try:
            share_done = next(evaluation)
        except StopIteration as end:
            measured: Measured = end.value
            break
        if time.monotonic() - told >= _EVALUATING_S:
            told = time.monotonic()
            yield Evaluating(peer_index=peer_index, wall_time=time.time(), model=model, share_done=share_done)
    yield Evaluation(
        peer_index=peer_index,
        wall_time=time.time(),
        local_step=trainer.local_step,
        model=model,
        accuracy=measured.accuracy,
        loss=measured.loss,
        metrics=measured.metrics,
        batch_norm=batch_norm,
    )


def done(trainer: Trainer, peer_index: int) -> PeerDone:
    return PeerDone(peer_index=peer_index, wall_time=time.time(), local_step=trainer.local_step)


def finished(trainer: Trainer, peer_index: int, final: FinalResult, *, train_s: float, bytes_sent: int) -> PeerFinished:
    """That it is done.

    Args:
        bytes_sent: in all.
    """
    return PeerFinished(
        peer_index=peer_index,
        wall_time=time.time(),
        local_step=trainer.local_step,
        samples=trainer.samples,
        train_s=train_s,
        bytes_sent=bytes_sent,
        final_outcome=final.outcome,
        final_cause=final.cause,
        final_causes=final.causes,
        sketch=final.sketch,
    )


def told(notices: list[str], peer_index: int) -> Iterator[Notice]:
    """Takes out what an engine has to say."""
    while notices:
        yield Notice.now(notices.pop(0), peer_index=peer_index)


def device_notices(config: Config, device: torch.device) -> list[str]:
    reserved = config.swarm.gpus_per_peer
    if reserved > 0 and device.type == "cpu":
        return [f"swarm.gpus_per_peer={reserved:g} is reserved, but torch finds no CUDA here: it trains on the CPU"]
    return []
