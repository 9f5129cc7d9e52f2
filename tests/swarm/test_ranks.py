"""Peers of several processes, without Ray: the ranks hold one model, and the swarm sees one peer."""

import os
import signal
import threading
import time
from pathlib import Path

import psutil
import pytest
import torch
from torch import distributed, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

import ray_gossip
from ray_gossip.config.loading import load
from ray_gossip.errors import UserError
from ray_gossip.events.records import Notice, PeerFinished, PeerStarted, Progress, RoundReport
from ray_gossip.host.worker import Worker
from tests.swarm.workers import RUN_S, only, run, start_worker, start_workers

STEPS, INTERVAL = 30, 10


class Recording(nn.Sequential):
    """Saves its parameters before each training step, as `<peer's process id>-<rank>-<step>.pt`."""

    def __init__(self, *, folder: str, step_s: float = 0.02) -> None:
        super().__init__(nn.Flatten(), nn.Linear(64, 10))
        self._folder, self._step_s, self._num_steps = Path(folder), step_s, 0

    def forward(self, inputs):
        if self.training:
            rank = int(os.environ.get("RANK", "0"))
            name = f"{os.getppid() if rank else os.getpid()}-{rank}-{self._num_steps:05d}.pt"
            unfinished = self._folder / f".{name}"  # the tests read while peers train
            torch.save(nn.utils.parameters_to_vector(self.parameters()).detach(), unfinished)
            unfinished.rename(self._folder / name)
            self._num_steps += 1
            time.sleep(self._step_s)
        return super().forward(inputs)


def recorded(folder, peer, rank):
    """Returns the parameters of a rank before each of its steps, [num_steps, size]."""
    return torch.stack([torch.load(path) for path in sorted(folder.glob(f"{peer.process.pid}-{rank}-*.pt"))])


def settings(folder, *overrides):
    model = (f"model.factory={__name__}:Recording", f"model.args={{folder: {folder}}}")
    rounds = (f"gossip.steps={INTERVAL}", "gossip.delay=0", f"train.local_steps={STEPS}")
    swarm = ("swarm.num_peers=2", "swarm.processes_per_peer=2", "train.report_s=0.01", "data.batch_size=16")
    return load(overrides=[*swarm, *model, *rounds, *overrides])


def followers_of(peer):
    children = psutil.Process(peer.process.pid).children()
    return [child for child in children if "a rank of a ray_gossip peer" in " ".join(child.cmdline())]


@pytest.fixture(scope="module")
def two_by_two(tmp_path_factory):
    """The records of two peers of two processes, and the parameters of each rank."""
    folder = tmp_path_factory.mktemp("parameters")
    with start_workers(settings(folder)) as peers:
        records = peers.call_all(run)
        return records, [[recorded(folder, peer, rank) for rank in (0, 1)] for peer in peers]


@pytest.fixture(scope="module")
def two_by_one(tmp_path_factory):
    """The records of two peers of one process with twice the batch."""
    overrides = ("swarm.processes_per_peer=1", "data.batch_size=32")
    with start_workers(settings(tmp_path_factory.mktemp("parameters"), *overrides)) as peers:
        return peers.call_all(run)


def test_ranks_of_one_peer_have_identical_parameters_at_every_step(two_by_two):
    _, parameters = two_by_two
    for first, second in parameters:
        assert len(first) == STEPS
        assert torch.equal(first, second)


def test_ranks_of_different_peers_have_same_parameters_after_each_round(two_by_two):
    records, parameters = two_by_two
    steps = [
        [report.local_step for report in only(RoundReport, own) if report.outcome == "averaged"] for own in records
    ]
    rounds = [pair for pair in zip(*steps, strict=True) if max(pair) < STEPS]
    assert len(rounds) >= 2
    for step, other_step in rounds:
        torch.testing.assert_close(parameters[0][1][step], parameters[1][1][other_step], atol=1e-6, rtol=0.0)
        assert not torch.allclose(parameters[0][1][step - 1], parameters[1][1][other_step - 1], atol=1e-4)


def test_two_rank_loss_matches_single_process_with_double_batch(two_by_two, two_by_one):
    for ours, theirs in zip(two_by_two[0], two_by_one, strict=True):
        first_round = min(only(RoundReport, records)[0].local_step for records in (ours, theirs))
        losses = [[each.loss for each in only(Progress, records)][:first_round] for records in (ours, theirs)]
        assert losses[0] == pytest.approx(losses[1], abs=1e-5)


def test_two_rank_peer_sends_same_bytes_as_single_process_peer(two_by_two, two_by_one):
    for ours, theirs in zip(two_by_two[0], two_by_one, strict=True):
        assert only(RoundReport, ours)[0].bytes_sent == only(RoundReport, theirs)[0].bytes_sent > 0
        (finished,) = only(PeerFinished, ours)
        assert (finished.local_step, finished.samples, finished.final_outcome) == (STEPS, STEPS * 32, "averaged")


def run_until(worker, num_steps):
    """Returns the records of so many steps, and stops the worker."""
    records = []
    for more in worker.run(num_initial_peers=1):
        records += more
        if len(only(Progress, records)) >= num_steps:
            worker.stop()
    return records


def run_in_background(worker):
    threading.Thread(target=run, args=[worker], daemon=True).start()
    deadline = time.monotonic() + RUN_S
    while worker.local_step < 5:
        assert time.monotonic() < deadline
        time.sleep(0.05)


@pytest.mark.slow
def test_all_ranks_of_joining_peer_load_model_and_optimizer_state(tmp_path):
    overrides = ("optimizer.name=Adam", "optimizer.lr=0.01", "train.local_steps=100000", "train.accumulate=2")
    alone = settings(tmp_path, *overrides, "swarm.num_peers=1", "swarm.processes_per_peer=1")
    with start_workers(alone) as (first,):
        first.call(run_in_background)
        with start_worker(settings(tmp_path, *overrides), first.call(Worker.multiaddrs)) as (joining,):
            records = joining.call(run_until, 2 * INTERVAL)
            ranks = [recorded(tmp_path, joining, rank)[: 4 * INTERVAL] for rank in (0, 1)]
    assert only(PeerStarted, records)[0].local_step >= 5
    assert not torch.equal(ranks[0][0], recorded(tmp_path, first, 0)[0])
    assert torch.equal(*ranks), "ranks with different optimizer states would drift apart"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("number", "cause"), [(signal.SIGKILL, "was killed by signal 9"), (signal.SIGSTOP, "is stopped")]
)
def test_whole_peer_fails_when_one_rank_is_killed_or_suspended(tmp_path, number, cause):
    with start_workers(settings(tmp_path, "swarm.num_peers=1", "train.local_steps=100000")) as (peer,):
        (follower,) = followers_of(peer)
        peer.send(run)
        deadline = time.monotonic() + RUN_S
        while not any(tmp_path.iterdir()) and time.monotonic() < deadline:
            time.sleep(0.05)
        follower.send_signal(number)
        with pytest.raises(AssertionError, match=f"SwarmError: the process of rank 1 of this peer {cause}"):
            peer.receive(RUN_S)
        assert not follower.is_running()


def failing_loop():
    model = DistributedDataParallel(nn.Linear(2, 2))
    peer = ray_gossip.join(model)
    try:
        for step in range(100):
            if step == 3 and distributed.get_rank() == 1:
                raise ArithmeticError("only here")
            model(torch.ones(1, 2)).sum().backward()
            peer.step()
    finally:
        peer.leave()  # must not wait for rank 0


def plain_loop():
    with ray_gossip.join(nn.Linear(2, 2)) as peer:
        peer.step(samples=3)


def sampling_loop(config):
    model = DistributedDataParallel(nn.Linear(1, 1))
    peer = ray_gossip.join(model)
    dataset = torch.arange(101.0)[:, None]
    sampler = peer.sampler(dataset)
    seen = [[], []]
    for epoch in sampler.epochs(2):
        for batch in DataLoader(dataset, batch_size=4, sampler=sampler):
            model(batch).sum().backward()
            peer.step(samples=len(batch))
            seen[epoch] += batch.flatten().int().tolist()
    streamed = list(peer.shard_of(range(23)))
    if distributed.get_rank() == 1:
        with pytest.raises(UserError, match="rank 0 only"):
            peer.state_dict()
    torch.save((seen, streamed), Path(config["folder"]) / f"{peer.rank}-{distributed.get_rank()}.pt")


def loop_settings(loop, *overrides):
    return load(overrides=[f"train.loop={__name__}:{loop}", "swarm.processes_per_peer=2", *overrides])


@pytest.mark.slow
def test_exception_on_nonzero_rank_propagates_to_peer():
    with (
        start_workers(loop_settings("failing_loop", "swarm.num_peers=1")) as (peer,),
        pytest.raises(AssertionError, match="rank 1 of this peer raised ArithmeticError: only here"),
    ):
        peer.call(run)


@pytest.mark.slow
def test_loop_without_ddp_trains_in_one_process_and_warns():
    with start_workers(loop_settings("plain_loop", "swarm.num_peers=1")) as (peer,):
        records = peer.call(run)
    assert any("it trains in one of its 2 processes" in notice.text for notice in only(Notice, records))
    assert only(PeerFinished, records)[0].samples == 3


@pytest.mark.slow
def test_epoch_samples_are_split_across_all_ranks_of_all_peers(tmp_path):
    with start_workers(
        loop_settings("sampling_loop", "swarm.num_peers=2", f"train.loop_args.folder={tmp_path}")
    ) as peers:
        peers.call_all(run)
    (seen_00, stream_00), (seen_01, stream_01), (seen_10, stream_10), (seen_11, stream_11) = map(
        torch.load, sorted(tmp_path.glob("*.pt"))
    )
    for epoch in (0, 1):
        assert (len(seen_00[epoch]), len(seen_10[epoch])) == (len(seen_01[epoch]), len(seen_11[epoch]))
        samples = [*seen_00[epoch], *seen_01[epoch], *seen_10[epoch], *seen_11[epoch]]
        assert set(samples) == set(range(101))
        assert len(samples) <= 104  # a pass with an odd number of samples repeats one
    assert (len(stream_00), len(stream_10)) == (len(stream_01), len(stream_11))
    assert sorted([*stream_00, *stream_01, *stream_10, *stream_11]) == sorted([*range(23), 21])  # repeated to fill up


def loop_with_loader(config):
    model = DistributedDataParallel(nn.Linear(1, 1))
    peer = ray_gossip.join(model)
    rank, seen = distributed.get_rank(), []
    loader = peer.loader(torch.arange(96.0)[:, None], batch_size=4, num_workers=rank)
    if rank == 0:
        next(iter(loader))
    for _ in loader.epochs(2):
        for batch in loader:
            model(batch).sum().backward()
            peer.step()
            seen += batch.flatten().int().tolist()
    evaluated = [sample for batch in peer.eval_loader(range(8), batch_size=3) for sample in batch.tolist()]
    torch.save((seen, evaluated, peer.swarm_progress), Path(config["folder"]) / f"{peer.rank}-{rank}.pt")


@pytest.mark.slow
def test_loaders_split_samples_across_all_ranks_of_all_peers(tmp_path):
    overrides = ("swarm.num_peers=2", f"train.loop_args.folder={tmp_path}")
    with start_workers(loop_settings("loop_with_loader", *overrides)) as peers:
        peers.call_all(run)
    seen, evaluated, progress = zip(*map(torch.load, sorted(tmp_path.glob("*.pt"))), strict=True)
    assert sorted(sample for of_rank in seen for sample in of_rank) == sorted([*range(96)] * 2)
    assert (len(seen[0]), len(seen[2])) == (len(seen[1]), len(seen[3]))
    assert evaluated == ([0, 4], [2, 6], [1, 5], [3, 7])
    assert progress == (1, 1, 1, 1)


def loop_with_damaged_samples(config):
    model = DistributedDataParallel(nn.Linear(1, 1))
    peer = ray_gossip.join(model)
    seen = []
    loader = peer.loader(["0", "1", "?", "3", "4", "5", "6", "?"], None, shuffle=False, collate_fn=float)
    for _ in loader.epochs(2):
        batches = iter(loader)
        while True:
            try:
                seen.append(next(batches))
            except StopIteration:
                break
            except ValueError:
                continue
            model(torch.ones(1)).backward()
            peer.step()
    torch.save(seen, Path(config["folder"]) / f"{distributed.get_rank()}.pt")


@pytest.mark.slow
def test_all_ranks_skip_batch_that_one_cannot_load(tmp_path):
    overrides = ("swarm.num_peers=1", f"train.loop_args.folder={tmp_path}")
    with start_workers(loop_settings("loop_with_damaged_samples", *overrides)) as (peer,):
        records = peer.call(run)
    assert [torch.load(tmp_path / f"{rank}.pt") for rank in (0, 1)] == [[0, 4] * 2, [1, 5] * 2]
    assert any("has skipped 8 samples" in notice.text for notice in only(Notice, records))


def loop_that_one_rank_leaves(config):
    peer = ray_gossip.join(DistributedDataParallel(nn.Linear(1, 1)))
    source = getattr(peer, config["source"])(range(1000))
    for _ in source.epochs(2):
        for _ in source:
            peer.step()
            if distributed.get_rank() == config["rank"]:
                break


@pytest.mark.slow
@pytest.mark.parametrize(("source", "rank"), [("sampler", 0), ("sampler", 1), ("loader", 1)])
def test_rank_that_leaves_pass_alone_gets_error_instead_of_hanging(source, rank):
    overrides = ("swarm.num_peers=1", f"train.loop_args.source={source}", f"train.loop_args.rank={rank}")
    with (
        start_workers(loop_settings("loop_that_one_rank_leaves", *overrides)) as (peer,),
        pytest.raises(AssertionError, match="all ranks must iterate a loader or sampler equally far"),
    ):
        peer.call(run)


def loop_that_fails_late():
    model = DistributedDataParallel(nn.Linear(2, 2))
    ray_gossip.join(model).leave()
    if distributed.get_rank() == 1:
        raise ArithmeticError("only here")
    time.sleep(1000)  # as a collective with NCCL would


@pytest.mark.slow
def test_peer_finishes_when_rank_fails_after_final_round():
    with start_workers(loop_settings("loop_that_fails_late", "swarm.num_peers=1", "swarm.final_s=2")) as (peer,):
        records = peer.call(run)
    assert any("rank 1 of this peer raised ArithmeticError" in notice.text for notice in only(Notice, records))
    assert len(only(PeerFinished, records)) == 1


def interrupted_loop():
    peer = ray_gossip.join(DistributedDataParallel(nn.Linear(1, 1)))
    sampler = peer.sampler(range(1000))
    indices = iter(sampler)
    for _ in range(10):
        next(indices)
    peer.step()
    if distributed.get_rank() == 0:
        assert sampler.state_dict() == sampler.state_dict(seen=10)


@pytest.mark.slow
def test_prefetched_indices_do_not_count_as_seen():
    with start_workers(loop_settings("interrupted_loop", "swarm.num_peers=1")) as (peer,):
        assert only(PeerFinished, peer.call(run))[0].samples == 20
