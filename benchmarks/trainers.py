"""Measures what a slow peer costs under accelerate, Lightning and the Hugging Face Trainer.

Two peers train for two epochs, and a batch sleeps, as if it waited for a GPU. The time runs from the first batch of any
peer to the last. The ideal is the work divided by the peers' summed speed. Target: accelerate, whose loop uses
`peer.sampler`, takes at most 1.15 times the ideal. The other trainers have fixed shards, and no target.

    python benchmarks/trainers.py                              about three minutes
    python benchmarks/trainers.py --trainers accelerate --slowdown 10
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import torch
from support.processes import RAY_GOSSIP
from support.report import conclude, make_parser, print_table
from torch import nn
from torch.utils.data import DataLoader

import ray_gossip
from ray_gossip.loop.session import current_session

NUM_SAMPLES = 800
BATCH_SIZE = 8
NUM_EPOCHS = 2
MAX_RATIO = 1.15
RUN_S = 600.0


class SleepingModel(nn.Module):
    """Writes down the start and the end of each batch, and its samples."""

    def __init__(self, config: dict[str, Any]) -> None:
        super().__init__()
        session = current_session()
        assert session is not None
        self.weight = nn.Parameter(torch.ones(()))
        self._batch_s = config["batch_s"][session.peer_index]
        self._log = Path(config["folder"]) / f"{session.peer_index}.jsonl"

    def forward(self, numbers: torch.Tensor) -> dict[str, torch.Tensor]:
        began_at = time.time()
        time.sleep(self._batch_s)
        with self._log.open("a") as file:
            print(json.dumps([began_at, time.time(), numbers.tolist()]), file=file)
        return {"loss": self.weight.square()}


def samples() -> Any:
    return [{"numbers": number} for number in range(NUM_SAMPLES)]


def train_accelerate(config: dict[str, Any]) -> None:
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
    model = SleepingModel(config)
    model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=0.01))
    data = samples()
    sampler = ray_gossip.join(model, optimizer=optimizer).sampler(data)
    loader = accelerator.prepare(DataLoader(data, batch_size=BATCH_SIZE, sampler=sampler))
    for _ in sampler.epochs(NUM_EPOCHS):
        for batch in loader:
            accelerator.backward(model(**batch)["loss"])
            optimizer.step()
            optimizer.zero_grad()


def train_lightning(config: dict[str, Any]) -> None:
    from lightning import LightningModule, Trainer

    from ray_gossip.integrations.lightning import GossipCallback

    class Module(LightningModule):  # type: ignore[misc]
        def __init__(self) -> None:
            super().__init__()
            self.model = SleepingModel(config)

        def training_step(self, batch: dict[str, torch.Tensor]) -> Any:
            return self.model(**batch)["loss"]

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.SGD(self.parameters(), lr=0.01)

    trainer = Trainer(
        max_epochs=NUM_EPOCHS,
        callbacks=[GossipCallback()],
        default_root_dir=config["folder"],
        enable_progress_bar=False,
    )
    trainer.fit(Module(), DataLoader(ray_gossip.shard_of(samples()), batch_size=BATCH_SIZE))


def train_transformers(config: dict[str, Any]) -> None:
    from transformers import Trainer, TrainingArguments

    from ray_gossip.integrations.transformers import prepare_trainer

    arguments = TrainingArguments(
        config["folder"], per_device_train_batch_size=BATCH_SIZE, num_train_epochs=NUM_EPOCHS, disable_tqdm=True
    )
    prepare_trainer(Trainer(SleepingModel(config), arguments, train_dataset=samples())).train()


def measure(trainer: str, batch_s: list[float]) -> tuple[float, bool]:
    """Returns the seconds of training, and whether each sample was seen once in each epoch."""
    with tempfile.TemporaryDirectory() as folder:
        command = [
            *(*RAY_GOSSIP, "train", "--json", "--run-dir", f"{folder}/run", f"swarm.num_peers={len(batch_s)}"),
            f"train.loop=trainers:train_{trainer}",
            f"train.loop_args={json.dumps({'folder': folder, 'batch_s': batch_s})}",
        ]
        subprocess.run(command, cwd=Path(__file__).parent, stdout=subprocess.DEVNULL, timeout=RUN_S, check=True)
        lines = [line for path in Path(folder).glob("*.jsonl") for line in path.read_text().splitlines()]
    starts, ends, batches = zip(*map(json.loads, lines), strict=True)
    seen = sorted(number for batch in batches for number in batch)
    return max(ends) - min(starts), seen == sorted(NUM_EPOCHS * [*range(NUM_SAMPLES)])


def main() -> int:
    trainers = ["accelerate", "lightning", "transformers"]
    parser = make_parser(__doc__)
    parser.add_argument("--trainers", nargs="+", choices=trainers, default=trainers)
    parser.add_argument("--batch_s", type=float, default=0.1, help="duration of a batch in the fast peer")
    parser.add_argument("--slowdown", type=float, default=3.0, help="of the slow peer")
    options = parser.parse_args()
    batch_s = [options.batch_s, options.batch_s * options.slowdown]
    ideal_s = NUM_EPOCHS * NUM_SAMPLES / BATCH_SIZE / sum(1 / each for each in batch_s)
    rows, failures = [], []
    for trainer in options.trainers:
        seconds, is_exact = measure(trainer, batch_s)
        rows.append((trainer, seconds, seconds / ideal_s))
        if not is_exact:
            failures.append(f"{trainer} did not see each sample once in each epoch")
        if trainer == "accelerate" and seconds > MAX_RATIO * ideal_s:
            failures.append(f"accelerate took {seconds / ideal_s:.2f} times the ideal")
    print_table(f"one of two peers is {options.slowdown:g} times slower", ["trainer", "seconds", "times ideal"], rows)
    return conclude({"ideal_s": ideal_s, "seconds": {trainer: seconds for trainer, seconds, _ in rows}}, failures)


if __name__ == "__main__":
    sys.exit(main())
