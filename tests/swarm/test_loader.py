"""`peer.loader` in real loops, in the situations in which a sampler has to guess. None of them prints a warning."""

from __future__ import annotations

import contextlib
import io
import time
import warnings
from contextlib import ExitStack
from itertools import islice

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.optim import lr_scheduler

import ray_gossip
from benchmarks.support.real_peers import RemotePeer
from tests.swarm.swarms import wait_until


class Script:
    def __init__(self, initial_peers=()):
        self.model = nn.Sequential(nn.Linear(1, 2), nn.BatchNorm1d(2))
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1)
        self.output = io.StringIO()
        with contextlib.redirect_stderr(self.output):
            self.peer = ray_gossip.join(self.model, optimizer=self.optimizer, initial_peers=initial_peers)
        self.num_greetings = len(self.output.getvalue().splitlines())
        self.seen, self.rates = [], []

    def train_on(self, batches, step_s=0.0):
        with contextlib.redirect_stderr(self.output):
            for batch in batches:
                time.sleep(step_s)
                self.model(batch[:, None].float()).mean().backward()
                self.optimizer.step()
                self.seen += batch.tolist()
                self.rates.append(self.optimizer.param_groups[0]["lr"])

    def warnings(self):
        """Returns what it has printed, but for its pace and which peers are here."""
        lines = self.output.getvalue().splitlines()[self.num_greetings :]
        return [line for line in lines if "is here" not in line and "[pace]" not in line]


@pytest.fixture
def start():
    with ExitStack() as stack:

        def start():
            script = Script()
            stack.callback(script.peer.leave, agree=False)
            return script

        yield start


def test_schedules_span_each_stage_in_their_own_unit(start):
    script = start()
    loader = script.peer.loader(range(1600), batch_size=16, sort_key=lambda index: index % 7, num_workers=1)
    scheduler = script.peer.follow_progress(lr_scheduler.MultiStepLR(script.optimizer, [1, 2]), total_steps=3)
    for _ in loader.epochs(3):
        script.train_on(loader)
        scheduler.step()
    script.peer.follow_progress(lr_scheduler.LambdaLR(script.optimizer, lambda step: (step + 1) / 25), total_steps=25)
    for _ in loader.epochs(0.25):
        script.train_on(loader)
    warm_up = [0.1 * step / 25 for step in range(1, 26)]
    assert script.rates == pytest.approx([0.1] * 100 + [0.01] * 100 + [0.001] * 100 + warm_up)
    assert (script.peer.swarm_progress, script.warnings()) == (1, [])

    script.train_on(loader.steps(3))
    (warning,) = script.warnings()
    assert "has ended with the previous call of epochs or steps" in warning


def test_script_with_its_own_distributed_checkpoint_resumes_data_and_schedule(start, tmp_path):
    def train(*, resumes, num_steps):
        script = start()
        scheduler = script.peer.follow_progress(lr_scheduler.OneCycleLR(script.optimizer, 0.1, total_steps=100))
        loader = script.peer.loader(range(800), batch_size=16)
        state = {"model": script.model, "loader": loader, "scheduler": scheduler}
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # that it runs in one process
            if resumes:
                dcp.load(state, checkpoint_id=tmp_path)
            script.train_on(islice((batch for _ in loader.epochs(2) for batch in loader), num_steps))
            dcp.save(state, checkpoint_id=tmp_path)
        assert script.warnings() == []
        return script

    whole, before, after = (train(resumes=r, num_steps=n) for r, n in [(False, 100), (False, 70), (True, 100)])
    assert before.seen + after.seen == whole.seen
    assert before.rates + after.rates == pytest.approx(whole.rates)


def addresses(script):
    return list(script.peer.multiaddrs)


def train_and_validate(script, step_s):
    torch.set_num_threads(1)  # on busy cores, its threads would wait for each other in every BatchNorm
    wait_until(lambda: script.peer.runtime.call_on_rank_zero(lambda client: len(client.network.view.present)) >= 2)
    loader = script.peer.loader(range(600), batch_size=6)
    validation = script.peer.eval_loader(range(200), batch_size=10)
    script.peer.follow_progress(lr_scheduler.ExponentialLR(script.optimizer, 0.5), total_steps=4)
    for epoch in loader.epochs(4):
        script.rates.clear()
        script.train_on(loader, step_s)
        assert set(script.rates) <= {0.1 * 0.5**epoch}
    shares = [sample for batch in validation for sample in batch.tolist()]
    return script.seen, shares, script.warnings()


def test_slow_peer_trains_less_and_validates_its_equal_share():
    with contextlib.closing(RemotePeer(Script)) as first:
        first.receive()
        with contextlib.closing(RemotePeer(Script, first.call(addresses))) as second:
            second.receive()
            first.send(train_and_validate, 0.02)
            second.send(train_and_validate, 0.2)
            (fast, fast_share, fast_warnings), (slow, slow_share, slow_warnings) = (
                first.receive(120),
                second.receive(120),
            )
    assert sorted(fast + slow) == sorted([*range(600)] * 4)
    assert len(fast) > 2 * len(slow) > 0
    assert (fast_share, slow_share) == ([*range(0, 200, 2)], [*range(1, 200, 2)])
    assert fast_warnings == slow_warnings == []


def test_script_is_told_once_that_its_loader_is_slow(start, monkeypatch):
    def collate_slowly(samples):
        time.sleep(0.1)
        return torch.tensor(samples)

    monkeypatch.setattr("ray_gossip.state.data_waits._WINDOW_S", 0.3)
    script = start()
    script.train_on(script.peer.loader(range(100), batch_size=4, collate_fn=collate_slowly).steps(12))
    (warning,) = (each for each in script.warnings() if "waits for data" in each)
    assert "raise the loader's num_workers=0" in warning
    assert script.peer.runtime.take_progress()[0].data_wait_share > 0.1
