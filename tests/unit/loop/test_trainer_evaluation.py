"""Each batch that a trainer evaluates is a sign of life, so a long evaluation is not taken for a hang."""

from __future__ import annotations

from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

from ray_gossip.loop.session import use_session
from tests.unit.loop.test_integrations import session_of

NUM_BATCHES = 4


def check_rises_with_each_batch(signs_of_life: list[int]) -> None:
    assert len(signs_of_life) == NUM_BATCHES
    assert all(earlier < later for earlier, later in pairwise(signs_of_life))


@pytest.mark.thorough
@pytest.mark.filterwarnings("ignore:.*LeafSpec:FutureWarning")  # Lightning uses a class that torch has deprecated
@pytest.mark.filterwarnings("ignore:.*(does not have many workers|available but not used)")  # on larger machines
@pytest.mark.parametrize("method", ["validate", "test", "predict"])
def test_lightning_evaluation_batch_is_sign_of_life(method: str, tmp_path: Path) -> None:
    lightning = pytest.importorskip("lightning")
    from ray_gossip.integrations.lightning import GossipCallback

    session, signs_of_life = session_of(0, 1), list[int]()

    class Model(lightning.LightningModule):
        def validation_step(self, batch: Tensor) -> None:
            signs_of_life.append(session.num_signs_of_life)

        def test_step(self, batch: Tensor) -> None:
            self.validation_step(batch)

        def predict_step(self, batch: Tensor) -> Tensor:
            self.validation_step(batch)
            return batch

    with use_session(session):
        trainer = lightning.Trainer(
            accelerator="cpu", logger=False, default_root_dir=tmp_path, callbacks=[GossipCallback()]
        )
        getattr(trainer, method)(Model(), DataLoader(torch.ones(NUM_BATCHES, 2)))
    check_rises_with_each_batch(signs_of_life)


@pytest.mark.thorough
@pytest.mark.parametrize("method", ["evaluate", "predict"])
def test_hugging_face_evaluation_batch_is_sign_of_life(method: str, tmp_path: Path) -> None:
    transformers = pytest.importorskip("transformers")
    from ray_gossip.integrations.transformers import prepare_trainer

    session, signs_of_life = session_of(0, 1), list[int]()

    class Model(nn.Linear):
        def forward(self, inputs: Tensor) -> Any:
            signs_of_life.append(session.num_signs_of_life)
            return {"logits": super().forward(inputs)}

    arguments = transformers.TrainingArguments(str(tmp_path), per_device_eval_batch_size=1, use_cpu=True)
    with use_session(session):
        trainer = prepare_trainer(transformers.Trainer(model=Model(2, 1), args=arguments))
        getattr(trainer, method)([{"inputs": torch.ones(2)}] * NUM_BATCHES)
    check_rises_with_each_batch(signs_of_life)
