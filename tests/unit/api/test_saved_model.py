"""`load_model` and `predict`, on the files of a run."""

import json
import shutil
import sys

import numpy as np
import pytest
import torch
from PIL import Image
from sklearn.datasets import load_digits

from ray_gossip import ConfigError, UserError, cli, load_model, models
from ray_gossip.api.result import Checkpoint
from ray_gossip.checkpoints.export import DESCRIPTION
from ray_gossip.cli.predict import predict
from ray_gossip.config.loading import dump, load
from ray_gossip.data import Scale
from ray_gossip.data.description import DataDescription
from ray_gossip.telemetry.earlier_runs import restore_results, set_results_aside
from tests.unit.checkpoints.test_checkpoints import write_checkpoint
from tests.unit.migrations.earlier_files import store_as_before
from tests.unit.trainers import DIGITS

GREY = DataDescription(in_shape=(1, 8, 8), num_outputs=2, class_names=("a\tb", "猫"), scale=Scale(mean=(0,), std=(1,)))


def write_run(folder, *overrides, in_shape=(1, 8, 8), num_classes=2, description=GREY):
    settings = load(overrides=overrides)
    (folder / "config.yaml").write_text(dump(settings))
    model = models.build(settings.model, in_shape=in_shape, num_classes=num_classes, seed=5)
    torch.save(model.state_dict(), folder / "model.pt")
    if description is not None:
        (folder / "model.json").write_bytes(description.to_json())
    return model


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("overrides", "in_shape", "num_classes", "first_class"),
    [
        ("model.name=mlp", (1, 8, 8), 10, "0"),
        ("model.name=resnet20 model.norm=group data.name=cifar10 data.root=/absent", (3, 32, 32), 10, "airplane"),
        ("data.name=tiny_imagenet data.root=/absent", (3, 64, 64), 200, "0"),
        ("model.name=gpt data.name=text data.args.path=/absent", (12,), 256, "0"),
    ],
)
def test_run_of_earlier_version_loads_without_its_data(tmp_path, capsys, overrides, in_shape, num_classes, first_class):
    saved = write_run(tmp_path, *overrides.split(), in_shape=in_shape, num_classes=num_classes, description=None)
    for place in (tmp_path, tmp_path / "model.pt", tmp_path.as_uri(), Checkpoint(tmp_path)):
        model = load_model(place)
        torch.testing.assert_close(model.state_dict(), saved.state_dict())
        assert (model.training, model.class_names[0], len(model.class_names)) == (False, first_class, num_classes)
    assert not capsys.readouterr().err


def test_reopened_run_keeps_the_summary_of_a_model_that_the_user_has_taken_away(tmp_path):
    (tmp_path / "summary.json").write_text(json.dumps({"model": "model.pt", "run_id": "first"}))
    assert set_results_aside(tmp_path) == 1
    assert json.loads((tmp_path / "summary-1.json").read_text())["run_id"] == "first"


def test_reopened_run_gives_its_earlier_models_only_by_name(tmp_path):
    saved = {}
    for number, name in ((1, "mlp"), (2, "resnet7")):
        saved[number] = write_run(tmp_path, f"model.name={name}")
        (tmp_path / "summary.json").write_text(json.dumps({"model": "before/a/move/model.pt", "run_id": name}))
        assert set_results_aside(tmp_path) == number

    with pytest.raises(ConfigError, match=r"holds no model\.pt: finish the run .* such as .*/model-2\.pt$"):
        load_model(tmp_path)
    for number, model in saved.items():
        for place in (tmp_path, tmp_path.as_uri()):
            torch.testing.assert_close(load_model(f"{place}/model-{number}.pt").state_dict(), model.state_dict())
    summary = json.loads((tmp_path / "summary-1.json").read_text())
    assert (summary["model"], summary["run_dir"], summary["run_id"]) == (
        str(tmp_path / "model-1.pt"),
        str(tmp_path),
        "mlp",
    )

    (tmp_path / "config.yaml").write_text("a mistake")
    restore_results(tmp_path, 2)
    torch.testing.assert_close(load_model(tmp_path).state_dict(), saved[2].state_dict())
    assert json.loads((tmp_path / "summary.json").read_text())["model"] == str(tmp_path / "model.pt")
    assert not [*tmp_path.glob("*-2.*")]


def test_run_of_earlier_version_keeps_the_thousand_outputs_of_torchvision(tmp_path):
    write_run(tmp_path, "model.factory=torchvision.models:squeezenet1_1", num_classes=1000)
    store_as_before(tmp_path / "config.yaml", "model.pretrained")
    assert load_model(tmp_path).num_classes == 1000


def test_picture_of_a_digit_becomes_the_input_that_the_run_saw(tmp_path):
    write_run(tmp_path, num_classes=10, description=None)
    picture = Image.fromarray((load_digits().images[0] * 255 / 16).round().astype(np.uint8))
    torch.testing.assert_close(load_model(tmp_path).preprocess(picture), DIGITS.test_inputs[0], atol=0.01, rtol=0)


def test_code_of_a_run_is_announced_before_it_is_imported(tmp_path, capsys):
    saved = write_run(tmp_path)
    (tmp_path / "config.yaml").write_text(f"module_path: {tmp_path}\nmodel: {{factory: 'noisy:build'}}")
    (tmp_path / "noisy.py").write_text("import sys; print('imported', file=sys.stderr)")
    assert load_model(tmp_path, factory=lambda: saved) is saved
    with pytest.raises(ConfigError, match="there is no build"):
        load_model(tmp_path)
    notice, imported = capsys.readouterr().err.splitlines()
    assert ("model.factory=noisy:build" in notice, imported) == (True, "imported")


@pytest.mark.parametrize("name", ["model.pt", "model.json"])
def test_damaged_file_is_named(tmp_path, name):
    write_run(tmp_path)
    (tmp_path / name).write_text("[")
    with pytest.raises(ConfigError, match=f"cannot load .*{name}"):
        load_model(tmp_path)


def test_predict_prints_a_line_for_each_image_and_names_unreadable_ones(tmp_path, capsys):
    probabilities = write_run(tmp_path)(torch.ones(1, 1, 8, 8)).softmax(1)[0]
    Image.new("RGB", (50, 30), "white").save(tmp_path / "a\n.png")
    assert (
        predict(str(tmp_path), ["absent.png", f"{tmp_path}/a\n.png"], stream=sys.stdout, error_stream=sys.stderr) == 1
    )
    printed, name = capsys.readouterr(), ("a\\tb", "猫")[probabilities.argmax()]
    assert printed.out == f"{tmp_path}/a\\n.png\t{name}\t{probabilities.max():.4f}\n"
    assert "absent.png: No such file" in printed.err


def write_unfinished_run(folder, *overrides):
    """Writes checkpoints of two peers, whose parameters are the step minus and plus 1."""
    folder.mkdir()
    model = write_run(folder, "data.name=folder", "data.root=/absent", *overrides, description=None)
    (folder / "model.pt").unlink()
    (folder / "events.jsonl").touch()
    for step in (10, 20):
        states = [
            {
                "model": {name: torch.full_like(each, value) for name, each in model.state_dict().items()},
                "averaged": [*model.state_dict()],
                DESCRIPTION: GREY.to_json().decode(),
            }
            for value in (step - 1, step + 1)
        ]
        write_checkpoint(folder / "checkpoints", step, states)


def parameter_values(model):
    return {value for each in model.parameters() for value in each.unique().tolist()}


def test_checkpoint_loads_with_its_classes_before_the_run_has_finished(tmp_path, capsys):
    run = tmp_path / "run"
    write_unfinished_run(run)
    for place in (run, run.as_uri()):
        for name, value in {"": 20, "/10": 10, "/000000010/": 10}.items():
            model = load_model(f"{place}/checkpoints{name}")
            assert (parameter_values(model), model.class_names) == ({value}, [*GREY.class_names])

    next(run.glob("checkpoints/000000020/*.pt")).write_bytes(b"")
    assert parameter_values(load_model(run / "checkpoints")) == {10}
    assert "skipping checkpoint 20" in capsys.readouterr().err
    with pytest.raises(UserError, match="has no valid checkpoint 20; ray-gossip checkpoints"):
        load_model(run / "checkpoints/20")
    with pytest.raises(ConfigError, match=r"no model\.pt: .* name its latest checkpoint, .*/run/checkpoints$"):
        load_model(run)


@pytest.mark.parametrize("name", ["average.pt", "model.pt", "average.safetensors"])
def test_export_loads_and_predicts_without_its_run(tmp_path, capsys, name):
    write_unfinished_run(tmp_path / "run", "tracking.group=https://me:hunter2222@host")
    config = tmp_path / "run/config.yaml"
    config.write_text(config.read_text().replace("***", "hunter2222"))  # as if the user had put it back
    export = tmp_path / name
    assert cli.main(["checkpoints", str(tmp_path / "run"), "--export", str(export)]) == 0
    assert b"hunter2222" not in export.read_bytes()
    shutil.rmtree(tmp_path / "run")
    (tmp_path / "config.yaml").write_text("model: {name: resnet7}")  # of another project

    assert parameter_values(load_model(export)) == parameter_values(load_model(export.as_uri())) == {20}
    Image.new("RGB", (8, 8)).save(tmp_path / "a.png")
    assert cli.main(["predict", str(export), str(tmp_path / "a.png")]) == 0
    # Both classes have the same huge logit, so the processor's rounding decides between them.
    _, class_name, probability = capsys.readouterr().out.splitlines()[-1].split("\t")
    assert class_name in [name.replace("\t", "\\t") for name in GREY.class_names]
    assert 0.5 <= float(probability) <= 1


def test_other_state_dict_is_refused_in_one_line(tmp_path):
    write_run(tmp_path)
    (tmp_path / "model.pt").rename(tmp_path / "other.pt")
    with pytest.raises(ConfigError, match=r"other\.pt does not describe its model: .* --export"):
        load_model(tmp_path / "other.pt")
    with pytest.raises(ConfigError, match=r"holds no absent\.safetensors"):
        load_model(tmp_path / "absent.safetensors")


@pytest.mark.parametrize("name", ["checkpoints", "checkpoints/3", "mine.pt"])
def test_run_may_have_the_name_of_a_checkpoint_or_an_export(tmp_path, name):
    (tmp_path / name).mkdir(parents=True)
    saved = write_run(tmp_path / name)
    torch.testing.assert_close(load_model(tmp_path / name).state_dict(), saved.state_dict())
