"""Losses and metrics: classification, regression, and the user's own functions."""

import dataclasses
import math
import re
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional as F

from ray_gossip.builtin import evaluation
from ray_gossip.builtin.trainer import Trainer
from ray_gossip.config.schema import parse
from ray_gossip.data import Dataset
from ray_gossip.driver.user_code_checks import check_user_code_in_process
from ray_gossip.errors import ConfigError, DataError
from tests.unit.trainers import CPU, make_trainer

EXAMPLES = str(Path(__file__).parents[3] / "examples")


def regression_data(*label_shape):
    """Labels are the sum of the inputs."""
    inputs = torch.randn(200, 4, generator=torch.Generator().manual_seed(0))
    labels = inputs.sum(1).view(-1, *(1 for _ in label_shape)).expand(-1, *label_shape).clone()
    return Dataset(
        train_inputs=inputs[:150], train_labels=labels[:150], test_inputs=inputs[150:], test_labels=labels[150:]
    )


def trainer_of(dataset, model, **train):
    config = parse({"data": {"factory": "my:data"}, "model": {"factory": "my:model"}, "train": train})
    shard = torch.arange(dataset.num_train)
    return Trainer(config, model=model, dataset=dataset, shard=shard, device=CPU)


class Scalar(nn.Linear):
    """Returns [batch_size] instead of [batch_size, 1]."""

    def forward(self, inputs):
        return super().forward(inputs).squeeze(-1)


def mean_absolute_error(outputs, labels):
    return (outputs - labels).abs().mean()


def named_outputs(outputs, labels):
    return F.mse_loss(outputs["mean"], labels)


def failing_loss(outputs, labels):
    raise RuntimeError("no such weights")


def unreduced(outputs, labels):
    return (outputs - labels) ** 2


def one_argument(outputs):
    return outputs.mean()


HERE = "tests.unit.builtin.test_criterion"


@pytest.mark.thorough
@pytest.mark.parametrize("label_shape", [(), (1,), (3,)])
def test_regression_model_learns_with_mse_loss(label_shape):
    dataset = regression_data(*label_shape)
    model = nn.Linear(4, label_shape[0]) if label_shape else Scalar(4, 1)
    trainer = trainer_of(dataset, model, loss="mse", metrics={"mae": f"{HERE}:mean_absolute_error"})
    before = trainer.evaluate()
    outputs = trainer.model(dataset.test_inputs)
    assert before.accuracy is None
    assert before.loss == pytest.approx(F.mse_loss(outputs, dataset.test_labels).item(), rel=1e-5)
    assert before.metrics == {"mae": pytest.approx((outputs - dataset.test_labels).abs().mean().item(), rel=1e-5)}
    for _ in range(200):
        trainer.step()
    after = trainer.evaluate()
    assert after.loss < before.loss / 100
    assert after.metrics["mae"] < before.metrics["mae"] / 5


def test_custom_loss_accepts_dict_model_output():
    class Named(nn.Linear):
        def forward(self, inputs):
            return {"mean": super().forward(inputs)}

    torch.manual_seed(0)
    trainer = trainer_of(regression_data(1), Named(4, 1), loss=f"{HERE}:named_outputs")
    torch.manual_seed(0)
    same = trainer_of(regression_data(1), nn.Linear(4, 1), loss="mse")
    for _ in range(5):
        trainer.step()
        same.step()
    assert trainer.evaluate() == same.evaluate()
    assert all(map(torch.equal, trainer.model.parameters(), same.model.parameters()))


@dataclasses.dataclass
class Output:
    logits: Tensor
    parts: dict[str, Any]


class Wrapping(nn.Linear):
    """Returns its logits in a nested structure, beside a scalar for the batch."""

    def forward(self, inputs):
        logits = super().forward(inputs)
        return Output(logits, {"pair": (logits, inputs.mean()), "name": "linear"})


def wrapped_loss(outputs, labels):
    return F.cross_entropy(outputs.logits, labels)


def precision(outputs, labels):
    """The precision of class 1. It cannot be a mean over batches, because it is undefined for many of them."""
    logits = outputs.logits if isinstance(outputs, Output) else outputs
    found = logits.argmax(1) == 1
    if not labels.any():
        raise ValueError("only one class is present")
    return float((labels[found] == 1).float().mean())


def mean_input(outputs, labels):
    return outputs.parts["pair"][1]


@pytest.mark.parametrize("most_bytes", [2**31, 1000])
@pytest.mark.parametrize("is_wrapped", [False, True])
def test_metric_is_computed_on_whole_test_split_up_to_memory_limit(is_wrapped, most_bytes, monkeypatch):
    monkeypatch.setattr(evaluation, "_BATCH_SIZE", 7)
    monkeypatch.setattr(evaluation, "_MAX_OUTPUT_BYTES", most_bytes)
    inputs = torch.randn(203, 4, generator=torch.Generator().manual_seed(0))
    labels, order = (inputs[:, 0] > 1).long(), inputs[:, 0].argsort()  # sorted by class
    inputs, labels = inputs[order], labels[order]
    dataset = Dataset(train_inputs=inputs, train_labels=labels, test_inputs=inputs, test_labels=labels, num_classes=2)
    torch.manual_seed(0)
    metrics = {"precision": f"{HERE}:precision"}
    if is_wrapped:
        metrics["mean_input"] = f"{HERE}:mean_input"
    model = Wrapping(4, 2) if is_wrapped else nn.Linear(4, 2)
    trainer = trainer_of(
        dataset, model, metrics=metrics, loss=f"{HERE}:wrapped_loss" if is_wrapped else "cross_entropy"
    )
    found = trainer.evaluate().metrics
    if most_bytes == 2**31:
        assert [each.text for each in trainer.take_notices()] == []
        assert found["precision"] == precision(model(inputs), labels)
    else:
        assert re.match(r"train\.metrics are measured on \d+ of 203 test samples", next(trainer.take_notices()).text)
        assert found["precision"] == pytest.approx(precision(model(inputs), labels), abs=0.1)
    assert not is_wrapped or found["mean_input"] == pytest.approx(inputs.mean().item(), abs=1e-3)


def test_failing_metric_becomes_nan_and_is_reported_once():
    trainer = make_trainer(train={"metrics": {"error": f"{HERE}:error_rate"}})
    with torch.no_grad():
        next(trainer.model.parameters()).fill_(torch.nan)
    assert all(math.isnan(trainer.evaluate().metrics["error"]) for _ in range(2))
    (notice,) = [each.text for each in trainer.take_notices()]
    assert re.match(r"train\.metrics\.error=.*:error_rate: ValueError: NaN .*; error is NaN$", notice)


def error_rate(outputs, labels):
    if outputs.isnan().any():
        raise ValueError("NaN")
    return (outputs.argmax(-1) != labels).float().mean().item()


def test_tuple_output_in_training_mode_requires_custom_loss():
    class Tuple(nn.Linear):
        def forward(self, inputs):
            outputs = super().forward(inputs)
            return (outputs, outputs) if self.training else outputs

    trainer = trainer_of(regression_data(1), Tuple(4, 1), loss="mse")
    with pytest.raises(ConfigError, match=r"^train\.loss=mse: the model gives tuple, not values \[32, 1\], .*own"):
        trainer.step()


@pytest.mark.parametrize(
    ("model", "train", "line"),
    [
        (nn.Linear(4, 1), {"loss": "cross_entropy"}, "cross_entropy is for classes, but the labels are numbers: set"),
        (nn.Linear(4, 2), {}, "the model gives [2, 2], not values [2, 1], which is [batch"),
        (nn.Linear(4, 1), {"loss": f"{HERE}:unreduced"}, "unreduced returned [2, 1], not one number"),
        (nn.Linear(4, 1), {"loss": f"{HERE}:error_rate"}, "error_rate returned float, not one number"),
        (nn.Linear(4, 1), {"loss": f"{HERE}:failing_loss"}, ":failing_loss: RuntimeError: no such weights"),
        (nn.Linear(4, 1), {"loss": f"{HERE}:one_argument"}, "has the parameters (outputs), but is called with"),
        (nn.Linear(4, 1), {"loss": f"{HERE}:detached"}, ":detached has no gradient"),
        (nn.Linear(4, 1), {"loss": f"{HERE}:los"}, "there is no los in tests.unit.builtin.test_criterion"),
        (nn.Linear(4, 1), {"metrics": {"own": f"{HERE}:unreduced"}}, f"own={HERE}:unreduced returned Tensor, not one"),
    ],
)
def test_incompatible_model_loss_or_metric_raises_one_line_error(model, train, line):
    with pytest.raises(ConfigError) as error:
        trainer_of(regression_data(1), model, **{"loss": "mse", **train})
    assert line in str(error.value)
    assert "\n" not in str(error.value)


def test_model_for_other_inputs_raises_one_line_error():
    line = r"^model.factory=my:model: RuntimeError: (addmm: )?mat1 and mat2 shapes.*\Z"  # torch 2.16 names the operator
    with pytest.raises(ConfigError, match=line):
        trainer_of(regression_data(1), nn.Linear(5, 1), loss="mse")


def test_custom_loss_runs_in_float32_under_autocast():
    seen.clear()
    trainer = make_trainer(train={"precision": "bf16", "loss": f"{HERE}:contrast"})
    trainer.step()
    trainer.evaluate()
    assert set(seen) == {torch.float32}


seen = []


def contrast(outputs, labels):
    product = outputs @ outputs.T
    seen.append(product.dtype)
    return product.mean()


def test_one_element_loss_is_accepted_as_scalar():
    trainer = trainer_of(regression_data(1), nn.Linear(4, 1), loss=f"{HERE}:one_element")
    trainer.step()
    assert trainer.losses.take_mean(wait=True) > 0


def one_element(outputs, labels):
    return F.mse_loss(outputs, labels).reshape(1)


def detached(outputs, labels):
    return F.mse_loss(outputs.detach(), labels)


@pytest.mark.parametrize(
    ("train", "line"),
    [
        ({"loss": "mes"}, "train.loss: 'mes' is neither known nor a package.module:function; did you mean mse?"),
        ({"loss": "my.module:"}, "train.loss: my.module: should be package.module:function"),
        ({"metrics": {"loss": "a:b"}}, "loss is the name of a built-in metric"),
        ({"metrics": {"f 1": "a:b"}}, "f 1"),
        ({"metrics": {"f1": "b"}}, "b should be package.module:function"),
        ({"metrics": ["a:b"]}, "train.metrics"),
    ],
)
def test_config_rejects_invalid_loss_or_metric_name(train, line):
    with pytest.raises(ConfigError) as error:
        parse({"train": train})
    assert line in str(error.value)
    assert "\n" not in str(error.value)


def test_missing_loss_or_metric_function_is_detected_without_import(
    monkeypatch,
):
    monkeypatch.syspath_prepend(EXAMPLES)
    for train, line in (
        ({"loss": "diabetes.regression:hubert"}, r"train\.loss=.*there is no hubert in .*did you mean huber\?"),
        ({"metrics": {"mae": "diabetes.regression:mean"}}, r"train\.metrics\.mae=.*there is no mean"),
        ({"loss": "diabetes.regression:load"}, r"has the parameters \(\), but is called with \(outputs, labels\)"),
        ({"loss": "diabetes.regresion:huber"}, r"train\.loss=.*there is no module diabetes\.regresion"),
    ):
        with pytest.raises(ConfigError, match=line):
            check_user_code_in_process(parse({"train": train}))


@pytest.mark.parametrize("split", ["train", "test"])
def test_nan_inputs_are_rejected_unless_model_handles_them(split):
    dataset = regression_data(1)
    getattr(dataset, f"{split}_inputs")[7, 2] = torch.nan
    with pytest.raises(DataError, match=rf"{split}_inputs holds 1 value that is NaN or infinite, in row 7: "):
        trainer_of(dataset, nn.Linear(4, 1), loss="mse")

    class Filling(nn.Linear):
        def forward(self, inputs):
            return super().forward(inputs.nan_to_num())

    trainer = trainer_of(dataset, Filling(4, 1), loss="mse")
    trainer.step()
    assert math.isfinite(trainer.evaluate().loss)


class Scales(nn.Module):
    """Changes its inputs in place."""

    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(3, 1)

    def forward(self, inputs):
        inputs /= 16
        return self.layer(inputs)


def test_in_place_model_and_metric_leave_dataset_unchanged():
    inputs, labels = torch.rand(50, 3), torch.rand(50)  # targets of shape [num_samples], as from a table
    samples = Dataset(train_inputs=inputs, train_labels=labels, test_inputs=inputs, test_labels=labels)
    own = {"clear": f"{__name__}:clear", "r2": "sklearn.metrics:r2_score"}
    trainer = trainer_of(samples, Scales(), loss="mse", metrics=own)
    first, again = trainer.evaluate(), trainer.evaluate()
    assert first == again
    variance = labels.var(correction=0).item()
    assert first.metrics["r2"] == pytest.approx(1 - first.loss / variance, rel=1e-4)


def clear(outputs, labels):
    outputs.zero_()
    labels.zero_()
    return 0.0
