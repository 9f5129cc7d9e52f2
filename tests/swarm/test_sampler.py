"""`peer.sampler` gives a joining peer the progress of the swarm."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import ExitStack
from itertools import islice

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import CosineAnnealingLR

import ray_gossip
from ray_gossip.loop.loop_peer import LoopPeer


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
