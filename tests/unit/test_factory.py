"""Models and data sets of the user's own: what works, and what is said when something is missing."""

import re
import shutil
import sys
from pathlib import Path

import pytest
import torch
from torch import nn

from ray_gossip import data, models
from ray_gossip.config import load, parse
from ray_gossip.errors import ConfigError
from ray_gossip.factory import NAMED, Factories
from ray_gossip.training.trainer import Trainer
from ray_gossip.user_code_checks import check_in_process, check_source
from tests.unit.trainers import accuracy_of

YOURS = Path(__file__).parents[1] / "yours"
CPU = torch.device("cpu")


@pytest.fixture
def charlm(tmp_path, monkeypatch):
    """A user's package, importable for a while."""
    package = Path(shutil.copytree(YOURS / "charlm", tmp_path / "charlm"))
    monkeypatch.syspath_prepend(tmp_path)
    yield package
    for module in [name for name in sys.modules if name.partition(".")[0] == "charlm"]:
        del sys.modules[module]


def own_config(**sections):
    return parse({"data": {"factory": "charlm.text:next_characters"}, **sections})


def trainer_of(config, factories=NAMED):
    dataset = data.load(config.data, factory=factories.data)
    model = models.build(
        config.model,
        in_shape=dataset.in_shape,
        num_classes=dataset.num_classes,
        seed=config.seed,
        factory=factories.model,
    )
    return Trainer(config, model=model, dataset=dataset, shard=torch.arange(dataset.num_train), device=CPU)


def test_a_transformer_of_the_users_own_learns_text_of_the_users_own(charlm):
    config = load(charlm / "config.yaml", ["train.local_steps=40", "data.args.num_characters=20000"])
    check_source(config, NAMED)
    trainer = trainer_of(config)
    untrained, before = accuracy_of(trainer), trainer.evaluate().loss
    for _ in range(40):
        trainer.step()
    assert accuracy_of(trainer) > untrained + 0.1
    assert trainer.evaluate().loss < before - 0.5


def test_accuracy_and_loss_are_means_over_all_labels_that_are_not_ignored(charlm):
    config = own_config(model={"factory": "charlm.transformer:build"})
    whole = data.load(config.data)
    labels = whole.test_labels.clone()
    labels[:, ::2] = data.IGNORED

    def padded():
        return data.Dataset(
            train_inputs=whole.train_inputs,
            train_labels=whole.train_labels,
            test_inputs=whole.test_inputs,
            test_labels=labels,
            num_classes=whole.num_classes,
        )

    trainer = trainer_of(config, Factories(data=padded))
    logits = trainer.model(whole.test_inputs)[:, 1::2]
    wanted = whole.test_labels[:, 1::2]
    accuracy, loss, _ = trainer.evaluate()
    assert accuracy == pytest.approx((logits.argmax(-1) == wanted).float().mean().item())
    assert loss == pytest.approx(nn.functional.cross_entropy(logits.flatten(0, 1), wanted.flatten()).item(), rel=1e-5)


def test_texts_without_any_label_that_counts_teach_nothing(charlm):
    """Their mean loss would be 0 / 0, which looks like a training that has diverged."""
    plain = {"name": "SGD", "momentum": 0, "weight_decay": 0}
    trainer = trainer_of(own_config(model={"factory": "charlm.transformer:build"}, optimizer=plain))
    trainer.batches._labels.fill_(data.IGNORED)
    before = trainer.model_state()
    trainer.step()
    assert trainer.take_progress().loss == 0
    assert all(map(torch.equal, trainer.model_state().values(), before.values()))


def test_samples_with_many_labels_cannot_be_dealt_by_class():
    labels = torch.zeros(10, 8, dtype=torch.int64)
    with pytest.raises(ConfigError, match=r"data\.shards=dirichlet"):
        data.deal(labels, 2, config=parse({"data": {"shards": "dirichlet"}}).data, seed=0)


def test_functions_that_are_handed_over_go_before_what_the_config_names(charlm):
    config = own_config(model={"factory": "nowhere:nothing", "args": {"width": 8}})

    def linear(num_classes, width):
        return nn.Sequential(nn.Embedding(num_classes, width), nn.Linear(width, num_classes))

    factories = Factories(model=linear)
    check_source(config, factories)
    trainer = trainer_of(config, factories)
    trainer.step()
    assert trainer.model[0].weight.shape[1] == 8


def test_a_seed_gives_the_same_parameters_of_an_own_model_and_leaves_the_callers_random_numbers_alone():
    config = parse({"model": {"factory": "torch.nn:Linear", "args": {"in_features": 4, "out_features": 3}}}).model
    torch.manual_seed(5)
    expected = torch.rand(3)
    torch.manual_seed(5)
    first, second, other = (
        next(models.build(config, in_shape=(4,), num_classes=3, seed=seed).parameters()) for seed in (1, 1, 2)
    )
    assert torch.equal(torch.rand(3), expected)
    assert first.equal(second)
    assert not first.equal(other)


def test_an_override_by_name_replaces_the_factory_of_the_file_and_the_other_way_round(tmp_path):
    file = tmp_path / "config.yaml"
    file.write_text("model: {factory: 'a:b'}\ndata: {name: digits}\n")
    config = load(file, ["model.name=mlp", "data.factory=c:d"])
    assert (config.model.name, config.model.factory) == ("mlp", None)
    assert (config.data.name, config.data.factory) == (None, "c:d")


@pytest.mark.parametrize(
    ("words", "key"),
    [
        (["model.name=cnn", "model.factory=a:b"], "factory=a:b"),
        (["data.factory=a.b.c"], "factory=a.b.c"),
        (["model.args.dim=3"], "args="),
        (["model.name=null"], "name nor factory"),
    ],
)
def test_a_contradiction_names_its_keys(words, key):
    with pytest.raises(ConfigError, match=re.escape(key)):
        load(None, words)


@pytest.mark.parametrize(
    ("source", "function", "args", "mistake"),
    [
        (b"def build(): ...", "charlm.mine:buidl", {}, "did you mean build?"),
        (b"", "charlm.nine:build", {}, "no module charlm.nine"),
        (b"", "nowhere:build", {}, "no module nowhere"),
        (b"def build(:", "charlm.mine:build", {}, "mine.py, line 1"),
        (b"NAME = '\xe9'", "charlm.mine:build", {}, "mine.py"),  # no UTF-8
        (b"def build(num_classes, dim): ...", "charlm.mine:build", {}, "'dim'"),
        (b"def build(dim=1, *, heads): ...", "charlm.mine:build", {"dim": 2}, "'heads'"),
        (b"def build(in_shape, /, *rest): ...", "charlm.mine:build", {}, "'in_shape'"),
        (b"def build(): ...", "charlm.mine:build", {"dim": 3}, "'dim'"),
        (b"def build(num_classes, dim=1, *, heads=2): ...", "charlm.mine:build", {"dim": 3}, ""),
        (b"def build(**all): ...", "charlm.mine:build", {"dim": 3}, ""),
        (b"from charlm.transformer import *", "charlm.mine:build", {}, ""),
    ],
)
def test_a_function_is_checked_without_running_any_code(source, function, args, mistake, charlm):
    (charlm / "__init__.py").write_text("raise SystemExit(3)\n")
    (charlm / "mine.py").write_bytes(source + b"\nimport a_package_that_is_not_there\n")
    config = own_config(model={"factory": function, "args": args})
    if not mistake:
        check_source(config, NAMED)
        return
    with pytest.raises(ConfigError) as error:
        check_source(config, NAMED)
    assert str(error.value).startswith(f"model.factory={function}")
    assert mistake in str(error.value)


@pytest.mark.parametrize(
    ("source", "mistake"),
    [
        ("import a_package_that_is_not_there", "a_package_that_is_not_there"),
        ("import sys\nsys.exit(3)", "SystemExit: 3 ({file}, line 2)"),
        ("build = 'text'", "cannot be called"),
        ("def build():\n    return 1 / 0", "ZeroDivisionError: division by zero ({file}, line 2)"),
        ("def build():\n    raise OSError('a\\nb')", "OSError: a\\nb ({file}, line 2)"),
        ("def build():\n    return ''", "returned str"),
        ("from torch.nn import Identity as build", "no parameters"),
        ("import torch\n\ndef build():\n    return torch.nn.Linear(2, 2).half()", "torch.float16"),
        ("import torch\n\ndef build():\n    return torch.nn.Embedding(100, 3)", "not logits"),
    ],
)
def test_what_is_wrong_with_a_users_model_is_one_line_with_its_place(source, mistake, charlm):
    (charlm / "mine.py").write_text(f"{source}\n")
    with pytest.raises(ConfigError, match=r"^model\.factory=charlm\.mine:build.*$") as error:
        trainer_of(own_config(model={"factory": "charlm.mine:build"}))
    assert mistake.format(file=charlm / "mine.py") in str(error.value)


@pytest.mark.parametrize(
    ("sections", "key"),
    [
        ({}, "model.name=cnn"),
        (
            {
                "data": {"factory": "charlm.text:next_characters", "augment": "standard"},
                "model": {"factory": "charlm.transformer:build"},
            },
            "data.augment=standard",
        ),
    ],
)
def test_what_is_for_images_refuses_texts(sections, key, charlm):
    with pytest.raises(ConfigError, match=key):
        trainer_of(own_config(**sections))


def test_a_loop_without_parameters_is_called_with_nothing(charlm):
    (charlm / "script.py").write_text("def main():\n    pass\n")
    for check in (check_source, check_in_process):
        check(parse({"train": {"loop": "charlm.script:main"}}))
        with pytest.raises(ConfigError, match=r"called with \(config\)"):
            check(parse({"train": {"loop": "charlm.script:main", "loop_args": {"lr": 0.1}}}))
