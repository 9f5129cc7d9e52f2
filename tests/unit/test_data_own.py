"""Data sets of the user's own: what does not fit together, and batches of it."""

import itertools

import numpy as np
import pandas as pd
import pytest
import torch

from ray_gossip import data
from ray_gossip.config import DataConfig, parse
from ray_gossip.errors import ConfigError, DataError
from tests.unit.test_data import CPU


def tokens(number=4, length=3):
    return torch.zeros(number, length, dtype=torch.int64)


def token_dataset(**changes):
    tensors = dict.fromkeys(("train_inputs", "train_labels", "test_inputs", "test_labels"), tokens())
    return data.Dataset(**{**tensors, "num_classes": 2, **changes})


@pytest.mark.parametrize(
    ("changes", "line"),
    [
        ({"train_inputs": [["a", "b"]]}, "train_inputs cannot be converted to a tensor: can't convert np.ndarray"),
        ({"train_labels": None}, "train_labels holds no samples: its shape is []"),
        ({"test_inputs": tokens(0), "test_labels": tokens(0)}, "test_inputs holds no samples: its shape is [0, 3]"),
        ({"train_labels": tokens(5)}, "train_inputs has 4 samples, but train_labels 5"),
        ({"train_labels": tokens() + 0.5}, "train_labels must be int64 classes, not torch.float32"),
        ({"num_classes": None}, "train_labels is torch.int64: set num_classes for classification"),
        (
            {"train_labels": [0, np.nan, 0, np.inf]},
            "train_labels holds 2 values that are NaN or infinite, in rows 1, 3",
        ),
        ({"test_labels": tokens() + 2}, "test_labels must lie in 0..1 (num_classes - 1), not 2..2"),
        ({"test_labels": tokens() - 100}, "test_labels is -100 everywhere"),
        ({"train_labels": tokens()[:, 0] - 100}, "train_labels must lie in 0..1 (num_classes - 1), not -100..-100"),
        ({"test_inputs": tokens(4, 5)}, "train_inputs and test_inputs must have the same sample shape and dtype"),
        ({"scale": data.Scale(mean=(0.5,), std=(0.5,))}, "scale is for images [channels, height, width], but"),
    ],
)
def test_an_inconsistent_data_set_is_refused(changes, line):
    with pytest.raises(DataError) as error:
        data.load(DataConfig(factory="my:build"), factory=lambda: token_dataset(**changes))
    assert str(error.value).startswith(f"data.factory=my:build: {line}")


def test_a_factory_must_return_a_data_set():
    with pytest.raises(ConfigError, match=r"^data\.factory=my:build returned tuple, not a ray_gossip\.data\."):
        data.load(DataConfig(factory="my:build"), factory=lambda: (1, 2))


def test_token_batches_keep_inputs_and_labels_together():
    inputs = torch.arange(30).view(10, 3)
    batches = data.Batches(inputs, inputs + 1, batch_size=4, seed=0, device=CPU)
    for batch, labels in itertools.islice(batches, 5):
        assert batch.shape == (4, 3)
        assert labels.equal(batch + 1)
        assert set(batch[:, 0].tolist()) <= set(inputs[:, 0].tolist())


def test_arrays_tables_and_lists_are_accepted(tmp_path):
    values = np.arange(12.0).reshape(6, 2)
    np.save(tmp_path / "values.npy", values)
    given = np.load(tmp_path / "values.npy", mmap_mode="r")
    for labels, num_classes, kept in (
        ([0, 1, 1, 0, 1, 0], 2, torch.int64),
        (pd.Series(values[:, 0] > 4), 2, torch.int64),
        (values[:, 1], None, torch.float32),
    ):
        found = data.Dataset(
            train_inputs=given, train_labels=labels, test_inputs=given, test_labels=labels, num_classes=num_classes
        )
        assert found.train_labels.dtype == found.test_labels.dtype == kept
        assert found.train_labels.tolist() == list(labels)
        shard = torch.arange(6)
        inputs, _ = next(data.batches_of(found, shard, parse({}).data, seed=0, device=CPU))
        assert inputs.dtype == found.shapes["input_type"] == torch.float32
        assert sorted(inputs[:6, 0].tolist()) == values[:, 0].tolist()


def test_non_finite_inputs_are_counted_in_chunks(monkeypatch):
    monkeypatch.setattr("ray_gossip.data.dataset._CHUNK_ELEMENTS", 7)
    inputs = torch.zeros(9, 2, 2)
    inputs[4, 0, 1] = inputs[4, 1, 1] = torch.nan
    inputs[8, 0, 0] = -torch.inf
    counts = data.count_not_finite(inputs)
    assert counts.tolist() == [0, 0, 0, 0, 2, 0, 0, 0, 1]
    assert data.describe_not_finite("x", counts).startswith("x holds 3 values that are NaN or infinite, in rows 4, 8: ")


TABLE = pd.DataFrame({"a": [0.0, 1.0, 2.0], "b": [3.0, 4.0, 5.0]})


def table_dataset(train_inputs, test_inputs=TABLE):
    labels = {"train_labels": [0.0, 1.0, 0.0], "test_labels": [0, 1, 0]}
    return data.Dataset(train_inputs=train_inputs, test_inputs=test_inputs, num_classes=2, **labels)


@pytest.mark.parametrize(
    "inputs",
    [
        TABLE.iloc[::-1].iloc[::-1],
        np.ma.masked_equal(TABLE.to_numpy(), -999),
        TABLE.to_numpy()[::-1].copy()[::-1],
        TABLE.to_numpy().astype(">f8"),
        TABLE.astype({"a": "Int64"}),
        TABLE.astype({"a": int}).assign(a=[False, True, 2]),
    ],
    ids=["reversed table", "masked array", "reversed array", "big-endian", "nullable", "mixed types"],
)
def test_values_survive_any_memory_layout(inputs):
    found = table_dataset(inputs)
    assert found.train_inputs.tolist() == TABLE.to_numpy().tolist()
    assert found.train_labels.tolist() == [0, 1, 0]


def test_masked_values_and_float32_overflows_are_not_finite():
    found = table_dataset(np.ma.masked_equal(TABLE.to_numpy(), 4))
    assert data.count_not_finite(found.train_inputs).tolist() == [0, 1, 0]
    assert data.count_not_finite(torch.tensor([[1e300], [1.0]], dtype=torch.float64)).tolist() == [1, 0]


def test_tables_with_another_column_order_are_refused():
    with pytest.raises(DataError, match="columns"):
        table_dataset(TABLE, TABLE[["b", "a"]])
