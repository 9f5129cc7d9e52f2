"""torch's optimizers take the same steps with and without torch's compiler loaded."""

import json
import subprocess
import sys

import pytest
import torch

STEPS = """
import json, sys
import torch
from ray_gossip.builtin.optimizer import avoid_dynamo_import
if sys.argv[1] == "without":
    avoid_dynamo_import()
torch.manual_seed(1)
ends = {}
for name in sys.argv[2:]:
    model = torch.nn.Linear(5, 3)
    optimizer = getattr(torch.optim, name)(model.parameters(), lr=0.01)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + step))
    for step in range(3):
        optimizer.zero_grad(set_to_none=True)
        model(torch.randn(4, 5)).square().sum().backward()
        optimizer.step()
        schedule.step()
    assert torch.is_grad_enabled()
    optimizer.load_state_dict(optimizer.state_dict())
    ends[name] = model.weight.flatten().tolist()
loaded = "torch._dynamo" in sys.modules
compiled = torch.compile(model, backend="eager")
loss = compiled(torch.randn(4, 5)).square().sum()
loss.backward()
optimizer.step()
print(json.dumps({"ends": ends, "loaded": loaded, "after": model.weight.flatten().tolist()}))
"""


@pytest.fixture(scope="module")
def names():
    unsuited = {"Optimizer", "LBFGS", "SparseAdam", "Muon"}
    return [name for name in dir(torch.optim) if name[0].isupper() and name not in unsuited]


@pytest.mark.slow
def test_optimizer_steps_are_identical_with_and_without_dynamo_import(names):
    """A model that is compiled later also trains the same."""
    results = {}
    for kind in ("with", "without"):
        command = [sys.executable, "-c", STEPS, kind, *names]
        done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=300.0)
        assert done.returncode == 0, done.stderr
        results[kind] = json.loads(done.stdout)
    assert results["with"].pop("loaded") is True
    assert results["without"].pop("loaded") is False
    assert results["with"] == results["without"]
