"""The built-in loop on real peers: snapshots, resuming, and recovering from overflows."""

from __future__ import annotations

import contextlib
import io
import threading
import time
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from ray_gossip import data, models
from ray_gossip.builtin.trainer import Trainer
from ray_gossip.checkpoints.manifest import ResumeSource
from ray_gossip.config.loading import load
from ray_gossip.config.schema import Config
from ray_gossip.errors import ConfigError
from ray_gossip.events.records import Evaluation, Notice, PeerFinished, RoundReport, Saved
from ray_gossip.host.worker import Worker, WorkerSpec
from ray_gossip.mixing.worth import Worth
from tests.image_folders import write_folder
from tests.swarm.workers import only, run, start_worker, start_workers
from tests.unit.builtin.test_recipe import RECIPE
from tests.unit.trainers import snapshot_of, with_schedule

Snapshot = dict[str, Any]


SLOW = ("model.factory=tests.job.networks:Slow", "model.args.step_s=0.03")  # a round ends within an interval


def settings(num_peers: int, *overrides: str) -> Config:
    fixed = ("train.eval_every=50", "gossip.steps=10", "gossip.group_size=2", "data.batch_size=16")
    return load(overrides=[f"swarm.num_peers={num_peers}", *fixed, *overrides])


def run_and_take_snapshots(peer: Worker) -> list[bytes]:
    """Snapshots that another thread takes while the peer trains, as fast as it can, and one more at the end."""
    training = threading.Thread(target=run, args=(peer,))
    training.start()
    taken = [peer.snapshot()]
    while training.is_alive():
        taken.append(peer.snapshot())
    return [*taken, peer.snapshot()]


def opened(snapshot: bytes) -> Snapshot:
    found: Snapshot = torch.load(io.BytesIO(snapshot), weights_only=True)
    return found


def alone_up_to(options: Config, local_step: int) -> Snapshot:
    """What a peer of the same config has after so many local steps: without other peers, they are all there is."""
    dataset = data.load(options.data)
    model = models.build(options.model, in_shape=dataset.in_shape, num_classes=10, seed=options.seed)
    (shard,) = data.deal(dataset.train_labels, 1, config=options.data, seed=options.seed)
    trainer = Trainer(options, model=model, dataset=dataset, shard=shard, device=torch.device("cpu"))
    with_schedule(trainer, options)
    for _ in range(local_step):
        trainer.step()
    return snapshot_of(trainer, local_step)


def assert_equal(one: Snapshot, other: Snapshot) -> None:
    assert one["local_step"] == other["local_step"]
    for name, tensor in one["model"].items():
        assert torch.equal(tensor, other["model"][name]), name
    for index, memory in one["optimizer"].items():
        assert torch.equal(memory["momentum_buffer"], other["optimizer"][index]["momentum_buffer"])


@pytest.mark.slow
def test_snapshots_taken_during_training_match_state_at_step_boundary() -> None:
    options = settings(1, *SLOW, "train.local_steps=100")  # slow: that a busy machine lets a thread wait, too
    with start_workers(options) as (peer,):
        assert_equal(opened(peer.call(Worker.snapshot)), alone_up_to(options, 0))
        taken = {found["local_step"]: found for found in map(opened, peer.call(run_and_take_snapshots))}
    torch.set_num_threads(1)
    assert len(taken) > 50, "the loop of local steps lets others wait"
    assert max(taken) == 100
    for local_step in [sorted(taken)[len(taken) // 2], 100]:
        assert_equal(taken[local_step], alone_up_to(options, local_step))


def test_peers_resume_from_snapshot_with_same_parameters_and_step() -> None:
    options = settings(2, *SLOW, "train.local_steps=100", "gossip.steps=7")
    with start_workers(settings(1, *SLOW, "train.local_steps=60")) as (source,):
        source.call(run)
        snapshot = source.call(Worker.snapshot)
    with start_workers(options, snapshot=snapshot) as peers:
        for found in peers.call_all(Worker.snapshot):
            assert_equal(opened(found), opened(snapshot))
        assert [started.local_step for started in peers.call_all(Worker.peer_started_record)] == [60, 60]
        for records in peers.call_all(run):
            reports = [record for record in records if isinstance(record, RoundReport)]
            assert [each.round for each in reports[:2]] == [8, 9]
            assert reports[0].local_step == pytest.approx(63, abs=3)  # a peer that is called begins with the faster one
            spoilt = [each.cause for each in reports if each.outcome != "averaged"]
            assert all("has finished training" in cause for cause in spoilt), spoilt
            (finished,) = (record for record in records if isinstance(record, PeerFinished))
            assert (finished.local_step, finished.samples, finished.final_outcome) == (100, 100 * 16, "averaged")
            assert Worth(*finished.worth).trained_ms >= 40 * 30, "the driver chooses the model by its worth"
            assert all((record.accuracy or 0) > 0.5 for record in records if isinstance(record, Evaluation))


def test_hivemind_engine_rejects_starting_from_snapshot() -> None:
    with pytest.raises(ConfigError, match="engine=hivemind cannot go on from a snapshot"):
        WorkerSpec(settings(1, "engine=hivemind"), None, snapshot=b"").build_loop()


@pytest.mark.slow
def test_round_numbers_continue_across_two_resumes(tmp_path):
    resumed, first_rounds = None, []
    for local_steps in (30, 60, 90):
        options = settings(1, *SLOW, f"train.local_steps={local_steps}", "checkpoint.every_steps=30", "gossip.steps=5")
        with start_workers(options, checkpoint_dir=str(tmp_path), resumed=resumed) as (peer,):
            records = peer.call(run)
        (saved,) = only(Saved, records)
        file = {"checkpoint_step": saved.mark, "name": saved.name, "num_bytes": saved.num_bytes}
        resumed = ResumeSource(place=str(tmp_path), **file, samples=saved.samples, is_same_shard=True)
        first_rounds.append(only(RoundReport, records)[0].round)
    assert first_rounds == [0, 6, 12]


@pytest.mark.slow
def test_shared_work_on_a_folder_resumes_bit_for_bit_with_the_whole_recipe(tmp_path):
    images = ["data.name=folder", f"data.root={write_folder(tmp_path / 'photos')}", "data.image_size=16"]
    options = settings(1, *images, *RECIPE, "train.steps=30", "checkpoint.every_steps=10")
    with start_workers(options, checkpoint_dir=str(tmp_path)) as (peer,):
        saved = only(Saved, peer.call(run))[0]
        expected = opened(peer.call(Worker.snapshot))
    file = {"checkpoint_step": saved.mark, "name": saved.name, "num_bytes": saved.num_bytes, "samples": saved.samples}
    resumed = ResumeSource(place=str(tmp_path), **file, positions=saved.positions, is_same_shard=True)
    with start_workers(options, resumed=resumed) as (peer,):
        peer.call(run)
        assert_equal(opened(peer.call(Worker.snapshot)), expected)


@pytest.mark.slow
def test_peer_whose_folder_differs_is_refused_before_training(tmp_path):
    keys = ["data.name=folder", "data.image_size=16", "train.local_steps=1000000"]
    own, other = (settings(1, *keys, f"data.root={write_folder(tmp_path / str(each), seed=each)}") for each in (0, 1))
    with start_workers(own) as (first,):
        addresses = first.call(Worker.multiaddrs)
        first.send(run)
        with start_worker(other, addresses) as (second,), pytest.raises(AssertionError, match="has other samples"):
            second.call(run)


class Overflowing(nn.Sequential):
    """In the first process that creates the file `order`, its outputs are infinite in the steps from 20 to `until`."""

    def __init__(self, *, order: str, until: int) -> None:
        super().__init__(nn.Flatten(), nn.Linear(64, 10))
        self._num_calls, self._until = 0, 0
        with contextlib.suppress(FileExistsError), Path(order).open("x"):
            self._until = until

    def forward(self, inputs):
        self._num_calls += self.training
        if self.training and 20 <= self._num_calls < self._until:
            return super().forward(inputs) * torch.inf
        time.sleep(0.03 * self.training)
        return super().forward(inputs)


@pytest.mark.slow
@pytest.mark.parametrize("recovers", [True, False])
def test_peer_with_persistent_fp16_overflow_is_restored_from_donor_or_raises(tmp_path, recovers):
    arguments = f"model.args={{order: {tmp_path / 'order'}, until: {60 if recovers else 10**6}}}"
    options = settings(
        2, f"model.factory={__name__}:Overflowing", arguments, "train.precision=fp16", "train.local_steps=200"
    )
    with start_workers(options) as (overflowing, other):
        other.send(run)
        if recovers:
            records = overflowing.call(run)
            assert any("gradients were not finite" in notice.text for notice in only(Notice, records))
            assert only(PeerFinished, records)[0].final_outcome == "averaged"
        else:
            with pytest.raises(AssertionError, match=r"OverflowsError: .* lower optimizer\.lr"):
                overflowing.call(run)
