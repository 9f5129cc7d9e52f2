"""The values of captured steps. `test_cuda_runtime.py` tests the capture, and `make test-gpu` both on a GPU."""

import pytest
import torch

from benchmarks.support.captured_steps import CASES, compare_with_eager
from ray_gossip.builtin import captured_step
from ray_gossip.config.loading import load
from tests.unit.trainers import CPU


class OverwritingGraph:
    """Stands in for a CUDA graph on the CPU: each replay overwrites the results of the previous one."""

    def __init__(self, device, gpu_share):
        pass

    def capture(self, function, inputs, model=None):
        self.function = function
        self.outputs = None

    def can_replay(self):
        return True

    def replay(self, inputs):
        results = self.function(*inputs)
        self.outputs = self.outputs or results
        for output, result in zip(self.outputs, results, strict=True):
            output.copy_(result)
        return self.outputs


class LateSGD(torch.optim.SGD):
    """Keeps the gradient of each step, and applies it in the next."""

    def __init__(self, params, lr):
        super().__init__(params, lr)

    def step(self):
        for parameter in self.param_groups[0]["params"]:
            state = self.state[parameter]
            parameter.grad, state["kept"] = state.get("kept"), parameter.grad
        super().step()


@pytest.mark.parametrize(
    "overrides",
    [
        [*CASES["cnn, mixed"], "model.name=mlp"],
        ["model.name=mlp", "optimizer.name=AdamW", "train.precision=fp16", "train.clip_norm=0.1", "data.batch_size=4"],
        ["model.name=mlp", f"optimizer.factory={__name__}:LateSGD"],
    ],
    ids=["mixup and accumulation", "scaler and clip", "optimizer that keeps gradients"],
)
def test_captured_steps_give_eager_model(monkeypatch, overrides):
    monkeypatch.setattr(captured_step, "supports_graphs", lambda _: True)
    monkeypatch.setattr(captured_step, "CudaGraph", OverwritingGraph)
    found = compare_with_eager(overrides, CPU)
    assert found.replayed_passes >= 12
    assert found.parameter_error < 1e-4
    assert found.loss_error < 1e-5


@pytest.mark.parametrize(
    ("override", "num_ranks", "is_captured", "compile_mode"),
    [
        ("model.name=resnet18", 1, True, None),
        ("model.name=resnet18", 2, False, None),
        ("model.name=torchvision/resnet18", 1, False, "reduce-overhead"),
        ("model.name=torchvision/resnet18", 2, False, None),
        ("model.factory=mine:build", 1, False, None),
    ],
)
def test_only_known_code_in_one_process_is_captured(override, num_ranks, is_captured, compile_mode):
    config, cuda = load(overrides=[override]), torch.device("cuda")
    assert captured_step.can_capture_step(config, cuda, num_ranks=num_ranks) == is_captured
    assert captured_step.choose_compile_mode(config, cuda, num_ranks=num_ranks) == compile_mode
    assert not captured_step.can_capture_step(config, CPU, num_ranks=num_ranks)
