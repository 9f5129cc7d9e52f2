"""A text data set that needs no download: the pages that Python's `help()` shows, about 400 kB."""

from pydoc_data.topics import topics

import torch

from ray_gossip.data import Dataset

NUM_TEST_SAMPLES = 64


def load(length: int) -> Dataset:
    """Returns pieces of `length` bytes, whose labels are the next bytes."""
    words = " ".join(dict.fromkeys(topics.values())).split()  # indentation would be too easy to predict
    pieces = torch.tensor(list(" ".join(words).encode())).unfold(0, length + 1, length)
    order = torch.randperm(len(pieces), generator=torch.Generator().manual_seed(0))
    test, train = pieces[order].tensor_split([NUM_TEST_SAMPLES])
    return Dataset(
        train_inputs=train[:, :-1],
        train_labels=train[:, 1:],
        test_inputs=test[:, :-1],
        test_labels=test[:, 1:],
        num_classes=256,
    )
