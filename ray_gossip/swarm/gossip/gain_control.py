"""Chooses the gains of a peer's next local step, from its groups' comparisons and from how often its rounds average."""

from __future__ import annotations

import math
from collections import deque

import numpy as np
import torch
from torch import Tensor

from ray_gossip.config.gossip import GossipConfig
from ray_gossip.mixing.gain import GainEstimator, gain_strength
from ray_gossip.mixing.update_samples import COMPARE_EVERY
from ray_gossip.state.optimizers.loaded_moments import LoadedMoments
from ray_gossip.state.optimizers.step_gain import Gains
from ray_gossip.state.training_state import TrainingState
from ray_gossip.swarm.codec.quantization import BlockLayout
from ray_gossip.swarm.codec.round_result import RoundResult
from ray_gossip.swarm.joining.averaging_state import AveragingState

_RECENT_STEPS = 24  # a multiple of the short intervals, so that their estimate does not swing


class GainControl:
    """Runs in rank 0.

    Attributes:
        gains: of the next local step. None if its optimizers need none, or rounds are too rare.
        mean_gain: their mean over all parameters, or None.
        repeated: see `StepGain`; of the latest local step.
    """

    def __init__(self, gossip: GossipConfig, layout: BlockLayout) -> None:
        self._is_enabled = gossip.has_gain
        self._layout = layout
        self.estimator = GainEstimator(len(layout.tensors.sizes))
        self._num_rounds = deque([0.0], maxlen=_RECENT_STEPS)  # in each local step
        self._mixed_shares = deque([0.0], maxlen=_RECENT_STEPS)  # the same
        self._loaded_moments = LoadedMoments()
        self._has_moments_of_peer = False  # it continues from a peer's state, and so not from DDP's
        self._sent_turn = -1
        self._computed_for: object = None  # what `gains` follows from, besides the estimator
        self.gains: Gains | None = None
        self.mean_gain: float | None = None
        self.repeated = set[int]()

    def take_sample(self, state: TrainingState, round: int) -> bytes:
        """Returns a sample of this peer's updates for the network process, once for each comparison."""
        if self.gains is None or round // COMPARE_EVERY == self._sent_turn:
            return b""
        self._sent_turn = round // COMPARE_EVERY
        return state.step_gain.sampler.take_updates(untrained=state.optimizer_steps.untrained(state.parameters))

    def record_round(self, result: RoundResult) -> None:
        for comparison in result.comparisons:
            self.estimator.add(comparison)
            self._computed_for = None
        if result.outcome == "averaged" and result.plan is not None and not result.is_only_sender:
            # Fragments of more than two bits count as a round once they cover the model.
            format = result.plan.format
            self._num_rounds[-1] += 1.0 if format.bits == 2 or format.is_low_rank else format.share
            self._mixed_shares[-1] += format.mixed_share

    def begin_local_step(self, state: TrainingState, *, num_peers: int, next_round: int) -> None:
        """Gives this rank its next gains."""
        if not self._is_enabled or not (self.gains or state.optimizer_steps.has_normalizing_optimizer):
            return
        step_gain = state.step_gain
        strength = gain_strength(_steps_for_one(self._num_rounds), cycle=_steps_for_one(self._mixed_shares))
        self._num_rounds.append(0.0)
        self._mixed_shares.append(0.0)
        for position, divisor, num_seen_steps in step_gain.sampler.take_divisors():
            self.estimator.linear_shares[position] = divisor.linear_share()
            if not self._has_moments_of_peer:
                self._loaded_moments.record(position, divisor, num_seen_steps=num_seen_steps)

        # The step before the previous round is sampled, so that the sample has left the device when it is due.
        turn = (next_round + 1) // COMPARE_EVERY
        self.repeated = step_gain.repeated
        inputs = num_peers, strength, turn, self.repeated, step_gain.is_on_host
        if inputs != self._computed_for:
            self._computed_for = inputs
            self._compute(state, num_peers, strength, turn)
        step_gain.begin_local_step(self.gains)

    def saved_state(self) -> dict[str, list[Tensor]]:
        """Returns its part of the averaging state, which is empty with SGD."""
        values = self.estimator.state.ravel()
        return {"gains": [torch.from_numpy(values)]} if values.any() else {}

    def load_state(self, saved: AveragingState) -> None:
        state, gains = self.estimator.state, saved.get("gains")
        if gains is not None and gains.numel() == state.size and gains.isfinite().all():
            state[:] = gains.view(state.shape).numpy()
            self._has_moments_of_peer = True
            self._computed_for = None

    def _compute(self, state: TrainingState, num_peers: int, strength: float, turn: int) -> None:
        if num_peers < 2 or not strength or not state.optimizer_steps.normalizes(state.parameters):
            self.gains = self.mean_gain = None
            return
        sizes = self._layout.tensors.sizes
        strengths = strength * np.array(state.optimizer_steps.are_normalized(state.parameters), np.float32)
        strengths[[*self.repeated]] = 0
        factors, decay_powers = self.estimator.compute(
            num_peers,
            strength=strengths,
            intermittent=state.optimizer_steps.intermittent(state.parameters),
            with_eps_under_root=state.optimizer_steps.with_eps_under_root(state.parameters),
            moment_ratios=self._loaded_moments.ratios,
        )
        self.gains = Gains(factors.tolist(), decay_powers.tolist(), turn, state.step_gain.is_on_host)
        self.mean_gain = float(factors @ sizes / sum(sizes))


def _steps_for_one(by_step: deque[float]) -> float:
    return len(by_step) / sum(by_step) if any(by_step) else math.inf
