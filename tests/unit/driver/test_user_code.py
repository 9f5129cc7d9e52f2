"""Users' own models, data sets and loops, and the checks that find their mistakes before a run."""

import dataclasses
import os
import re
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest
import torch
from torch import nn

from ray_gossip import data, models
from ray_gossip.builtin.trainer import Trainer
from ray_gossip.config.factory import NAMED, Factories
from ray_gossip.config.loading import load
from ray_gossip.config.schema import Config, parse
from ray_gossip.driver.user_code_checks import (
    check_user_code_in_process,
    check_user_code_in_subprocess,
)
from ray_gossip.errors import ConfigError
from tests.unit.trainers import accuracy_of

YOURS = Path(__file__).parents[2] / "yours"
CPU = torch.device("cpu")


@pytest.fixture
def charlm(tmp_path, monkeypatch):
    """A user's package that is importable during the test."""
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


def test_custom_transformer_learns_custom_dataset(charlm):
    config = load(charlm / "config.yaml", ["train.local_steps=40", "data.args.num_characters=20000"])
    check_user_code_in_process(config)
    trainer = trainer_of(config)
    untrained, before = accuracy_of(trainer), trainer.evaluate().loss
    for _ in range(40):
        trainer.step()
    assert accuracy_of(trainer) > untrained + 0.1
    assert trainer.evaluate().loss < before - 0.5


def test_accuracy_and_loss_exclude_ignored_labels(charlm):
    config = own_config(model={"factory": "charlm.transformer:build"})
    whole = data.load(config.data)
    labels = whole.test_labels.clone()
    labels[:, ::2] = data.IGNORED

    trainer = trainer_of(config, Factories(data=lambda: dataclasses.replace(whole, test_labels=labels)))
    logits = trainer.model(whole.test_inputs)[:, 1::2]
    wanted = whole.test_labels[:, 1::2]
    accuracy, loss, _ = trainer.evaluate()
    assert accuracy == pytest.approx((logits.argmax(-1) == wanted).float().mean().item())
    assert loss == pytest.approx(nn.functional.cross_entropy(logits.flatten(0, 1), wanted.flatten()).item(), rel=1e-5)


def test_batch_with_only_ignored_labels_leaves_model_unchanged(charlm):
    """Its mean loss would be 0 / 0, which looks like divergence."""
    plain = {"name": "SGD", "momentum": 0, "weight_decay": 0}
    trainer = trainer_of(own_config(model={"factory": "charlm.transformer:build"}, optimizer=plain))
    trainer.batches._labels.fill_(data.IGNORED)
    before = trainer.model_state_dict()
    trainer.step()
    assert trainer.losses.take_mean(wait=True) == 0
    assert all(map(torch.equal, trainer.model_state_dict().values(), before.values()))


def test_factory_passed_from_python_overrides_config(charlm):
    config = own_config(model={"factory": "nowhere:nothing", "args": {"width": 8}})

    def linear(num_classes, width):
        return nn.Sequential(nn.Embedding(num_classes, width), nn.Linear(width, num_classes))

    factories = Factories(model=linear)
    check_user_code_in_subprocess([config], factories=factories)
    trainer = trainer_of(config, factories)
    trainer.step()
    assert trainer.model[0].weight.shape[1] == 8


def test_name_and_factory_overrides_replace_each_other(tmp_path):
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
def test_conflicting_model_or_data_settings_raise_error_naming_key(words, key):
    with pytest.raises(ConfigError, match=re.escape(key)):
        load(None, words)


@pytest.mark.parametrize(
    ("source", "function", "args", "mistake"),
    [
        (b"def build(): ...", "charlm.mine:buidl", {}, "did you mean build?"),
        (b"", "charlm.nine:build", {}, "no module charlm.nine"),
        (b"", "nowhere:build", {}, "no module nowhere"),
        (b"def build(:", "charlm.mine:build", {}, "mine.py, line 1"),
        (b"NAME = '\xe9'", "charlm.mine:build", {}, "mine.py"),  # not UTF-8
        (b"def build(num_classes, dim): ...", "charlm.mine:build", {}, "'dim'"),
        (b"def build(dim=1, *, heads): ...", "charlm.mine:build", {"dim": 2}, "'heads'"),
        (b"def build(in_shape, /, *rest): ...", "charlm.mine:build", {}, "'in_shape'"),
        (b"def build(): ...", "charlm.mine:build", {"dim": 3}, "'dim'"),
        (b"def build(num_classes, dim=1, *, heads=2): ...", "charlm.mine:build", {"dim": 3}, ""),
        (b"def build(**all): ...", "charlm.mine:build", {"dim": 3}, ""),
        (b"from charlm.transformer import *", "charlm.mine:build", {}, ""),
        (b"import a_package_of_the_nodes", "charlm.mine:build", {}, ""),
        (b"open('/a/file/of/the/nodes')", "charlm.mine:build", {}, ""),
    ],
)
def test_factory_for_a_cluster_is_checked_as_far_as_it_imports(source, function, args, mistake, charlm):
    (charlm / "mine.py").write_bytes(source)
    config = own_config(model={"factory": function, "args": args})
    if not mistake:
        check_user_code_in_process(config, is_on_cluster=True)
        return
    with pytest.raises(ConfigError) as error:
        check_user_code_in_process(config, is_on_cluster=True)
    assert str(error.value).startswith(f"model.factory={function}")
    assert mistake in str(error.value)


@pytest.mark.parametrize(
    ("source", "mistake"),
    [
        ("import a_package_that_is_not_there", "a_package_that_is_not_there"),
        ("code = 3\nraise SystemExit(code)", "SystemExit: 3 ({file}, line 2)"),
        ("build = 'text'", "cannot be called"),
        ("def build():\n    return 1 / 0", "ZeroDivisionError: division by zero ({file}, line 2)"),
        ("def build():\n    raise OSError('a\\nb')", "OSError: a\\nb ({file}, line 2)"),
        ("def build():\n    return ''", "returned str"),
        ("from torch.nn import Identity as build", "no parameters"),
        ("import torch\n\ndef build():\n    return torch.nn.Linear(2, 2).half()", "torch.float16"),
        ("import torch\n\ndef build():\n    return torch.nn.Embedding(100, 3)", "not logits"),
    ],
)
def test_broken_custom_model_raises_one_line_error_with_location(source, mistake, charlm):
    (charlm / "mine.py").write_text(f"{source}\n")
    with pytest.raises(ConfigError, match=r"^model\.factory=charlm\.mine:build.*$") as error:
        trainer_of(own_config(model={"factory": "charlm.mine:build"}))
    assert mistake.format(file=charlm / "mine.py") in str(error.value)


def test_image_model_and_augmentation_reject_text_data(charlm):
    with pytest.raises(ConfigError, match=r"model\.name=cnn"):
        trainer_of(own_config())
    augmented = {"factory": "charlm.text:next_characters", "augment": "standard"}
    with pytest.raises(ConfigError, match=r"data\.augment=standard"):
        trainer_of(own_config(data=augmented, model={"factory": "charlm.transformer:build"}))


def test_loop_args_are_rejected_if_loop_function_takes_no_arguments(charlm):
    (charlm / "script.py").write_text("def main():\n    pass\n")
    check_user_code_in_process(parse({"train": {"loop": "charlm.script:main"}}))
    with pytest.raises(ConfigError, match=r"called with \(config\)"):
        check_user_code_in_process(parse({"train": {"loop": "charlm.script:main", "loop_args": {"lr": 0.1}}}))


def config_with_module(folder, code, *words):
    (folder / "mine.py").write_text(f"{code}\n")
    return load(None, ["model.factory=mine:build", *words])


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("code", "message"),
    [
        ("import os\nprint('noise')\nos._exit(7)", "exit code 7"),
        ("import sys\nsys.exit()", "SystemExit"),
        ("from somewhere_else import build", "ModuleNotFoundError"),
        ("build = 3", "cannot be called"),
        ("def wrapped(f):\n    return lambda dim: f\n\n\n@wrapped\ndef build():\n    ...", "'dim'"),
    ],
)
def test_import_error_is_reported_without_side_effects(code, message, tmp_path, monkeypatch, capfd):
    monkeypatch.syspath_prepend(tmp_path)
    config = config_with_module(tmp_path, code)
    check_user_code_in_subprocess([config], factories=Factories(model=int))
    with pytest.raises(ConfigError, match=r"^model\.factory=mine:build") as error:
        check_user_code_in_subprocess([Config(), config])
    assert message in str(error.value)
    assert "mine" not in sys.modules
    assert capfd.readouterr() == ("", "")


@pytest.mark.slow
def test_slow_import_passes_check_and_spawned_processes_are_killed(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    sleeps = f"{10_000 + os.getpid()}"  # unique, in case other tests run on this machine
    code = f"import subprocess, time\nsubprocess.Popen(['sleep', {sleeps!r}], cwd={str(tmp_path)!r})\ntime.sleep(60)"
    check_user_code_in_subprocess([config_with_module(tmp_path, code)], timeout_s=8.0)
    deadline = time.monotonic() + 5.0  # a killed process lingers for a moment
    while subprocess.run(["pgrep", "-fx", f"sleep {sleeps}"], capture_output=True, text=True, check=False).stdout:
        assert time.monotonic() < deadline
        time.sleep(0.02)


@pytest.mark.thorough
def test_module_calling_argparse_at_import_passes_check(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    code = "import argparse\n\nargparse.ArgumentParser().parse_args()\n\n\ndef build(**shapes):\n    ..."
    check_user_code_in_subprocess([config_with_module(tmp_path, code)])


@pytest.mark.slow
def test_subprocess_check_validates_several_optimizer_configs():
    valid, broken = (
        load(None, ["optimizer.name=RMSprop", f"optimizer.args={{{key}: 0.9}}"]) for key in ("alpha", "alfa")
    )
    check_user_code_in_subprocess([valid, Config()])
    with pytest.raises(ConfigError, match=r"^optimizer\.args\.alfa .*did you mean alpha"):
        check_user_code_in_subprocess([valid, broken], is_on_cluster=True)
