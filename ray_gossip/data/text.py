"""Text as a data set (`data.name=text`): a sample is a piece of its bytes, and the labels are the next bytes."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from ray_gossip.config.data import DataConfig
from ray_gossip.data.dataset import Dataset, OnProgress
from ray_gossip.system.text_files import read_text

TRAIN_SHARE = 0.9


def load(config: DataConfig, *, on_progress: OnProgress | None = None) -> Dataset:
    return load_text(**config.args)


def load_text(path: Any = None, length: int = 32, encoding: str | None = None) -> Dataset:
    """Returns pieces of `length` bytes of the text that `read_text` reads. Its last tenth is the test split."""
    text = read_text(path, length=length, encoding=encoding)
    train, test = (tokens.unfold(0, length + 1, length) for tokens in split(to_tokens(text.encoded)))
    return Dataset(
        train_inputs=train[:, :-1],
        train_labels=train[:, 1:],
        test_inputs=test[:, :-1],
        test_labels=test[:, 1:],
        num_classes=256,
        notices=text.notices,
    )


def to_tokens(encoded: bytearray) -> Tensor:
    """Returns a token for each byte, [num_bytes] int64."""
    return torch.frombuffer(encoded, dtype=torch.uint8).long()


def split(tokens: Tensor) -> tuple[Tensor, Tensor]:
    """Returns the tokens for training and those for testing."""
    num_train = int(TRAIN_SHARE * len(tokens))
    return tokens[:num_train], tokens[num_train:]
