"""From a folder of images to a prediction, on real Ray."""

import shutil

import pytest
import torch
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from torch.nn import functional as F

from ray_gossip import load_model
from tests.image_folders import write_folder
from tests.job.runs import Run, finish, train
from tests.job.test_pages import finish as finish_line
from tests.pages import ROOT, example, save_files
from tests.unit.builtin.test_recipe import RECIPE


@pytest.fixture
def keys(tmp_path):
    write_folder(tmp_path / "photos" / "train", per_class=20)
    write_folder(tmp_path / "photos" / "val", seed=1)
    data = ["data.name=folder", f"data.root={tmp_path}/photos", "data.image_size=16", "data.batch_size=6"]
    return [*data, *RECIPE, "model.name=resnet7", "swarm.num_peers=2", "train.epochs=10", "train.eval_samples=5"]


def assert_summary_describes_saved_model(summary, test_folder):
    model, files = load_model(summary["run_dir"]), list(test_folder.glob("*/?.png"))
    logits = model(torch.stack([model.preprocess(each) for each in files]))
    labels = torch.tensor([model.class_names.index(each.parent.name) for each in files])
    assert summary["merged_loss"] == pytest.approx(F.cross_entropy(logits, labels).item(), rel=1e-4)
    assert summary["merged_accuracy"] == summary["merged_metrics"]["top2_accuracy"] == 1


def test_folder_trains_with_the_whole_recipe_and_one_peer_scores_the_saved_model(tmp_path, keys, ray):
    (tmp_path / "photos/val/red/broken.jpg").write_text("<html>")
    run = train(tmp_path / "run", *keys, address=ray)
    assert [each["peer_index"] for each in run.events("Evaluation") if each["model"] == "merged"] == [0]
    assert any("broken.jpg" in each["text"] for each in run.events("Notice"))
    assert_summary_describes_saved_model(run.summary, tmp_path / "photos/val")
    assert [each["counts"] for each in run.events("Confusion")] == [[[0, 0, 10], [1, 1, 10], [2, 2, 10]]]
    tags = EventAccumulator(str(tmp_path / "run/swarm")).Reload().Tags()
    assert {"data/batch", "merged/confusion_matrix"} <= set(tags["images"])
    assert "train/data_wait_share" in tags["scalars"]
    lines = finish("predict", str(tmp_path / "run"), str(tmp_path / "photos/val/green")).stdout.splitlines()
    assert [line.split("\t")[1] for line in lines] == ["green"] * 10

    for name in ("model.pt", "model.json"):  # as before the end of the run
        (tmp_path / "run" / name).unlink()
    done = finish("predict", str(tmp_path / "run/checkpoints"), str(tmp_path / "photos/val/green"))
    assert [line.split("\t")[1] for line in done.stdout.splitlines()] == ["green"] * 10, done.stderr


@pytest.mark.slow
def test_resume_with_a_renamed_class_is_refused_and_leaves_the_results(tmp_path, keys, ray):
    train(tmp_path / "run", *keys, address=ray)
    before = {name: (tmp_path / "run" / name).read_bytes() for name in ("summary.json", "model.pt", "model.json")}
    for folder in list(tmp_path.glob("photos/*/red")):
        folder.rename(folder.with_name("amber"))
    with Run(tmp_path / "run", "--resume", "train.epochs=11", address=ray) as run:
        assert run.finish().code == 2, run
    assert "class blue would become amber" in run.stderr
    assert before == {name: (tmp_path / "run" / name).read_bytes() for name in before}


@pytest.mark.slow
def test_example_of_the_page_fine_tunes_the_published_model(tmp_path, ray):
    """It downloads the weights from Hugging Face."""
    shutil.copytree(ROOT / "configs", tmp_path / "configs")
    write_folder(tmp_path / "photos", per_class=60)
    (write_folder(tmp_path / "more", seed=1) / "red").rename(tmp_path / "new")
    save_files("docs/images.md", tmp_path)
    for line in example("docs/images.md"):
        finish_line(f"set -o pipefail; {line} | tee -a printed", tmp_path, {"RAY_ADDRESS": ray})
    printed = (tmp_path / "printed").read_text()
    assert printed.count("\tred\t") == printed.count("'red'") == 10
