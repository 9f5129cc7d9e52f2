"""`peer.sampler` in real loops, while peers are slow, join, leave and are killed."""

from __future__ import annotations

import contextlib
import io
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from itertools import count, islice
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import CosineAnnealingLR
from torch.utils.data import DataLoader, TensorDataset

import ray_gossip
from benchmarks.support.real_peers import RemotePeer
from ray_gossip.loop import LoopPeer

NUM_SAMPLES, NUM_EPOCHS, STEP_S = 200, 4, 0.05
DEADLINE_S = 120.0
PUBLISHED_S = 6.0  # by then the others know a peer's progress, even on busy cores


class Loop:
    """A process that trains on one sample at a time, and logs each with its time."""

    def __init__(self, initial_peers: Sequence[str], founders: int, log: Path, step_s: float) -> None:
        model = nn.Linear(4, 1)
        config = {"gossip": {"steps": 20}, "swarm": {"start_s": 30, "final_s": 20}}
        with contextlib.redirect_stderr(io.StringIO()):
            self.peer = ray_gossip.join(model, initial_peers=initial_peers, founders=founders, config=config)
        self.num_seen, self._log = 0, log.open("w", buffering=1)  # line-buffered, so that the log survives a kill
        self.is_done = self.should_leave = False
        self._step_s = step_s
        threading.Thread(target=self._train, daemon=True).start()

    def _train(self) -> None:
        dataset = TensorDataset(torch.arange(NUM_SAMPLES))
        sampler = self.peer.sampler(dataset)
        loader = DataLoader(dataset, sampler=sampler, batch_size=None)
        for epoch in sampler.epochs(NUM_EPOCHS):
            for (sample,) in loader:
                self._log.write(f"{time.monotonic()} {epoch * NUM_SAMPLES + sample}\n")
                self.num_seen += 1
                time.sleep(self._step_s)
                self.peer.step()
                if self.should_leave:
                    return self._end()
        self._end()

    def _end(self) -> None:
        self.peer.leave(agree=False)
        self.is_done = True


Start = Callable[..., RemotePeer]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    numbers = count()
    with ExitStack() as stack:

        def start(initial_peers: Sequence[str] = (), founders: int = 1, step_s: float = STEP_S) -> RemotePeer:
            loop = RemotePeer(Loop, initial_peers, founders, tmp_path / f"{next(numbers)}.log", step_s)
            stack.callback(loop.close)
            return loop

        yield start


def multiaddrs(loop: Loop) -> list[str]:
    return list(loop.peer.multiaddrs)


def leave(loop: Loop) -> None:
    loop.should_leave = True


def wait_until_done(loop: Loop) -> None:
    deadline = time.monotonic() + DEADLINE_S
    while not loop.is_done:
        assert time.monotonic() < deadline
        time.sleep(0.05)


def wait_for_samples(loop: Loop, number: int) -> None:
    deadline = time.monotonic() + DEADLINE_S
    while loop.num_seen < number:
        assert time.monotonic() < deadline
        time.sleep(0.05)


def seen(folder: Path, number: int) -> list[tuple[float, int]]:
    """Returns the times and samples that the n-th loop has logged. The samples of all epochs are numbered through."""
    lines = [line.split() for line in (folder / f"{number}.log").read_text().splitlines()]
    return [(float(when), int(sample)) for when, sample in lines]


def start_swarm(start: Start, number: int) -> list[RemotePeer]:
    """Starts loops one after the other. The first is ten times slower."""
    first = start(founders=1, step_s=10 * STEP_S)
    first.receive()
    others = [start(first.call(multiaddrs)) for _ in range(number - 1)]
    for other in others:
        other.receive()
    return [first, *others]


@pytest.mark.slow
def test_each_epoch_covers_every_sample_once_despite_membership_changes(start: Start, tmp_path: Path) -> None:
    loops = start_swarm(start, 3)
    loops[1].call(wait_for_samples, 20)
    loops[1].call(leave)
    loops[1].call(wait_until_done)
    late = start(loops[0].call(multiaddrs))
    late.receive()
    late.call(wait_for_samples, 1)
    for loop in (loops[0], loops[2], late):
        loop.call(wait_until_done)
    counts = Counter(sample for number in range(4) for _, sample in seen(tmp_path, number))
    assert counts == dict.fromkeys(range(NUM_EPOCHS * NUM_SAMPLES), 1)
    assert len(seen(tmp_path, 2)) > 2 * len(seen(tmp_path, 0))


@pytest.mark.slow
def test_killing_peer_repeats_only_its_recently_seen_samples(start: Start, tmp_path: Path) -> None:
    loops = start_swarm(start, 3)
    loops[-1].call(wait_for_samples, 20)
    victim = loops.pop()
    victim.process.kill()
    victim.process.join()
    killed = time.monotonic()
    for loop in loops:
        loop.call(wait_until_done)
    counts = Counter(sample for number in range(3) for _, sample in seen(tmp_path, number))
    assert len(counts) >= NUM_EPOCHS * NUM_SAMPLES - 1  # it may have fetched one that it has not logged
    last_seconds = [sample for at, sample in seen(tmp_path, 2) if at > killed - PUBLISHED_S]
    assert counts.total() - NUM_EPOCHS * NUM_SAMPLES <= len(last_seconds)


@pytest.mark.slow
def test_joining_peer_has_learning_rate_of_swarm_or_is_told(capsys: pytest.CaptureFixture[str]) -> None:
    def join(initial_peers: Sequence[str] = ()) -> tuple[LoopPeer, torch.optim.SGD, CosineAnnealingLR]:
        model = nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        scheduler = CosineAnnealingLR(optimizer, 10)
        peer = ray_gossip.join(model, optimizer=optimizer, initial_peers=initial_peers, config={"gossip": {"steps": 5}})
        stack.callback(peer.leave, agree=False)
        return peer, optimizer, scheduler

    with ExitStack() as stack:
        first, optimizer, scheduler = join()
        first.follow_progress(scheduler)
        sampler = first.sampler(range(50))
        samples = (sample for _ in sampler.epochs(2) for sample in sampler)
        for _ in islice(samples, 55):
            optimizer.step()
            time.sleep(0.01)
        assert first.swarm_progress == 0.55
        assert optimizer.param_groups[0]["lr"] == pytest.approx(0.05)

        late, optimizer, scheduler = join(first.multiaddrs)
        late.follow_progress(scheduler)
        late_sampler = late.sampler(range(50))
        assert next(late_sampler.epochs(2)) == 1
        optimizer.step()
        assert optimizer.param_groups[0]["lr"] == pytest.approx(0.05)
        assert "learning rate" not in capsys.readouterr().err

        _, optimizer, _ = join(first.multiaddrs)
        optimizer.step()
        assert "add scheduler = peer.follow_progress(scheduler)" in capsys.readouterr().err
