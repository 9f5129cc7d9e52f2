"""Trains an image config with `ray-gossip train` and with DistributedDataParallel, and compares accuracy and time.

Both use the config's model, batches, optimizer and schedule, with one process for each peer on this machine's CPU. The
accuracy is that of the saved model on the whole test split. The seconds run from the first step to that accuracy.

    DDP         gloo, with no evaluation before the end
    default     ray_gossip with the config's settings
    killed      one peer is killed halfway, and replaced
    gossip      groups of four, and one peer at a third of its speed
    late        two bits for each parameter, and the mean comes one step late, as `plan` expects for ResNet-18 on GPUs

Targets: default and killed are within 0.5 points of DDP, and the others within one. default takes at most 1.05 times
as long.

    python benchmarks/images.py configs/cifar10_cpu.yaml --seeds 0 1 --out images.json
"""

from __future__ import annotations

import json
import math
import os
import subprocess
import sys
import tempfile
import time
from itertools import islice
from pathlib import Path
from statistics import fmean, median
from typing import Any

import torch
from support.report import conclude, make_parser, print_table
from torch import distributed, nn
from torch.multiprocessing.spawn import start_processes
from torch.nn.parallel import DistributedDataParallel
from torch.optim.lr_scheduler import LambdaLR

from ray_gossip import data, load_model, models
from ray_gossip.builtin.optimizer import build_optimizer, lr_schedule
from ray_gossip.cli.config_arguments import load_config
from ray_gossip.config.schema import Config
from ray_gossip.state.tensors.device import CPU

MAX_GAPS = {"default": 0.005, "killed": 0.005, "gossip": 0.01, "late": 0.01}
MAX_TIME_RATIO = 1.05

Row = dict[str, Any]


def count_steps(config: Config, dataset: data.Dataset) -> int:
    return config.num_swarm_steps or math.ceil(
        config.train.num_samples(dataset.num_train) / config.samples_per_swarm_step
    )


@torch.no_grad()
def count_correct(model: nn.Module, dataset: data.Dataset, part: slice) -> torch.Tensor:
    normalise = data.Normaliser(dataset.scale, device=CPU)
    predictions = [model(normalise(inputs)).argmax(1) for inputs in torch.split(dataset.test_inputs[part], 100)]
    return (torch.cat(predictions) == dataset.test_labels[part]).sum()


def train_ddp_rank(rank: int, config: Config, folder: Path) -> None:
    torch.set_num_threads(1)
    size, dataset = config.swarm.num_peers, data.load(config.data)
    distributed.init_process_group("gloo", init_method=f"file://{folder}/store", rank=rank, world_size=size)
    model = DistributedDataParallel(models.build(config.model, **dataset.shapes, seed=config.seed))
    optimizer, _ = build_optimizer(config.optimizer, model)
    num_steps = count_steps(config, dataset)
    scheduler = LambdaLR(optimizer, lr_schedule(config.optimizer, num_steps))
    if config.data.shards == "iid":  # as with a DistributedSampler
        everything = torch.arange(dataset.num_train)
        batches = data.batches_of(
            dataset, everything, config.data, seed=config.seed, device=CPU, rank=rank, num_ranks=size
        )
    else:
        shard = data.deal(dataset.train_labels, size, config=config.data, seed=config.seed)[rank]
        batches = data.batches_of(dataset, shard, config.data, seed=config.seed, device=CPU)
    criterion = nn.CrossEntropyLoss(label_smoothing=config.train.label_smoothing)
    distributed.barrier()
    began_at = time.monotonic()
    for inputs, labels in islice(batches, num_steps):
        optimizer.zero_grad()
        criterion(model(inputs), labels).backward()
        optimizer.step()
        scheduler.step()
    num_correct = count_correct(model.eval(), dataset, slice(rank, None, size))  # with the buffers of rank 0
    distributed.all_reduce(num_correct)
    if rank == 0:
        result = {"accuracy": int(num_correct) / len(dataset.test_labels), "seconds": time.monotonic() - began_at}
        (folder / "result.json").write_text(json.dumps(result))
    distributed.destroy_process_group()


def train_ddp(config: Config, folder: Path) -> Row:
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    start_processes(train_ddp_rank, (config, folder), nprocs=config.swarm.num_peers)  # type: ignore[no-untyped-call]
    return dict(json.loads((folder / "result.json").read_text()))


def train_gossip(method: str, arguments: list[str], folder: Path) -> Row:
    config = load_config(arguments)
    dataset = data.load(config.data)
    overrides = {
        "default": [],
        "killed": [f"faults.plan=[{{kind: kill, peer: 1, at_round: {count_steps(config, dataset) // 2}}}]"],
        "gossip": ["gossip.group_size=4", "faults.plan=[{kind: slow, peer: 1, at_round: 0, for_s: 86400}]"],
        "late": ["gossip.steps=1", "gossip.delay=1", "gossip.compression=2bit"],
    }[method]
    command = [sys.executable, "-m", "ray_gossip", "train", *arguments, *overrides, "--run-dir", str(folder), "--json"]
    summary = json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout.splitlines()[-1])
    if method == "killed" and not summary["peers_lost"]:
        raise SystemExit("error: the run had too few rounds to reach the kill: add gossip.steps=1")

    events = map(json.loads, (folder / "events.jsonl").read_text().splitlines())
    rounds = [each for each in events if each.get("outcome") == "averaged" and each.get("interval_steps")]
    return {
        "accuracy": int(count_correct(load_model(folder), dataset, slice(None))) / len(dataset.test_labels),
        "seconds": summary["wall_s"] - summary["time_to_first_step_s"],
        **{key: summary[key] for key in ("merged_accuracy", "bytes_sent", "bits", "rounds")},
        **{key: median(each[key] for each in rounds) for key in ("interval_steps", "staleness_steps") if rounds},
        "num_lost": len(summary["peers_lost"]),
    }


def missed_targets(rows: list[Row]) -> list[str]:
    ddp, missed = {row["seed"]: row for row in rows if row["method"] == "DDP"}, []
    for method, max_gap in MAX_GAPS.items():
        if pairs := [(row, ddp[row["seed"]]) for row in rows if row["method"] == method and row["seed"] in ddp]:
            if (gap := fmean(other["accuracy"] - own["accuracy"] for own, other in pairs)) > max_gap:
                missed.append(f"{method} is {100 * gap:.2f} points below DDP")
            ratio = fmean(own["seconds"] / other["seconds"] for own, other in pairs)
            if method == "default" and ratio > MAX_TIME_RATIO:
                missed.append(f"{method} takes {ratio:.2f} times DDP's seconds")
    return missed


def main() -> int:
    parser = make_parser(__doc__)
    parser.add_argument("config", nargs="+", help="a config file, and overrides")
    parser.add_argument("--only", nargs="+", choices=["DDP", *MAX_GAPS], default=["DDP", *MAX_GAPS])
    parser.add_argument("--seeds", nargs="+", type=int, default=[0])
    parser.add_argument(
        "--out", type=Path, help="a JSON file with the runs of this config; those in it are not repeated"
    )
    options = parser.parse_args()
    config = load_config(options.config)
    train, samples = config.train, config.data
    if samples.mixup or samples.cutmix or train.ema_decay or train.clip_norm or train.accumulate > 1:
        parser.error("the DDP loop has no mixup, CutMix, EMA, clipping or accumulation: use a sweep's baseline ddp")
    rows: list[Row] = json.loads(options.out.read_text()) if options.out and options.out.exists() else []
    for seed, method in ((seed, method) for seed in options.seeds for method in options.only):
        if any((row["seed"], row["method"]) == (seed, method) for row in rows):
            continue
        arguments = [*options.config, f"seed={seed}"]
        with tempfile.TemporaryDirectory() as name:
            folder = Path(name)
            row = (
                train_ddp(load_config(arguments), folder)
                if method == "DDP"
                else train_gossip(method, arguments, folder)
            )
        rows.append({"method": method, "seed": seed, **row})
        if options.out:
            options.out.write_text(json.dumps(rows, indent=1) + "\n")
    cells = [[row["method"], row["seed"], f"{row['accuracy']:.4f}", round(row["seconds"])] for row in rows]
    print_table("results", ["method", "seed", "accuracy", "seconds"], cells)
    return conclude({"runs": len(rows)}, missed_targets(rows))


if __name__ == "__main__":
    sys.exit(main())
