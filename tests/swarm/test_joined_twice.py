"""A process that joins again: after an exception in a notebook, with another model, or forked from one that joined."""

from __future__ import annotations

import multiprocessing
from collections.abc import Iterator

import pytest
import torch
from torch import nn

import ray_gossip
from ray_gossip.loop.loop_peer import LoopPeer

pytestmark = pytest.mark.slow

CONFIG = {"gossip": {"steps": 5}}
DEADLINE_S = 60.0


@pytest.fixture
def trained() -> tuple[nn.Module, torch.optim.Optimizer]:
    model = nn.Linear(2, 1)
    return model, torch.optim.SGD(model.parameters(), lr=0.1)


@pytest.fixture
def first(trained: tuple[nn.Module, torch.optim.Optimizer]) -> Iterator[LoopPeer]:
    with ray_gossip.join(trained[0], optimizer=trained[1], config=CONFIG) as peer:
        yield peer


def test_second_join_with_same_model_replaces_first_peer(
    first: LoopPeer, trained: tuple[nn.Module, torch.optim.Optimizer], capsys: pytest.CaptureFixture[str]
) -> None:
    model, optimizer = trained
    with ray_gossip.join(nn.Sequential(model), optimizer=optimizer, config=CONFIG) as again:
        line = "ray_gossip: [earlier_peer] peer 0 of this process has left, because its model joins again\n"
        assert line in capsys.readouterr().err
        optimizer.step()
        assert (first.has_left, first.local_step, again.local_step) == (True, 0, 1)


def test_joining_again_with_different_model_warns_and_leaves_first_peer_in_swarm(
    first: LoopPeer, capsys: pytest.CaptureFixture[str]
) -> None:
    with ray_gossip.join(nn.Linear(2, 1), config=CONFIG) as peer:
        assert "peer 0 of this process is still a member, with another model" in capsys.readouterr().err
        assert not first.has_left
        for each in peer.earlier:
            each.leave(agree=False)
        assert first.has_left


def _joins(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    with ray_gossip.join(model, optimizer=optimizer, config=CONFIG) as peer:
        optimizer.step()
        assert peer.local_step == 1


def test_forked_child_can_join_with_parent_optimizer(
    first: LoopPeer, trained: tuple[nn.Module, torch.optim.Optimizer]
) -> None:
    child = multiprocessing.get_context("fork").Process(target=_joins, args=trained)
    child.start()
    child.join(DEADLINE_S)
    assert child.exitcode == 0
    trained[1].step()
    assert (first.has_left, first.local_step) == (False, 1)
