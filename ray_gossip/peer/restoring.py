"""How a peer goes on: from a checkpoint or another process, or with a neighbour's model when its own has diverged."""

from __future__ import annotations

import io
import math
from collections import deque
from collections.abc import Sequence
from statistics import median
from typing import Any

import torch

from ray_gossip.checkpoints.writer import Resumed, load
from ray_gossip.config import Config
from ray_gossip.errors import ConfigError, DivergedError, OverflowsError, UserError
from ray_gossip.gossip.absence import caught_up
from ray_gossip.gossip.network import Network
from ray_gossip.gossip.protocols import Engine
from ray_gossip.records import Progress, RoundReport
from ray_gossip.training.saved_state import go_on_from
from ray_gossip.training.trainer import Trainer

_USUAL, _ENOUGH = 50, 10  # losses of which the median is the usual one; fewer say too little
_IN_A_ROW = 3  # losses that are too high; one or two may come of a few hard samples


class SpikeGuard:
    """Sees a peer's losses one after the other.

    Args:
        factor: how many times the usual loss is too much; None: only what is not finite is.
    """

    def __init__(self, factor: float | None) -> None:
        self._factor = factor
        self.begin_anew()

    def begin_anew(self) -> None:
        """Other samples, or another model, have another usual loss: learn it from the losses to come."""
        self._losses: deque[float] = deque(maxlen=_USUAL)
        self._num_high = 0  # in a row

    def see(self, loss: float) -> str:
        """What is wrong with it, mostly nothing. After anything else, the peer is taken to go on with another model."""
        if not math.isfinite(loss):
            self.begin_anew()
            return "its training loss is not finite"
        usual = median(self._losses) if len(self._losses) >= _ENOUGH else math.inf
        if self._factor is None or not loss > self._factor * usual > 0:
            self._losses.append(loss)
            self._num_high = 0
            return ""
        self._num_high += 1
        if self._num_high < _IN_A_ROW:
            return ""
        self.begin_anew()
        return f"its training loss {loss:.3g} is above train.loss_spike={self._factor:g} times the usual {usual:.3g}"


def go_on(trainer: Trainer, network: Network, resumed: Resumed, *, dealt_to: Sequence[int]) -> None:
    """From what this peer, or another, has saved; before the first local step, and before it is declared.

    Args:
        dealt_to: peers among which the samples are dealt now.

    Raises:
        ConfigError: that is of another model or optimizer.
        SwarmError: it cannot be read.
    """
    found = load(resumed.place, resumed.mark, resumed.name)
    try:
        is_same_shard = resumed.is_same_shard and found["dealt_to"] == list(dealt_to)
        go_on_from(trainer, found, samples=resumed.samples, is_same_shard=is_same_shard)
    except (RuntimeError, ValueError, KeyError, TypeError) as error:
        why = "; ".join(map(str.strip, str(error).splitlines()))
        raise ConfigError(f"checkpoint {resumed.mark} is of another model or optimizer: {why}") from error
    network.keep(found["kept"])
    network.first_round = found.get("round", -1) + 1


def snapshot_of(trainer: Trainer, **more: Any) -> bytes:
    """Its state and more, in bytes. Waits for the steps queued so far; call it between two of them."""
    buffer = io.BytesIO()
    with trainer.evaluated():
        torch.save(trainer.state() | more, buffer)
    return buffer.getvalue()


def take_up(trainer: Trainer, snapshot: bytes) -> dict[str, Any]:
    """Go on from a snapshot, before the first local step. Returns what it holds."""
    found: dict[str, Any] = torch.load(io.BytesIO(snapshot), map_location="cpu", weights_only=True)
    trainer.load_state(found)
    return found


class Restoring:
    """One peer's. Each method returns the rounds that have ended meanwhile.

    Attributes:
        spikes: knows the usual training loss.
    """

    def __init__(self, config: Config, trainer: Trainer, engine: Engine) -> None:
        self._config, self._trainer, self._engine = config, trainer, engine
        self.spikes = SpikeGuard(config.train.loss_spike)

    def step(self) -> list[RoundReport]:
        """Take a local step, from a neighbour's model if there is none from this peer's.

        Raises:
            OverflowsError: there is none from neighbours' models either, or nobody has one to give.
            DivergedError: the parameters are not finite, and this peer was restored too often.
        """
        ended: list[RoundReport] = []
        while True:
            try:
                self._trainer.step()
            except OverflowsError as error:
                try:
                    ended += self._engine.restore(self._trainer.local_step, str(error))
                except (DivergedError, UserError):  # UserError: this engine takes over nobody's model
                    raise error from None  # which names more that helps
            else:
                ended += self._engine.after_step(self._trainer.local_step)
                reached = caught_up(self._engine, self._trainer.local_step, ended)
                if reached != self._trainer.local_step:
                    self._trainer.skip_to(reached)
                return ended

    def look_at(self, progress: Progress) -> list[RoundReport]:
        """Go on with a neighbour's model if the training loss says so. Raises DivergedError."""
        why = self.spikes.see(progress.loss) if progress.loss is not None else ""
        if not why or self._config.engine != "gossip":
            return []
        return self._engine.restore(progress.local_step, f"at local step {progress.local_step} {why}")
