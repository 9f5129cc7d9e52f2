"""What the methods train: the built-in GPT or a LoRA on a text, or a model on images."""

from __future__ import annotations

import importlib.util
import math
import re
from collections import Counter
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

import ray_gossip
from ray_gossip import data
from ray_gossip.config import parse
from support.methods.task import Task
from support.training import State, build_model

LENGTH = 32  # tokens in a sequence
CPU = torch.device("cpu")


def _import_gpt() -> Any:
    """Returns `configs/gpt.py` of the checkout that runs, because earlier versions have no built-in GPT."""
    files = (root / "configs" / "gpt.py" for root in (Path(ray_gossip.__file__).parents[1], Path(__file__).parents[3]))
    spec = importlib.util.spec_from_file_location("gpt", next(file for file in files if file.is_file()))
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


gpt = _import_gpt()


class Score(NamedTuple):
    loss: float
    accuracy: float


class Workload:
    """A network with its data and its training recipe."""

    network: nn.Module
    test_inputs: Tensor
    test_labels: Tensor
    warmup_steps = 1
    max_gradient_norm: float | None = None

    def build_optimizers(self, task: Task) -> list[torch.optim.Optimizer]:
        trained = {name: each for name, each in self.network.named_parameters() if each.requires_grad}
        kind = task.optimizer or ("adamw" if task.text else "sgd")
        if kind == "sgd":
            return [torch.optim.SGD(trained.values(), lr=task.lr, momentum=0.9, weight_decay=5e-4)]
        names = [name for name, each in trained.items() if kind == "muon" and "blocks." in name and each.dim() == 2]
        matrices, decay = [trained.pop(name) for name in names], task.weight_decay
        adamw = torch.optim.AdamW(trained.values(), task.lr, betas=(0.9, task.beta2), weight_decay=decay, fused=True)
        if not matrices:
            return [adamw]
        return [adamw, torch.optim.Muon(matrices, task.lr, weight_decay=decay, adjust_lr_fn="match_rms_adamw")]

    def state(self) -> State:
        """Returns what training changes."""
        frozen = {
            name for name, each in self.network.named_parameters(remove_duplicate=False) if not each.requires_grad
        }
        return {name: each for name, each in self.network.state_dict().items() if name not in frozen}

    def batch(self, step: int) -> tuple[Tensor, Tensor]:
        """Returns the inputs and labels of this process for a local step, counted from 0."""
        raise NotImplementedError

    def lr_factor(self, step: float, num_steps: int) -> float:
        """Returns the share of the peak learning rate at a step, counted from 1: a warm-up times a cosine."""
        return min(1.0, step / self.warmup_steps) * (1 + math.cos(math.pi * min(1.0, step / num_steps))) / 2

    @torch.no_grad()
    def evaluate(self, state: State, *, every: int = 1) -> Score:
        """Returns the score of these parameters on every n-th test sample."""
        self.network.load_state_dict(self.network.state_dict() | state)
        self.network.eval()
        logits = torch.cat([self.network(inputs) for inputs in torch.split(self.test_inputs[::every], 100)])
        labels = self.test_labels[::every]
        return Score(loss_of(logits, labels).item(), (logits.argmax(dim=-1) == labels).float().mean().item())


class Text(Workload):
    """Random sequences of a text, with one token for each byte that occurs in it."""

    warmup_steps = 40
    max_gradient_norm = 1.0

    def __init__(self, task: Task) -> None:
        torch.manual_seed(task.seed)
        vocabulary, tokens = torch.unique(self._read_tokens(task), return_inverse=True)
        train, test = gpt.split(tokens)
        self.network = self._build_network(task, vocabulary)
        alphabets = [torch.randperm(len(vocabulary)) for _ in range(task.world * task.skewed)]
        self._sequences = (alphabets[task.shard][train] if alphabets else train).unfold(0, LENGTH + 1, 1)
        # The swarm's batch of a step does not depend on the number of processes that share it.
        generator = torch.Generator().manual_seed(task.seed)
        starts = torch.randint(len(train) - LENGTH - 1, (task.steps, task.world, task.batch_size), generator=generator)
        self._starts = starts[:, task.shard]
        test_sequences = test[:-1].unfold(0, LENGTH + 1, (8 if task.lora else 2) * LENGTH)
        test_sequences = torch.cat([each[test_sequences] for each in alphabets] or [test_sequences])
        self.test_inputs = test_sequences[:, :-1]
        self.test_labels = test_sequences[:, 1:]

    def batch(self, step: int) -> tuple[Tensor, Tensor]:
        sequences = self._sequences[self._starts[step]]
        return sequences[:, :-1], sequences[:, 1:]

    def _read_tokens(self, task: Task) -> Tensor:
        tokens: Tensor = gpt.read_tokens(Path(task.text), length=LENGTH)
        return tokens

    def _build_network(self, task: Task, vocabulary: Tensor) -> nn.Module:
        network: nn.Module = gpt.GPT((LENGTH,), len(vocabulary), task.width, task.layers)
        return network


class Words(Text):
    """Has a token for each frequent word or sign, and one for all others. Most rows of the embedding are rare."""

    def _read_tokens(self, task: Task) -> Tensor:
        words = re.findall(r"\w+|\S|\n", Path(task.text).read_text(encoding="utf-8", errors="replace").casefold())
        frequent = {word: token for token, (word, _) in enumerate(Counter(words).most_common(task.words - 1))}
        return torch.tensor([frequent.get(word, len(frequent)) for word in words])


class LoRA(Text):
    """Adapters of rank 8 for the attention of a pretrained GPT-2, which keeps only the tokens of the text."""

    warmup_steps = 10

    def _read_tokens(self, task: Task) -> Tensor:
        from transformers import AutoTokenizer

        text = Path(task.text).read_text(encoding="utf-8")
        tokenizer = AutoTokenizer.from_pretrained(task.lora, local_files_only=task.is_offline)
        return torch.tensor(tokenizer(text, verbose=False).input_ids)

    def _build_network(self, task: Task, vocabulary: Tensor) -> nn.Module:
        from transformers import AutoModel

        no_dropout = dict.fromkeys(("attn_pdrop", "embd_pdrop", "resid_pdrop"), 0)
        body = AutoModel.from_pretrained(task.lora, local_files_only=task.is_offline, **no_dropout)
        return _AdaptedModel(body, vocabulary)


class _AdaptedModel(nn.Module):
    def __init__(self, body: Any, vocabulary: Tensor) -> None:
        super().__init__()
        body.wte = nn.Embedding.from_pretrained(body.wte.weight[vocabulary])  # type: ignore[no-untyped-call]
        self.body, self.adapters = body.requires_grad_(False), nn.ModuleList()
        for block in body.h:
            num_inputs, num_outputs = block.attn.c_attn.weight.shape
            down, up = nn.Linear(num_inputs, 8, bias=False), nn.Linear(8, num_outputs, bias=False)
            nn.init.zeros_(up.weight)
            self.adapters.append(adapter := nn.Sequential(down, up))
            block.attn.c_attn.register_forward_hook(lambda _, inputs, output, add=adapter: output + add(inputs[0]))

    def forward(self, tokens: Tensor) -> Tensor:
        return nn.functional.linear(self.body(tokens, use_cache=False).last_hidden_state, self.body.wte.weight)


class Images(Workload):
    """The digits, or the augmented images of a `data.factory`."""

    def __init__(self, task: Task) -> None:
        source = {"factory": task.data, "augment": "standard"} if task.data else {"name": "digits"}
        source["shards"] = "label_sorted" if task.skewed else "iid"
        config = parse(
            {"seed": task.seed, "data": {**source, "batch_size": task.batch_size}, "model": {"name": task.model}}
        )
        dataset = data.load(config.data)
        self.network = build_model(config, dataset)
        shard = data.deal(dataset.train_labels, task.world, config=config.data, seed=task.seed)[task.shard]
        self._batches = data.batches_of(dataset, shard, config.data, seed=1000 * task.seed + task.rank, device=CPU)
        self.test_inputs = data.Normaliser(dataset.scale, device=CPU)(dataset.test_inputs)
        self.test_labels = dataset.test_labels

    def batch(self, step: int) -> tuple[Tensor, Tensor]:
        return next(self._batches)


class Template(Workload):
    """The script of `ray-gossip init`: its CNN, its split of the digits, and SGD at a constant rate."""

    def __init__(self, task: Task) -> None:
        script = importlib.import_module("ray_gossip.cli.templates.train")
        self._training, test = script.load_data()
        self.test_inputs, self.test_labels = test.tensors
        torch.manual_seed(task.seed)
        self.network = script.make_model()
        self._task = task
        self._generator = torch.Generator().manual_seed(task.seed)
        self._order = torch.zeros(0, dtype=torch.int64)  # of the samples of all processes, one epoch after another

    def build_optimizers(self, task: Task) -> list[torch.optim.Optimizer]:
        return [torch.optim.SGD(self.network.parameters(), lr=task.lr, momentum=0.9)]

    def lr_factor(self, step: float, num_steps: int) -> float:
        return 1.0

    def batch(self, step: int) -> tuple[Tensor, Tensor]:
        begin = (step * self._task.world + self._task.shard) * self._task.batch_size
        end = begin + self._task.batch_size
        while len(self._order) < end:
            self._order = torch.cat([self._order, torch.randperm(len(self._training), generator=self._generator)])
        inputs, labels = self._training[self._order[begin:end]]
        return inputs, labels


def build_workload(task: Task) -> Workload:
    if task.is_template:
        return Template(task)
    if task.lora:
        return LoRA(task)
    if task.words:
        return Words(task)
    return Text(task) if task.text else Images(task)


def loss_of(logits: Tensor, labels: Tensor) -> Tensor:
    return nn.functional.cross_entropy(logits.flatten(0, -2), labels.flatten())
