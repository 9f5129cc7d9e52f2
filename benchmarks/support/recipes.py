"""The kinds of work of `breadth.py`: models, each with its data, loss and optimizer."""

from __future__ import annotations

import functools

import torch
from sklearn.datasets import load_digits, load_wine
from torch import Tensor, nn, optim
from torch.nn import functional

from ray_gossip import data
from ray_gossip.config.loading import load
from ray_gossip.models.gpt import GPT
from ray_gossip.models.resnet7 import ResNet7
from support.python_manual import TEXT

NUM_CHARACTERS = 128
TEST_EVERY = 5  # every fifth row is held out
PIXEL_NOISE = 0.4  # clean digits are so easy that all methods would reach a loss near zero


class Recipe(nn.Module):
    """A model whose forward pass takes a batch of its rows, and returns the loss."""

    batch_size = 16  # of one peer
    clip_norm: float | None = None

    def load_rows(self) -> Tensor:
        """Returns all samples, [num_samples, num_columns]."""
        return _load_digits()

    def build_optimizer(self) -> optim.Optimizer:
        return optim.AdamW(self.parameters(), lr=0.005)

    def shard(self, rows: Tensor, rank: int, num_peers: int) -> Tensor:
        return rows[rank::num_peers]

    def split(self) -> tuple[Tensor, Tensor]:
        """Returns the rows for training and those for testing."""
        rows = self.load_rows()
        is_test = torch.arange(len(rows)) % TEST_EVERY == 0
        return rows[~is_test], rows[is_test]


class Transformer(Recipe):
    """The built-in GPT predicts characters, with AdamW and a clip."""

    batch_size = 8
    clip_norm = 1.0
    width = 64
    lr = 0.0045

    def __init__(self) -> None:
        super().__init__()
        self.network = GPT((32,), NUM_CHARACTERS, self.width)

    def load_rows(self) -> Tensor:
        return _load_text(length=33)

    def build_optimizer(self) -> optim.Optimizer:
        return optim.AdamW(self.parameters(), lr=self.lr, betas=(0.9, 0.95), weight_decay=0.1, fused=True)

    def forward(self, rows: Tensor) -> Tensor:
        return functional.cross_entropy(self.network(rows[:, :-1]).mT, rows[:, 1:])


class Recurrent(Recipe):
    """A GRU predicts characters, with RMSprop."""

    def __init__(self) -> None:
        super().__init__()
        self.body = nn.Sequential(nn.Embedding(NUM_CHARACTERS, 24), nn.GRU(24, 64, batch_first=True))
        self.head = nn.Linear(64, NUM_CHARACTERS)

    def load_rows(self) -> Tensor:
        return _load_text(length=11)

    def build_optimizer(self) -> optim.Optimizer:
        return optim.RMSprop(self.parameters(), lr=0.01)

    def forward(self, rows: Tensor) -> Tensor:
        states, _ = self.body(rows[:, :-1])
        return functional.cross_entropy(self.head(states).mT, rows[:, 1:])


class Convolutional(Recipe):
    """A CNN with BatchNorm classifies noisy digits, with SGD and momentum."""

    def __init__(self) -> None:
        super().__init__()
        self.network = nn.Sequential(nn.Unflatten(1, (1, 8, 8)))
        for num_inputs, num_outputs in ((1, 16), (16, 32)):
            self.network.extend([nn.Conv2d(num_inputs, num_outputs, 3), nn.BatchNorm2d(num_outputs), nn.ReLU()])
        self.network.extend([nn.Flatten(), nn.Linear(512, 10)])

    def build_optimizer(self) -> optim.Optimizer:
        return optim.SGD(self.parameters(), lr=0.05, momentum=0.9, weight_decay=5e-4)

    def forward(self, rows: Tensor) -> Tensor:
        return functional.cross_entropy(self.network(_noisy_pixels(rows)), rows[:, -1].long())


class Autoencoder(Recipe):
    """A variational autoencoder models the digits, with AdamW."""

    def __init__(self) -> None:
        super().__init__()
        self.encoder = _perceptron(64, 16)
        self.decoder = _perceptron(8, 64)

    def forward(self, rows: Tensor) -> Tensor:
        pixels = rows[:, :-1]
        mean, log_scale = self.encoder(pixels).chunk(2, dim=1)
        posterior = torch.distributions.Normal(mean, log_scale.exp())
        divergence = torch.distributions.kl_divergence(posterior, torch.distributions.Normal(0.0, 1.0))
        error = functional.mse_loss(self.decoder(posterior.rsample()), pixels, reduction="sum")
        return (error / (2 * 0.15**2) + divergence.sum()) / len(rows)


class Contrastive(Recipe):
    """An encoder matches two noisy views of each digit in a batch, with AdamW."""

    batch_size = 32

    def __init__(self) -> None:
        super().__init__()
        self.encoder = _perceptron(64, 32)

    def forward(self, rows: Tensor) -> Tensor:
        first, second = (functional.normalize(self.encoder(_noisy_pixels(rows))) for _ in range(2))
        return functional.cross_entropy(first @ second.T / 0.1, torch.arange(len(rows)))


class Recommender(Recipe):
    """Two tables with sparse gradients factorize generated ratings, with Adagrad."""

    batch_size = 128
    table_size = 500

    def __init__(self) -> None:
        super().__init__()
        self.users = nn.Embedding(self.table_size, 8, sparse=True)
        self.items = nn.Embedding(self.table_size, 8, sparse=True)
        for table in self.parameters():
            nn.init.normal_(table, std=0.1)

    def load_rows(self) -> Tensor:
        generator = torch.Generator().manual_seed(0)
        tastes, traits = torch.randn(2, self.table_size, 4, generator=generator)
        users, items = torch.randint(self.table_size, (2, 100_000), generator=generator)
        ratings = torch.normal((tastes[users] * traits[items]).sum(dim=1), 1.0, generator=generator) / 2
        return torch.stack([users, items, ratings], dim=1)

    def build_optimizer(self) -> optim.Optimizer:
        return optim.Adagrad(self.parameters(), lr=0.3)

    def forward(self, rows: Tensor) -> Tensor:
        users, items, ratings = rows.T
        return functional.mse_loss((self.users(users.long()) * self.items(items.long())).sum(dim=1), ratings)


class RareLabel(Recipe):
    """A perceptron finds the noisy eights, which are 2 % of the digits, with AdamW and a tight clip."""

    clip_norm = 0.1

    def __init__(self) -> None:
        super().__init__()
        self.network = _perceptron(64, 1)

    def split(self) -> tuple[Tensor, Tensor]:
        train, test = (rows.repeat_interleave(torch.where(rows[:, -1] == 8, 1, 5), dim=0) for rows in super().split())
        return train, test

    def forward(self, rows: Tensor) -> Tensor:
        is_eight = rows[:, -1:] == 8
        return functional.binary_cross_entropy_with_logits(self.network(_noisy_pixels(rows)), is_eight.float())


class DifferentClasses(Recipe):
    """A perceptron classifies noisy digits, with AdamW. Each peer holds three or four of the classes."""

    def __init__(self) -> None:
        super().__init__()
        self.network = _perceptron(64, 10)

    def shard(self, rows: Tensor, rank: int, num_peers: int) -> Tensor:
        return rows[rows[:, -1].argsort(stable=True)].tensor_split(num_peers)[rank]

    def forward(self, rows: Tensor) -> Tensor:
        return functional.cross_entropy(self.network(_noisy_pixels(rows)), rows[:, -1].long())


class UnscaledFeatures(Recipe):
    """A perceptron classifies wines, with AdamW. The columns of its table range from 0.1 to 1,000."""

    def __init__(self) -> None:
        super().__init__()
        self.network = nn.Sequential(nn.Linear(13, 64), nn.ReLU(), nn.Linear(64, 3))

    def load_rows(self) -> Tensor:
        return torch.column_stack([*map(torch.tensor, load_wine(return_X_y=True))]).float()

    def forward(self, rows: Tensor) -> Tensor:
        return functional.cross_entropy(self.network(rows[:, :-1]), rows[:, -1].long())


SMALL_RECIPES = [each.__name__ for each in Recipe.__subclasses__()]


class WideTransformer(Transformer):
    """The same GPT with 1.6 million parameters, in mixed precision."""

    batch_size = 4
    width = 256
    lr = 0.002

    def forward(self, rows: Tensor) -> Tensor:
        with torch.autocast("cpu", torch.bfloat16):
            return super().forward(rows)


class ResNet(Recipe):
    """The built-in ResNet-7 classifies CIFAR-10, which it downloads, with SGD and momentum, in mixed precision."""

    batch_size = 8

    def __init__(self) -> None:
        super().__init__()
        self.network = ResNet7(3, 10, nn.BatchNorm2d)

    def split(self) -> tuple[Tensor, Tensor]:
        return _load_cifar10()

    def build_optimizer(self) -> optim.Optimizer:
        return optim.SGD(self.parameters(), lr=0.05, momentum=0.9, weight_decay=5e-4)

    def forward(self, rows: Tensor) -> Tensor:
        images = (rows[:, :-1].view(-1, 3, 32, 32).float() - 120) / 62
        with torch.autocast("cpu", torch.bfloat16):
            return functional.cross_entropy(self.network(images), rows[:, -1].long())


RECIPES = {each.__name__: each for each in (*Recipe.__subclasses__(), WideTransformer)}


@functools.cache
def _load_cifar10() -> tuple[Tensor, Tensor]:
    """Returns the rows for training and for testing: the bytes of an image, followed by its label."""
    images = data.load(load(overrides=["data.name=cifar10", "data.download=true"]).data)
    return (
        torch.column_stack([images.train_inputs.flatten(1), images.train_labels.byte()]),
        torch.column_stack([images.test_inputs.flatten(1), images.test_labels.byte()]),
    )


@functools.cache
def _load_digits() -> Tensor:
    """Returns rows of 64 pixels from 0 to 1, followed by the label."""
    pixels, labels = map(torch.tensor, load_digits(return_X_y=True))
    return torch.column_stack([pixels / 16, labels]).float()


def _noisy_pixels(rows: Tensor) -> Tensor:
    return torch.normal(rows[:, :-1], PIXEL_NOISE)


@functools.cache
def _load_text(*, length: int) -> Tensor:
    return torch.tensor(list(TEXT.encode("ascii", "replace"))).unfold(0, length, length)


def _perceptron(num_inputs: int, num_outputs: int, width: int = 96) -> nn.Module:
    hidden = [nn.Linear(num_inputs, width), nn.GELU(), nn.Linear(width, width), nn.GELU()]
    return nn.Sequential(*hidden, nn.Linear(width, num_outputs))
