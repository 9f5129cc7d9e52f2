"""Real peers split streams, also through accelerate, and notice when their orders differ."""

import random
import time
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils.data import BatchSampler, ChainDataset, DataLoader, IterableDataset

import ray_gossip
from ray_gossip.config.loading import load
from ray_gossip.errors import UserError
from ray_gossip.events.records import Notice
from tests.swarm.workers import only, run, start_workers

NUM_ITEMS = 120


class Shuffled(IterableDataset):
    def __init__(self, generator=None):
        self.generator = generator

    def __iter__(self):
        return iter((self.generator or random).sample(range(NUM_ITEMS), NUM_ITEMS))


def run_loop(loop, folder, *overrides):
    """Returns the notices of all peers, and what each process has saved."""
    words = [f"train.loop={__name__}:{loop.__name__}", f"train.loop_args.folder={folder}", *overrides]
    with start_workers(load(overrides=words)) as peers:
        notices = [each.text for own in peers.call_all(run) for each in only(Notice, own) if each.code != "pace"]
    return notices, [torch.load(path) for path in sorted(folder.glob("*.pt"))]


def loop_with_two_streams(config):
    early = ray_gossip.shard_of(Shuffled())
    peer = ray_gossip.join(nn.Linear(1, 1))
    random.seed(peer.rank)
    seen = [list(early), list(peer.shard_of(Shuffled()))]
    list(peer.shard_of(Shuffled(random.Random(peer.rank))))
    for _ in range(100):  # the peers compare their streams between steps
        peer.step()
        time.sleep(0.02)
    torch.save(seen, Path(config["folder"]) / f"{peer.rank}.pt")


def test_peers_share_shuffled_streams_and_warn_of_the_one_with_own_seeds(tmp_path):
    notices, (first, second) = run_loop(loop_with_two_streams, tmp_path, "swarm.num_peers=2")
    assert sorted(first[0] + second[0]) == sorted(first[1] + second[1]) == list(range(NUM_ITEMS))
    assert sorted(text.partition(",")[0] for text in notices if "stream" in text) == [
        "its stream begins differently from that of peer 0",
        "its stream begins differently from that of peer 1",
    ]


def accelerate_loop(config):
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
    model = accelerator.prepare(nn.Linear(1, 1))
    peer = ray_gossip.join(model)
    data = list(range(NUM_ITEMS))
    loaders = {
        "sampler": DataLoader(data, batch_size=10, sampler=peer.sampler(data)),
        "batch sampler": DataLoader(data, batch_sampler=BatchSampler(peer.sampler(data), 10, drop_last=False)),
        "stream": DataLoader(peer.shard_of(Shuffled()), batch_size=10),
        "wrapped stream": DataLoader(ChainDataset([peer.shard_of(Shuffled())]), batch_size=10),
        "not ours": DataLoader(data, batch_size=10),
    }
    prepared = {name: accelerator.prepare(loader) for name, loader in loaders.items()}
    assert len(prepared["sampler"]) == NUM_ITEMS // 2 // 10
    seen = {name: [int(item) for batch in loader for item in batch] for name, loader in prepared.items()}
    accelerator.dataloader_config.split_batches = True
    with pytest.raises(UserError, match="split_batches=True would split"):
        accelerator.prepare(loaders["sampler"])
    torch.save(seen, Path(config["folder"]) / f"{accelerator.process_index}.pt")


@pytest.mark.slow
def test_loaders_that_accelerate_prepares_yield_each_sample_once(tmp_path):
    _, (first, second) = run_loop(accelerate_loop, tmp_path, "swarm.num_peers=1", "swarm.processes_per_peer=2")
    assert len(first) == 5
    for name in first:
        assert sorted(first[name] + second[name]) == list(range(NUM_ITEMS)), name
