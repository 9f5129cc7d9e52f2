"""`data.name=folder`, on folders as people have them."""

import io
import os
import shutil

import numpy as np
import pytest
import torch
from PIL import Image
from torchvision.datasets import ImageFolder

from ray_gossip import data
from ray_gossip.cli.data_prepare import prepare
from ray_gossip.config.data import DataConfig
from ray_gossip.data import folder
from ray_gossip.data.description import DataDescription
from ray_gossip.errors import ConfigError, DataError
from tests.image_folders import write_folder

CPU = torch.device("cpu")


def settings(root, **keys):
    return DataConfig(**{"name": "folder", "root": root, "image_size": 16, "batch_size": 9} | keys)


def load(root, **keys):
    return data.load(settings(root, **keys))


def paths(dataset, split):
    return [str(dataset.images.files[number]) for number in getattr(dataset, f"{split}_inputs").tolist()]


def batches(dataset, config):
    return data.batches_of(dataset, torch.arange(dataset.num_train), config, seed=0, device=CPU)


@pytest.mark.parametrize(("train", "test"), [("train", "val"), ("Training", "Validation"), ("seg_train", "test1")])
def test_splits_have_the_files_and_labels_of_image_folder(tmp_path, train, test):
    originals = {"train": write_folder(tmp_path / train), "test": write_folder(tmp_path / test, per_class=2)}
    dataset = load(tmp_path)
    for split, root in originals.items():
        labels = getattr(dataset, f"{split}_labels").tolist()
        assert list(zip(paths(dataset, split), labels, strict=True)) == ImageFolder(root).samples
    assert dataset.notices == ("3 classes, with their training images: blue (10), green (10), red (10)",)


def test_test_split_may_lack_a_class_and_spell_another_differently(tmp_path):
    train, test = write_folder(tmp_path / "train"), write_folder(tmp_path / "val", per_class=1)
    shutil.rmtree(test / "blue")
    (train / "green").rename(train / "grün")
    (test / "green").rename(test / "Gru\u0308n")
    assert load(tmp_path).test_labels.tolist() == [1, 2]
    assert load(tmp_path).notices[-1].endswith("no test image: blue")
    (test / "red").rename(test / "pink")
    with pytest.raises(DataError, match=r"no class for .*pink"):
        load(tmp_path)


def test_folder_without_split_holds_out_the_same_share_of_each_class_and_says_so(tmp_path):
    (write_folder(tmp_path, per_class=200) / "red").rename(tmp_path / "train")  # as a vehicle
    dataset = load(tmp_path, val_share=0.2)
    train, test = set(paths(dataset, "train")), set(paths(dataset, "test"))
    assert dataset.test_labels.bincount().tolist() == pytest.approx([40] * 3, abs=12)
    assert len(train | test) == len(train) + len(test) == 600
    assert f"holds out {len(test)} of 600" in dataset.notices[0]
    write_folder(tmp_path / "blue" / "1")
    assert set(paths(load(tmp_path, val_share=0.2), "test")) & (train | test) == test


def test_unlabelled_test_folder_is_left_out(tmp_path):
    shutil.copytree(write_folder(tmp_path / "train") / "red", tmp_path / "test" / "unknown")
    unused, held_out, _ = load(tmp_path).notices
    assert unused.endswith("in neither split (data.train_split, data.val_split): test/")
    assert "holds out" in held_out


def test_stray_files_are_counted_and_any_name_is_read(tmp_path):
    red = write_folder(tmp_path) / "red"
    odd = ["A.JPG", "a b\n.Png", "猫.png", os.fsdecode(b"\xe9.png"), "more/0.png"]
    for name in [*odd, "._0.png", "Thumbs.db", "x.heic", "../__MACOSX/0.png", "../.git/0.png", "../docs/x.txt"]:
        (red / name).parent.mkdir(exist_ok=True)
        shutil.copy(red / "0.png", red / name)
    (red / "again").symlink_to(red)
    dataset = load(tmp_path)
    assert (dataset.num_classes, len(dataset.images.files)) == (3, 35)
    assert dataset.images.read_for_evaluation(torch.arange(35))[1] == list(range(35))
    assert dataset.notices[0].endswith("docs")
    assert "1 file of no known image format" in dataset.notices[1]


@pytest.mark.parametrize(
    ("below", "message"), [("missing", "No such file"), ("red", "no subfolder"), ("../b", "only red/")]
)
def test_wrong_root_names_the_layout(tmp_path, below, message):
    shutil.copytree(write_folder(tmp_path / "a") / "red", tmp_path / "b" / "red")
    with pytest.raises(DataError, match=f"{message}.*a subfolder of images for each class"):
        load(tmp_path / "a" / below)


def test_split_is_never_learned_as_a_class(tmp_path):
    for each in ("", "val"):
        write_folder(tmp_path / each, per_class=2)
    with pytest.raises(DataError, match=r"data\.train_split"):
        load(tmp_path)


def test_stretching_is_said_once(tmp_path):
    for name in "ab":
        Image.fromarray(np.eye(16, dtype=np.uint16)).save(write_folder(tmp_path / name, per_class=1) / "deep.png")
    files = load(tmp_path, train_split=".").images
    assert len(files.read_for_evaluation(torch.arange(8))[1]) == 8
    assert ["is stretched" in each.text for each in files.notifier.take()] == [True]


def test_too_many_files_are_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(folder, "MAX_IMAGES", 29)
    with pytest.raises(DataError, match="more than 29"):
        load(write_folder(tmp_path))


def test_digest_tells_folders_apart_but_not_their_places(tmp_path):
    first, copy = write_folder(tmp_path / "a"), write_folder(tmp_path / "b")
    assert load(first).digest() == load(copy).digest()
    shutil.copy(copy / "blue" / "0.png", copy / "red" / "0.png")
    assert load(first).digest() != load(copy).digest()


def test_unreadable_images_are_named_once_and_replaced_together_with_their_labels(tmp_path):
    for split in ("train", "val"):
        red = write_folder(tmp_path / split) / "red"
        (red / "0.png").write_bytes(b"")
        (red / "1.png").write_bytes((red / "1.png").read_bytes()[:200])
        (red / "2.png").write_bytes(b"P5 10000 10000 255 ")
    dataset = load(tmp_path)
    endless = batches(dataset, settings(tmp_path))
    for _ in range(10):
        inputs, labels = next(endless)
        assert inputs.shape == (9, 3, 16, 16)
        assert labels.equal(2 - inputs.mean((2, 3)).argmax(1))
    assert dataset.images.read_for_evaluation(dataset.test_inputs)[1] == [*range(20), *range(23, 30)]
    notices = [each.text for each in dataset.images.notifier.take()]
    assert sum("above the limit" in each for each in notices) == 2
    named = sorted(each.split()[1] for each in notices)
    assert named == [f"{tmp_path}/{split}/red/{number}.png:" for split in ("train", "val") for number in range(3)]


def test_folder_that_vanishes_is_an_error(tmp_path):
    dataset = load(write_folder(tmp_path / "a"))
    shutil.rmtree(tmp_path / "a")
    with pytest.raises(DataError, match="cannot be read"):
        next(batches(dataset, settings(tmp_path)))


@pytest.mark.thorough
@pytest.mark.parametrize(("fit", "red", "black"), [("crop", 0, 0), ("pad", 1 / 16, 3 / 4), ("stretch", 1 / 4, 0)])
def test_long_image_has_the_same_fit_in_training_evaluation_and_prediction(tmp_path, fit, red, black):
    image = Image.new("RGB", (128, 32), "white")
    image.paste("red", (0, 0, 32, 32))
    for path in write_folder(tmp_path, per_class=2).glob("*/*"):
        image.save(path)
    config = settings(tmp_path, fit=fit, augment="none", mean=[0], std=[1])
    dataset = data.load(config)
    assert ("cuts off 75%" in dataset.notices[-1]) == (fit == "crop")

    predicted = DataDescription.from_json(DataDescription.of(dataset, config).to_json()).preprocess(image)
    torch.testing.assert_close(next(batches(dataset, config))[0][0], predicted)
    torch.testing.assert_close(dataset.images.read_for_evaluation(dataset.test_inputs)[0][0] / 255, predicted)
    assert (predicted[0] - predicted[1]).mean() == pytest.approx(red, abs=0.01)
    assert 1 - predicted[0].mean() == pytest.approx(black, abs=0.01)

    if fit != "crop":
        crops, _ = next(batches(dataset, settings(tmp_path, min_crop_area=1, flip=False)))
        assert (crops - predicted).abs().mean() < 0.03


def test_mean_and_std_must_fit_the_images(tmp_path):
    assert load(write_folder(tmp_path), mean=[0.5], std=[1, 2, 3]).scale == data.Scale(mean=(0.5,) * 3, std=(1, 2, 3))
    with pytest.raises(ConfigError, match="have 3 channels"):
        load(tmp_path, mean=[0, 0], std=[1])
    with pytest.raises(ConfigError, match="for images in uint8"):
        data.load(DataConfig(mean=[0], std=[1]))


def test_prepare_prints_the_classes_and_all_that_is_skipped(tmp_path):
    (write_folder(tmp_path / "train") / "red" / "broken.jpg").write_text("<html>")
    (write_folder(tmp_path / "val", per_class=2) / "red" / "notes.txt").touch()
    write_folder(tmp_path / "extra", per_class=1)
    prepare(settings(tmp_path), stream=(stream := io.StringIO()))
    assert f"the test split begins with {tmp_path}/" in stream.getvalue()
    lines = [" ".join(line.split()) for line in stream.getvalue().splitlines()]
    assert lines[:4] == ["training test class", "10 2 blue", "10 2 green", "11 2 red"]
    skipped = [line for line in lines if line.startswith("skipping")]
    assert all(name in line for name, line in zip(("extra/", "notes.txt", "broken.jpg"), skipped, strict=True))
    assert lines[-1] == "folder is ready: 30 training and 6 test images, 16x16 in 3 channels, 3 classes"
