"""`train.epochs` on real peers: the swarm has one amount of work, whoever is slow, joins, leaves or resumes."""

from __future__ import annotations

import io
import math
import time
from collections import Counter
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

import pytest
import torch
from torch import nn

from ray_gossip.checkpoints.manifest import ResumeSource
from ray_gossip.config.loading import load
from ray_gossip.data import Dataset
from ray_gossip.events.records import Evaluation, PeerFinished, Progress, Saved
from ray_gossip.host.worker import Worker
from ray_gossip.loop.session import current_session
from tests.swarm.workers import only, run, start_worker, start_workers

NUM_SAMPLES, BATCH_SIZE, STEP_S = 400, 8, 0.03


def numbered_samples() -> Dataset:
    """Each input is the sample's number. The first half is one class."""
    inputs = torch.arange(float(NUM_SAMPLES))[:, None]
    labels = (inputs[:, 0] >= NUM_SAMPLES / 2).long()
    return Dataset(train_inputs=inputs, train_labels=labels, test_inputs=inputs, test_labels=labels, num_classes=2)


class Logging(nn.Linear):
    """Logs the samples of each step. Peer 1 is five times slower, and peer `leaving` leaves after its tenth step."""

    def __init__(self, *, folder: str, leaving: int = -1) -> None:
        super().__init__(1, 2)
        self._folder = Path(folder)
        self._leaving = leaving
        self._num_steps = 0

    def forward(self, inputs):
        if self.training:
            session = current_session()
            with (self._folder / f"{session.peer_index}.txt").open("a") as log:
                log.writelines(f"{int(number)}\n" for number in inputs.flatten())
            time.sleep(STEP_S * (5 if session.peer_index == 1 else 1))
            self._num_steps += 1
            if session.peer_index == self._leaving and self._num_steps == 10:
                session.is_moving = True
                session.request_stop()
        return super().forward(inputs / NUM_SAMPLES)


def settings(folder, num_peers, *overrides):
    fixed = f"data.batch_size={BATCH_SIZE} train.eval_every=20 train.report_s=0.01 gossip.steps=10 optimizer.lr=0.1"
    own = [f"data.factory={__name__}:numbered_samples", f"model.factory={__name__}:Logging"]
    return load(
        overrides=[*fixed.split(), *own, f"model.args.folder={folder}", f"swarm.num_peers={num_peers}", *overrides]
    )


def seen(folder, name="*"):
    return [int(line) for path in folder.glob(f"{name}.txt") for line in path.read_text().split()]


def assert_every_sample_seen(samples, *, num_epochs, num_last_batches):
    """The last batch of each peer is filled up."""
    counts = Counter(samples)
    assert min(counts[sample] for sample in range(NUM_SAMPLES)) == num_epochs
    assert len(samples) < num_epochs * NUM_SAMPLES + num_last_batches * BATCH_SIZE


def resume_source(folder, saved, *others):
    files = tuple(each.name for each in (saved, *others))
    file = {"checkpoint_step": saved.mark, "name": saved.name, "num_bytes": saved.num_bytes}
    return ResumeSource(
        place=str(folder),
        **file,
        samples=saved.samples,
        is_same_shard=True,
        sampler_files=files,
        swarm_samples=saved.samples,
    )


def test_fast_peer_does_more_and_both_follow_swarm_progress(tmp_path):
    with start_workers(settings(tmp_path, 2, "train.epochs=4")) as peers:
        fast, slow = peers.call_all(run)
    assert_every_sample_seen(seen(tmp_path), num_epochs=4, num_last_batches=2)
    assert only(PeerFinished, fast)[0].local_step > 2 * only(PeerFinished, slow)[0].local_step
    for records in (fast, slow):
        progress = only(Progress, records)
        assert progress[-1].share_done == 1
        for each in progress:
            assert each.lr == pytest.approx(0.1 * (1 + math.cos(math.pi * each.share_done)) / 2, abs=0.035)
        assert all(later.lr <= earlier.lr + 0.001 for earlier, later in pairwise(progress))
        steps = [each.local_step for each in only(Evaluation, records) if each.model == "peer"]
        assert set(steps) <= {20, 40, 60, 80, 100}
        assert len(steps) >= 3
        assert steps[-1] == 100


@pytest.mark.slow
def test_work_stays_same_when_peers_leave_and_join(tmp_path):
    options = settings(tmp_path, 3, "train.epochs=12", "model.args.leaving=2")
    with start_workers(options) as peers:
        addresses = peers[0].call(Worker.multiaddrs)
        for peer in peers:
            peer.send(run)
        with start_worker(options, addresses) as (late,):
            progress = only(Progress, late.call(run))
        for peer in peers:
            peer.receive(180)
    assert_every_sample_seen(seen(tmp_path), num_epochs=12, num_last_batches=3)
    assert len(seen(tmp_path, "2")) == 10 * BATCH_SIZE
    assert progress[0].share_done > 0
    assert progress[0].lr == pytest.approx(0.1 * (1 + math.cos(math.pi * progress[0].share_done)) / 2, abs=0.01)


@pytest.mark.slow
def test_peers_with_skewed_shards_keep_their_data_and_share_amount_of_work(tmp_path):
    options = settings(tmp_path, 2, "train.epochs=4", "data.shards=label_sorted", "gossip.equal_steps=false")
    with start_workers(options) as peers:
        peers.call_all(run)
    fast, slow = seen(tmp_path, "0"), seen(tmp_path, "1")
    assert not set(fast) & set(slow)
    assert len(fast) > 2 * len(slow)
    assert 0 <= len(fast) + len(slow) - 4 * NUM_SAMPLES < 2 * BATCH_SIZE


def test_peers_with_skewed_shards_have_one_learning_rate_and_end_together(tmp_path):
    options = settings(tmp_path, 3, "train.epochs=2", "data.shards=label_sorted")
    with start_workers(options) as peers:
        results = peers.call_all(run)
    assert [only(PeerFinished, records)[0].local_step for records in results] == [34, 34, 34]
    assert [only(Progress, records)[-1].share_done for records in results] == [1, 1, 1]
    rates = {(each.local_step, each.lr) for records in results for each in only(Progress, records)}
    assert len(rates) == len(dict(rates)) > 10


@pytest.mark.slow
@pytest.mark.parametrize("at_start", [0, 480])
def test_peer_with_skewed_shard_does_the_work_of_one_that_leaves_also_after_resuming(tmp_path, at_start):
    keys = ("train.epochs=4", "data.shards=label_sorted", "gossip.steps=auto", "checkpoint.every_steps=30")
    resumed = None
    if at_start:
        with start_workers(settings(tmp_path, 2, *keys, "train.epochs=1.5"), checkpoint_dir=str(tmp_path)) as peers:
            saved = [only(Saved, records)[-1] for records in peers.call_all(run)]
        resumed = replace(resume_source(tmp_path, *saved), swarm_samples=sum(each.samples for each in saved))
    num_earlier = len(seen(tmp_path))
    with start_workers(settings(tmp_path, 2, *keys, "model.args.leaving=1"), resumed=resumed) as peers:
        peers.call_all(run)
    # It counts the other's steps until rounds have confirmed the departure.
    assert at_start + len(seen(tmp_path)) - num_earlier == pytest.approx(4 * NUM_SAMPLES, rel=0.1)


@pytest.mark.slow
def test_single_peer_resumes_bit_for_bit(tmp_path):
    def train(resumed):
        options = settings(tmp_path, 1, "train.epochs=2", "checkpoint.every_steps=35")
        with start_workers(options, checkpoint_dir=str(tmp_path), resumed=resumed) as (peer,):
            saved = only(Saved, peer.call(run))
            return saved, torch.load(io.BytesIO(peer.call(Worker.snapshot)), weights_only=True)

    saved, whole = train(None)
    _, resumed = train(resume_source(tmp_path, saved[0]))
    assert resumed["local_step"] == whole["local_step"] == 100
    assert all(torch.equal(resumed["model"][name], value) for name, value in whole["model"].items())


@pytest.mark.slow
def test_run_of_local_steps_resumes_with_epochs_at_same_work(tmp_path):
    options = settings(tmp_path, 1, "train.local_steps=60", "checkpoint.every_steps=60")
    with start_workers(options, checkpoint_dir=str(tmp_path)) as (peer,):
        (saved,) = only(Saved, peer.call(run))
    with start_workers(settings(tmp_path, 1, "train.epochs=2"), resumed=resume_source(tmp_path, saved)) as (peer,):
        assert only(PeerFinished, peer.call(run))[0].local_step == 100


@pytest.mark.slow
def test_swarm_continues_work_of_snapshot(tmp_path):
    with start_workers(settings(tmp_path, 1, "train.epochs=1")) as (source,):
        source.call(run)
        snapshot = source.call(Worker.snapshot)
    with start_workers(settings(tmp_path, 2, "train.epochs=2"), snapshot=snapshot) as peers:
        peers.call_all(run)
    assert_every_sample_seen(seen(tmp_path), num_epochs=2, num_last_batches=2)


@pytest.mark.slow
def test_ranks_of_peer_split_its_samples(tmp_path):
    with start_workers(settings(tmp_path, 1, "train.epochs=2", "swarm.processes_per_peer=2")) as (peer,):
        assert only(PeerFinished, peer.call(run))[0].local_step == 50
    assert_every_sample_seen(seen(tmp_path), num_epochs=2, num_last_batches=1)
