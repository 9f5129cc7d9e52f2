"""Measures how much training time a peer loses to a checkpoint.

One peer trains with Adam, on a GPU if there is one, in alternating turns of equal length: without a checkpoint, with a
background checkpoint at the start, and with a blocking `torch.save`. The local steps that a turn loses are the cost of
the checkpoint. It includes the copy to host memory and the slowdown from writing in the background.

Targets: checkpoints take at most 2 % of the training time, and each is on disk before its turn ends.

    python benchmarks/checkpoints.py                              500 MB at the default interval of 600 s
    python benchmarks/checkpoints.py --megabytes 2000 --every_s 60
"""

from __future__ import annotations

import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from support.report import conclude, make_parser, print_table
from torch import nn

from ray_gossip import data
from ray_gossip.checkpoints.writer import CheckpointSaver
from ray_gossip.config import Config, parse
from ray_gossip.training.checkpoint_state import checkpoint_state
from ray_gossip.training.trainer import Trainer

MAX_SHARE = 0.02  # of the time of local steps
COPIES = 3  # a checkpoint holds each parameter and Adam's two moments
WARM_UP = 5


def make_trainer(megabytes: float, device: torch.device) -> Trainer:
    """Returns a trainer of the digits whose checkpoint has this size."""
    dataset = data.load(Config().data)
    width = int((megabytes * 1e6 / 4 / COPIES) ** 0.5)
    model = nn.Sequential(nn.Flatten(), nn.Linear(64, width), nn.ReLU(), nn.Linear(width, width), nn.Linear(width, 10))
    config = parse({"optimizer": {"name": "Adam", "lr": 1e-5}, "train": {"local_steps": 10**9}})
    shard = torch.arange(len(dataset.train_labels))
    return Trainer(config, model=model, dataset=dataset, shard=shard, device=device)


def step(trainer: Trainer) -> None:
    trainer.step()
    if trainer.device.type == "cuda":
        torch.cuda.synchronize()  # count only finished steps


def steps_in(
    seconds: float,
    trainer: Trainer,
    saving: CheckpointSaver,
    begin: Callable[[], Any],
    *,
    state: Callable[[], dict[str, Any]],
) -> float:
    """Calls `begin` and trains. Returns the number of local steps that fit into `seconds`."""
    started, num_steps = time.monotonic(), 0
    begin()
    while (elapsed := time.monotonic() - started) < seconds:
        step(trainer)
        saving.after_step(trainer.local_step, state)
        num_steps += 1
    return num_steps * seconds / elapsed


def main() -> int:
    parser = make_parser(__doc__)
    parser.add_argument("--megabytes", type=float, default=500.0, help="of one peer's checkpoint")
    parser.add_argument("--every_s", type=float, default=Config().checkpoint.every_s, help="between two checkpoints")
    parser.add_argument("--turn_s", type=float, default=20.0, help="seconds of a turn")
    parser.add_argument("--turns", type=int, default=5, help="turns of each variant")
    options = parser.parse_args()
    device = torch.device("cuda" if torch.cuda.is_available() else "cpu")
    trainer = make_trainer(options.megabytes, device)
    for _ in range(WARM_UP):
        step(trainer)

    def state() -> dict[str, Any]:
        started = time.monotonic()
        copied = checkpoint_state(trainer, kept=torch.empty(0))
        copy_s.append(time.monotonic() - started)
        return copied

    copy_s: list[float] = []
    num_bytes, failures = 0, []
    with tempfile.TemporaryDirectory() as folder:
        saving = CheckpointSaver(folder, every_steps=None, peer_index=0)
        kinds: dict[str, Callable[[], Any]] = {
            "without": lambda: None,
            "in the background": lambda: saving.request_save(trainer.local_step),
            "torch.save": lambda: torch.save(trainer.state_dict(), Path(folder) / "whole.pt"),
        }
        steps: dict[str, list[float]] = {kind: [] for kind in kinds}
        for _ in range(options.turns):
            for kind, begin in kinds.items():
                steps[kind].append(steps_in(options.turn_s, trainer, saving, begin, state=state))
                told = saving.take_records()
                saving.wait_for_write()
                if kind == "in the background":
                    num_bytes = sum(saved.num_bytes for saved in told)
                    failures += [] if num_bytes else ["a checkpoint was not on disk when its turn ended"]
                saving.take_records()
    steps_per_s = statistics.median(steps["without"]) / options.turn_s
    lost_s = {
        kind: statistics.median(
            (without - found) / steps_per_s for without, found in zip(steps["without"], steps[kind], strict=True)
        )
        for kind in list(kinds)[1:]
    }
    share = {kind: seconds / options.every_s for kind, seconds in lost_s.items()}
    rows = [[kind, lost_s[kind], 100 * share[kind]] for kind in lost_s]
    title = f"{num_bytes / 1e6:.0f} MB every {options.every_s:g} s on {device.type}, {steps_per_s:.1f} steps/s"
    print_table(title, ["", "s per checkpoint", "% of local steps"], rows)
    if share["in the background"] > MAX_SHARE:
        failures.append(f"checkpoints take {share['in the background']:.3f} of the local steps, more than {MAX_SHARE}")
    figures = {
        "device": device.type,
        "megabytes": num_bytes / 1e6,
        "every_s": options.every_s,
        "lost_s": lost_s["in the background"],
        "copy_s": statistics.median(copy_s),
        "share": share["in the background"],
        "torch_save_lost_s": lost_s["torch.save"],
        "steps_per_s": steps_per_s,
    }
    return conclude(figures, failures)


if __name__ == "__main__":
    sys.exit(main())
