"""A peer counts the steps of a compiled loop, and warns if a loop trains without counted steps."""

import time
from pathlib import Path

import pytest
import torch
from torch import nn

import ray_gossip
from ray_gossip.loop import uncounted_steps
from ray_gossip.loop.stderr_reporter import NO_STEPS


@pytest.mark.parametrize("passes_optimizer", [True, False])
@pytest.mark.slow
def test_torch_compile_does_not_trace_ray_gossip_code(passes_optimizer):
    model = nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

    def update():
        peer.saw(4)
        optimizer.step()
        if not passes_optimizer:
            peer.step()

    compiled = torch.compile(update, backend="eager")
    with ray_gossip.join(model, optimizer=optimizer if passes_optimizer else None) as peer:
        for _ in range(12):
            model(torch.ones(4, 2)).sum().backward()
            compiled()
    assert (peer.local_step, peer.samples) == (12, 48)
    traced = {Path(code().co_filename) for code in torch._dynamo.convert_frame.input_codes.seen if code()}
    assert Path(__file__) in traced
    ours = {path.name for path in traced if path.is_relative_to(Path(ray_gossip.__file__).parent)}
    assert ours <= {"eager.py"}  # wraps torch's steps if an earlier test has built the built-in loop's optimizer


def test_peer_warns_during_training_and_on_leave_if_no_steps_counted(capsys, monkeypatch):
    monkeypatch.setattr(uncounted_steps, "_FIRST_STEP_S", 0.01)
    with ray_gossip.join(nn.Linear(2, 1)):
        deadline = time.monotonic() + 60
        while NO_STEPS not in capsys.readouterr().err:
            assert time.monotonic() < deadline
            time.sleep(0.05)
    assert NO_STEPS in capsys.readouterr().err


def test_peer_warns_once_when_different_optimizer_trains_model(capsys):
    model = nn.Linear(2, 1)
    given, other, elsewhere = (
        torch.optim.SGD(parameters, lr=0.1) for parameters in (model.parameters(), [model.bias], [nn.Parameter()])
    )
    with ray_gossip.join(model, optimizer=given):
        for _ in range(250):  # in turn, as for a GAN
            given.step()
            other.step()
        for _ in range(250):
            elsewhere.step()
        assert uncounted_steps.OTHER_OPTIMIZER_WARNING not in capsys.readouterr().err
        for _ in range(450):
            other.step()
        assert capsys.readouterr().err.count(uncounted_steps.OTHER_OPTIMIZER_WARNING) == 1
    given.step()  # torch calls all global hooks, which must not mind a peer that has left


def test_wrapper_that_runs_no_hooks_is_named_after_a_few_steps(capsys):
    model = nn.Linear(2, 1)
    wrapper, inner = torch.optim.Optimizer(model.parameters(), {}), torch.optim.SGD(model.parameters(), lr=0.1)
    wrapper.param_groups = inner.param_groups
    with ray_gossip.join(model, optimizer=wrapper):
        for _ in range(10):
            inner.step()
        assert uncounted_steps.WRAPPER_WARNING in capsys.readouterr().err


def test_peer_warns_after_a_few_steps_of_an_optimizer_that_was_not_passed(capsys):
    model = nn.Linear(2, 1)
    with ray_gossip.join(model):
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        for _ in range(40):
            optimizer.step()
        assert capsys.readouterr().err.count(NO_STEPS) == 1


def test_rounds_of_a_bfloat16_model_run_under_float16_autocast():
    model = nn.Linear(2, 1).bfloat16()
    with ray_gossip.join(model) as peer, torch.autocast("cpu", dtype=torch.float16):
        for _ in range(4):
            peer.step()
    assert peer.rounds["alone"]
