"""A run or sweep from before `data.find_splits_by` reads its folder as it did then."""

import json

import pytest

from ray_gossip.images.layout import find_class_folders
from ray_gossip.telemetry import read_run_config
from ray_gossip.tuning import sweep as sweeps


@pytest.mark.parametrize(
    ("folders", "train", "test"),
    [
        ("cat/indoor cat/outdoor dog/indoor dog/outdoor", ["cat", "dog"], []),
        ("train/cat train/dog eval/cat eval/dog", ["train/cat", "train/dog"], []),
        ("seg_train/a seg_train/b val/unknown test1/A", ["seg_train/a", "seg_train/b"], ["test1/A"]),
        ("bus car train unlabeled", ["bus", "car", "train", "unlabeled"], []),
    ],
)
def test_stored_run_and_sweep_keep_their_classes_and_splits(folders, train, test, tmp_path):
    for name in folders.split():
        (tmp_path / "photos" / name).mkdir(parents=True)
        (tmp_path / "photos" / name / "1.png").touch()
    stored = {"data": {"name": "folder", "root": str(tmp_path / "photos")}, "model": {"factory": "torch.nn:Identity"}}
    (tmp_path / "config.yaml").write_text(json.dumps(stored))
    (tmp_path / "sweep.yaml").write_text(json.dumps(stored | {"space": {"seed": {"grid": [0]}}}))
    saved = sweeps.load_saved_sweep(str(tmp_path))
    repeated = sweeps.load(tmp_path / "sweep.yaml", []).with_earlier_defaults_of(saved)

    for config in (read_run_config(tmp_path), saved.base, repeated.base):
        found = find_class_folders(config.data)
        assert [str(folder.relative_path) for (folder,) in found.train.values()] == train
        assert [str(folder.relative_path) for (folder,) in found.test.values()] == test
        assert (config.data.skip_masks, config.data.mean) == (False, (0.485, 0.456, 0.406))
