"""A trainer that goes on from what was saved takes the same steps, bit for bit, as one that was never interrupted."""

import random

import numpy as np
import pytest
import torch
from torch import nn

from ray_gossip.loop.checkpoint_state import LoopCheckpointState
from ray_gossip.state.checkpoint_state import seed_random_generators
from tests.unit.trainers import EVERYTHING, make_trainer

KEPT = {"gains": torch.arange(3.0)}


class Restless(nn.Sequential):
    """Draws random numbers from all that there are, and has statistics."""

    def __init__(self):
        super().__init__(nn.Flatten(), nn.Linear(64, 16), nn.BatchNorm1d(16), nn.Dropout(0.3), nn.Linear(16, 10))

    def forward(self, inputs):
        outputs = super().forward(inputs)
        return outputs * (1 + 0.1 * random.random() + 0.1 * float(np.random.rand())) if self.training else outputs


def trainer(**sections):
    torch.manual_seed(3)
    sections = {"optimizer": {"name": "AdamW", "lr": 0.01, "schedule": "cosine"}, **sections}
    return make_trainer(model=Restless(), train={"local_steps": 100}, **sections)


def resume(trainer, state, *, samples, is_same_shard):
    state = state | {"round": -1, "samples": samples, "position": state["position"] if is_same_shard else 0}
    saved = LoopCheckpointState(trainer.model, None, state=state, trainer=trainer)
    saved.restore_rng_and_hook_optimizer()


def checkpoint_state(trainer, *, kept):
    saved = LoopCheckpointState(trainer.model, None, trainer=trainer)
    return saved.state_dict({}, local_step=0, samples=0, averaging_state=kept, averaged=[])


def saved_at(local_step, *, then):
    """What was saved at a local step, and the model some steps later."""
    torch.manual_seed(0), random.seed(0), np.random.seed(0)
    origin = trainer()
    for _ in range(local_step):
        origin.step()
    state = checkpoint_state(origin, kept=KEPT)
    for _ in range(then):
        origin.step()
    return state, list(origin.model_state_dict().values())


def test_training_randomness_is_determined_by_seed():
    trained = []
    for numbers in ((0, 1), (0, 1), (0, 2), (1, 1)):
        stepping = trainer()
        seed_random_generators(*numbers)
        for _ in range(3):
            stepping.step()
        trained.append(torch.cat([each.flatten() for each in stepping.model_state_dict().values()]))
    first, again, *others = trained
    assert torch.equal(first, again)
    assert not any(torch.equal(first, each) for each in others)


@pytest.mark.thorough
@pytest.mark.parametrize("local_step", [0, 7, 50])  # an epoch has 44.8 batches
def test_resumed_trainer_matches_uninterrupted_run_bitwise(local_step):
    state, expected = saved_at(local_step, then=30)
    torch.manual_seed(99), random.seed(99), np.random.seed(99)
    replacement = trainer()
    resume(replacement, state, samples=state["samples"], is_same_shard=True)
    assert replacement.samples == 32 * local_step
    for _ in range(30):
        replacement.step()
    for own, theirs in zip(replacement.model_state_dict().values(), expected, strict=True):
        assert torch.equal(own, theirs)
    assert replacement.samples == 32 * (local_step + 30)


def test_resume_after_resharding_matches_uninterrupted_run_bitwise():
    shard = EVERYTHING[::3]
    torch.manual_seed(0), random.seed(0), np.random.seed(0)
    origin, replacement = (trainer(optimizer={"name": "AdamW", "schedule": "constant"}) for _ in range(2))
    for local_step in range(12):
        if local_step == 5:
            origin.set_shard(shard)
        origin.step()
    state = checkpoint_state(origin, kept=KEPT)
    origin.step()
    replacement.set_shard(shard)
    resume(replacement, state, samples=state["samples"] + 1000, is_same_shard=True)  # with what others had seen
    replacement.step()
    assert all(map(torch.equal, replacement.model_state_dict().values(), origin.model_state_dict().values()))


def test_resuming_on_different_shard_resets_data_position_but_continues_sample_count():
    state, _ = saved_at(7, then=0)
    replacement = trainer()
    replacement.set_shard(EVERYTHING[::3])
    resume(replacement, state, samples=1000, is_same_shard=False)
    assert (replacement.samples, replacement.batches.samples) == (1000, 0)
    replacement.step()
    assert replacement.samples == 1032
