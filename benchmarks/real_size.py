"""Fine-tunes all 82 million parameters of distilgpt2 on two ranks, over a link that the kernel limits. It needs root.

Each rank has one core and its own network namespace. All methods see the same batches of Python's manual, with AdamW
and a clip. Only the wrapper differs:

    DDP          DistributedDataParallel with gloo
    gossip       GossipDataParallel with default settings
    bf16         DDP with torch's bf16_compress_hook
    PowerSGD     DDP with torch's powerSGD_hook, from the third step on
    gradients    GossipDataParallel(average="gradients")
    stripes      gossip with `low_rank=false`, which differs only on a slow link
    alone        no wrapper: each rank is one machine

Seconds and bytes count from the first step to the final model. The forward pass is the same in all methods, so its
time shows whether the machine was equally fast. Name methods repeatedly to alternate them.
Target: gossip takes at most 0.45 of DDP's seconds. The model comes from the Hugging Face hub.

    python benchmarks/real_size.py                                      about an hour on two cores
    python benchmarks/real_size.py --steps 20 --only DDP gossip DDP gossip
    python benchmarks/real_size.py --steps 40 --batch_size 4 --mbit_per_s 5 --only gossip stripes alone
"""

from __future__ import annotations

import os
import resource
import statistics
import sys
import time

import psutil
import torch
from huggingface_hub import snapshot_download
from support.links import Link, why_not
from support.machines import run_machines
from support.processes import network_processes, pss_megabytes
from support.python_manual import TEXT
from support.report import conclude, make_parser, print_table
from torch import Tensor, distributed, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel
from transformers import AutoModelForCausalLM, AutoTokenizer

from ray_gossip import GossipDataParallel

MODEL = "distilbert/distilgpt2"
METHODS = ("DDP", "gossip", "bf16", "PowerSGD", "gradients")
NUM_RANKS = 2
NUM_TOKENS = 64  # of a sample
NUM_TEST_SAMPLES = 64
LR = 5e-5
MAX_RATIO = 0.45
MODEL_MBIT = 82 * 32


def wrap(network: nn.Module, *, method: str, power_sgd_rank: int) -> nn.Module:
    if method == "alone":
        return network
    if method == "stripes":
        return GossipDataParallel(network, config={"gossip": {"low_rank": False}})
    if method == "gossip":
        return GossipDataParallel(network)
    if method == "gradients":
        return GossipDataParallel(network, average="gradients")
    if method == "PowerSGD":
        # The hook starts all-reduces in callbacks. With several buckets, their order differs between gloo's ranks.
        model = DistributedDataParallel(network, bucket_cap_mb=10**4)
        model.register_comm_hook(PowerSGDState(None, power_sgd_rank, start_powerSGD_iter=2), powerSGD_hook)
        return model

    model = DistributedDataParallel(network)
    if method == "bf16":  # DDP refuses the hook by its name unless there is NCCL, although gloo has bfloat16
        model.register_comm_hook(None, lambda state, bucket: bf16_compress_hook(state, bucket))
    return model


def load_samples(folder: str) -> tuple[Tensor, Tensor]:
    """Returns this rank's samples for training and for testing, each [num_samples, 1, NUM_TOKENS]."""
    words = " ".join(TEXT.split())  # GPT-2 would spend a token on each space of an indentation
    tokens = torch.tensor(AutoTokenizer.from_pretrained(folder).encode(words, verbose=False))
    samples = tokens.unfold(0, NUM_TOKENS, NUM_TOKENS).unsqueeze(1)
    order = torch.randperm(len(samples), generator=torch.Generator().manual_seed(0))
    test, train = samples[order[distributed.get_rank() :: NUM_RANKS]].tensor_split([NUM_TEST_SAMPLES // NUM_RANKS])
    return train, test


def train(model: nn.Module, samples: Tensor, *, num_steps: int, batch_size: int) -> dict[str, float]:
    """Returns the median processor time of a forward pass and of a whole step with its round, in seconds."""
    optimizer = torch.optim.AdamW(model.parameters(), lr=LR, fused=True)
    schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, num_steps)
    torch.manual_seed(distributed.get_rank())
    forward_times, step_times = [], []
    for step in range(num_steps):
        tokens = samples[(step * batch_size + torch.arange(batch_size)) % len(samples), 0]
        began_at = time.thread_time()
        loss = model(tokens, labels=tokens).loss
        forward_times.append(time.thread_time() - began_at)

        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
        step_times.append(time.thread_time() - began_at)
    return {"forward_s": statistics.median(forward_times), "step_s": statistics.median(step_times)}


def count_sent_bytes() -> int:
    return int(psutil.net_io_counters(pernic=True)[os.environ["GLOO_SOCKET_IFNAME"]].bytes_sent)


def measure(method: str, folder: str, num_steps: int, batch_size: int, power_sgd_rank: int) -> dict[str, float]:
    """Runs in each rank. Its memory is the peak of its own process, plus its network processes at the last step."""
    distributed.init_process_group("gloo")
    train_samples, test_samples = load_samples(folder)
    network: nn.Module = AutoModelForCausalLM.from_pretrained(folder)
    model = wrap(network.train(), method=method, power_sgd_rank=power_sgd_rank)

    began_at = time.monotonic()
    earlier_bytes = count_sent_bytes()
    times = train(model, train_samples, num_steps=num_steps, batch_size=batch_size)
    training_s = time.monotonic() - began_at
    network_mb = sum(map(pss_megabytes, network_processes()))
    if isinstance(model, GossipDataParallel) and model.peer.leave() != "averaged":
        raise RuntimeError(f"the final average has failed: {model.peer.final}")
    costs = {
        "seconds": time.monotonic() - began_at,
        "sent_gb": (count_sent_bytes() - earlier_bytes) / 1e9,
        "memory_gb": (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss + 1000 * network_mb) * 1024 / 1e9,
        "training_s": training_s,
        **times,
    }

    network.eval()
    with torch.no_grad():
        return costs | {"loss": statistics.fmean(network(each, labels=each).loss.item() for each in test_samples)}


def main() -> int:
    parser = make_parser(__doc__)
    parser.add_argument("--only", nargs="+", choices=[*METHODS, "stripes", "alone"], default=METHODS)
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--batch_size", type=int, default=1, help=f"samples of {NUM_TOKENS} tokens, for each rank")
    parser.add_argument("--mbit_per_s", type=float, default=1000)
    parser.add_argument("--power_sgd_rank", type=int, default=16)
    options = parser.parse_args()
    if min(options.steps, options.batch_size, options.mbit_per_s, options.power_sgd_rank) <= 0:
        parser.error("--steps, --batch_size, --mbit_per_s and --power_sgd_rank must be positive")
    if problem := why_not(Link(options.mbit_per_s)):
        parser.error(problem)

    # The namespaces have no route to the hub.
    files = ["config.json", "tokenizer*.json", "vocab.json", "merges.txt", "model.safetensors"]
    folder = snapshot_download(MODEL, allow_patterns=files)
    arguments = {
        "folder": folder,
        "num_steps": options.steps,
        "batch_size": options.batch_size,
        "power_sgd_rank": options.power_sgd_rank,
    }
    timeout_s = 600 + options.steps * (30 + 3 * MODEL_MBIT / options.mbit_per_s)  # several times what DDP needs
    results: dict[str, list[dict[str, float]]] = {method: [] for method in options.only}
    for method in options.only:
        ranks = run_machines(
            measure, NUM_RANKS, mbit_per_s=options.mbit_per_s, timeout_s=timeout_s, method=method, **arguments
        )
        results[method] += ranks
        print(method, ranks, flush=True)

    means = {
        method: {key: statistics.fmean(each[key] for each in ranks) for key in ranks[0]}
        for method, ranks in results.items()
    }
    rows = [[method, *(f"{value:.4g}" for value in figures.values())] for method, figures in means.items()]
    print_table("for each rank", ["method", *means[options.only[0]]], rows)
    is_slow = {"gossip", "DDP"} <= means.keys() and means["gossip"]["seconds"] > MAX_RATIO * means["DDP"]["seconds"]
    return conclude(means, [f"gossip takes over {MAX_RATIO} of DDP's seconds"] if is_slow else [])


if __name__ == "__main__":
    sys.exit(main())
