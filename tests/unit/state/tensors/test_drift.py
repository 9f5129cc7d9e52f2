"""Every tensor that training changes is averaged on request, or named in a warning."""

import copy
import time

import pytest
import torch
from torch import nn
from torch.nn.utils import parametrizations, prune, spectral_norm
from torchmetrics import MeanMetric

from ray_gossip.config.loading import load
from ray_gossip.errors import UserError
from ray_gossip.state.tensors.drift import DriftCheck
from ray_gossip.state.tensors.model_state import ModelState


def make_model():
    net = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
    model = nn.ModuleDict({"net": net, "ema": copy.deepcopy(net).requires_grad_(False).eval()})
    model["table"] = nn.Embedding(1000, 33, dtype=torch.bfloat16).requires_grad_(False)
    model.register_buffer("codebook_v", torch.randn(16, 2))
    model.register_buffer("queue", torch.randn(64, 1024))
    model.register_buffer("usage", torch.zeros(16, dtype=torch.int64))
    model.register_buffer("mask", torch.ones(16, dtype=torch.bool))
    model.register_buffer("scale", torch.ones(4), persistent=False)
    model.center = torch.zeros(4)
    return model


CHANGES = {
    "one row of a frozen matrix": ("table.weight", "name it", lambda model: model["table"].weight[500].add_(1)),
    "last element": ("table.weight", "name it", lambda model: model["table"].weight[-1, -1].add_(1)),
    "through .data": ("ema.0.bias", "name it", lambda model: model["ema"][0].bias.data.mul_(0.9)),
    "frozen statistic": ("ema.1.running_var", "name it", lambda model: model["ema"][1].running_var.mul_(0.9)),
    "replaced buffer": ("codebook_v", "name it", lambda model: setattr(model, "codebook_v", model.codebook_v + 1)),
    "rolled rows": ("queue", "name it", lambda model: model.queue.copy_(model.queue.roll(1, 0))),
    "grown buffer": ("queue", "name it", lambda model: setattr(model, "queue", torch.zeros(65, 1024))),
    "new buffer": ("late", "name it", lambda model: model.register_buffer("late", torch.ones(2))),
    "promoted dtype": ("scale", "name it", lambda model: setattr(model, "scale", model.scale.double() + 1)),
    "integers": ("usage", "floating-point", lambda model: model.usage[3].add_(1)),
    "booleans": ("mask", "floating-point", lambda model: model.mask[3].zero_()),
    "non-persistent buffer": ("scale", "name it", lambda model: model.scale.mul_(2)),
    "plain attribute": ("center", "register_buffer", lambda model: setattr(model, "center", model.center + 1)),
}


@pytest.mark.parametrize(("name", "fix", "change"), CHANGES.values(), ids=CHANGES)
def test_changed_unaveraged_tensor_is_reported_once_with_fix(name, fix, change):
    model = make_model()
    drift = DriftCheck(ModelState(model))
    assert drift.find_drift() == []
    change(model)
    (warning,) = drift.find_drift()
    assert f"has its own: {name};" in warning
    assert fix in warning
    assert "extra_tensors" in warning
    change(model)
    assert drift.find_drift() == []


@pytest.mark.thorough
def test_periodic_drift_check_detects_tensors_that_change_later():
    model = make_model()
    drift = DriftCheck(ModelState(model))
    assert drift.find_drift() == []
    for parameter in model["ema"].parameters():
        parameter.add_(1)
    model.queue.add_(1)
    assert drift.find_drift_if_due() == [], "a step does not pay for a check each time"
    deadline = time.monotonic() + 120
    while not (warnings := drift.find_drift_if_due()) and time.monotonic() < deadline:
        time.sleep(0.05)
    assert "its own: queue, ema.0.weight, ema.0.bias, ema.1.weight, ema.1.bias;" in warnings[0]


def test_optimizer_parameter_missing_from_model_is_reported():
    model = nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    drift = DriftCheck(ModelState(model), optimizer)
    assert drift.find_drift() == []
    optimizer.add_param_group({"params": [nn.Parameter(torch.ones(()))]})
    (warning,) = drift.find_drift()
    assert "optimizer.param_groups[1]['params'][0]" in warning


def test_derived_tensors_caches_and_metrics_are_not_reported():
    model = nn.Sequential(
        spectral_norm(nn.Linear(4, 4)),
        parametrizations.spectral_norm(nn.Linear(4, 4)),
        prune.l1_unstructured(nn.Linear(4, 4), "weight", 0.5),
        nn.BatchNorm1d(4),
        nn.LSTM(4, 4),
    )
    model[3].register_buffer("cache", torch.zeros(3), persistent=False)
    model[3].metric = MeanMetric()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    drift = DriftCheck(ModelState(model), optimizer)
    for step in range(3):
        loss = model(torch.randn(8, 4))[0].square().mean()
        loss.backward()
        optimizer.step()
        model[3].metric.update(loss.detach())
        model[3].cache = torch.zeros(4 + step)
        with torch.no_grad():
            model(torch.randn(8, 4))
        assert drift.find_drift() == []


def test_changed_pruning_mask_is_reported():
    model = prune.l1_unstructured(nn.Linear(4, 4), "weight", 0.5)
    drift = DriftCheck(ModelState(model))
    prune.l1_unstructured(model, "weight", 0.5)
    assert "its own: weight_mask;" in drift.find_drift()[0]


def test_loading_tensors_from_another_peer_is_not_reported_as_drift():
    state = ModelState(make_model())
    drift = DriftCheck(state)
    state.load_unaveraged_tensors(ModelState(make_model()).unaveraged_tensors_by_name())
    assert drift.find_drift() == []


@pytest.mark.parametrize(
    ("patterns", "added"),
    [
        (["ema.0"], {"ema.0.weight", "ema.0.bias"}),
        (["ema.1"], {"ema.1.weight", "ema.1.bias", "ema.1.running_mean", "ema.1.running_var"}),
        (["*.bias", "code*"], {"ema.0.bias", "ema.1.bias", "codebook_v"}),
        (["scale", "table"], {"scale", "table.weight"}),
    ],
)
def test_extra_tensors_are_averaged_and_not_reported_as_drift(patterns, added):
    model = make_model()
    state = ModelState(model, extra_tensors=patterns)
    assert set(state.averaged_names()) - set(ModelState(model).averaged_names()) == added
    drift = DriftCheck(state)
    state.write_flat_state(torch.full((state.size,), 2.0))
    tensors = dict(model.named_parameters()) | dict(model.named_buffers())
    assert all(tensors[name].eq(2.0).all() for name in added)
    assert drift.find_drift() == []


def test_state_layout_is_unchanged_by_unfreezing_extra_tensors():
    model = make_model()
    frozen = ModelState(model, extra_tensors=["ema"])
    model["ema"].requires_grad_(True).train()
    frozen.read_flat_state(torch.empty(frozen.size))
    assert ModelState(model, extra_tensors=["ema"]).layout_digest == frozen.layout_digest


@pytest.mark.parametrize(
    ("pattern", "message"),
    [("emma", "did you mean ema"), ("usage", "no dense floating-point"), ("*", "bias_mask is not finite")],
)
def test_extra_tensor_that_cannot_be_averaged_is_rejected(pattern, message):
    model = make_model()
    model.register_buffer("bias_mask", torch.full((2,), -torch.inf))
    with pytest.raises(UserError, match=message):
        ModelState(model, extra_tensors=[pattern])


@pytest.mark.parametrize(("text", "names"), [("ema", ("ema",)), ("[0, head]", ("0", "head")), ("[]", ())])
def test_extra_tensors_setting_accepts_single_name_or_list(text, names):
    assert load(overrides=[f"gossip.extra_tensors={text}"]).gossip.extra_tensors == names


@pytest.mark.parametrize(
    "buffer",
    [torch.randn(10_000)[::2], torch.ones(1).expand(100, 100), torch.randn(1, 3)[:, 0], torch.empty(0)],
    ids=["strided", "expanded", "one strided element", "empty"],
)
def test_buffer_with_unusual_strides_is_read(buffer):
    model = nn.Linear(2, 2)
    model.register_buffer("unusual", buffer)
    state = ModelState(model)
    assert state.digest() == ModelState(copy.deepcopy(model)).digest()
    assert DriftCheck(state).find_drift() == []


def test_buffer_stays_resizable_for_quantization_observers():
    model = nn.Linear(2, 2)
    model.register_buffer("min_val", torch.zeros(1))
    state = ModelState(model)
    state.digest()
    DriftCheck(state)
    assert model.min_val.resize_(10).shape == (10,)


def test_inference_tensor_is_rejected_as_extra_tensor():
    model = nn.Linear(2, 2)
    with torch.inference_mode():
        model.register_buffer("center", torch.ones(2))
    with pytest.raises(UserError, match="outside of inference_mode"):
        ModelState(model, extra_tensors=["center"])


def test_batch_counter_is_not_reported_after_the_model_is_put_into_eval_mode():
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
    check = DriftCheck(ModelState(model))
    model(torch.randn(8, 4))
    model.eval()
    assert check.find_drift() == []
