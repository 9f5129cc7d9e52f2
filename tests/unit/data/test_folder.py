"""`data.name=folder`, on folders as people have them."""

import os
import shutil
import tracemalloc

import numpy as np
import pytest
import torch
from PIL import Image
from torchvision.datasets import ImageFolder

from ray_gossip import data
from ray_gossip.config import DataConfig
from ray_gossip.data import folder, images
from ray_gossip.errors import DataError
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
    assert "reads train/, and not test" in unused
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
    assert all(dataset.images.read(number) is not None for number in range(35))
    assert dataset.notices[0].endswith("docs")
    assert "1 file of no known image format" in dataset.notices[1]


@pytest.mark.parametrize(
    ("below", "message"), [("missing", "No such file"), ("red", "no subfolder"), ("..", "only a/")]
)
def test_wrong_root_names_the_layout(tmp_path, below, message):
    with pytest.raises(DataError, match=f"{message}.*a subfolder of images for each class"):
        load(write_folder(tmp_path / "a") / below)


@pytest.mark.parametrize("folders", [("", "val"), ("cats/train", "dogs/train")])
def test_split_is_never_learned_as_a_class(tmp_path, folders):
    for each in folders:
        write_folder(tmp_path / each, per_class=2)
    with pytest.raises(DataError, match="train/"):
        load(tmp_path)


def test_stretching_is_said_once(tmp_path):
    for name in "ab":
        Image.fromarray(gradient().astype(np.uint16)).save(write_folder(tmp_path / name, per_class=1) / "deep.png")
    files = load(tmp_path).images
    assert all(files.read(number) is not None for number in range(8))
    assert ["is stretched" in each for each in files.notices] == [True]


def test_too_many_files_are_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(folder, "MAX_IMAGES", 29)
    with pytest.raises(DataError, match="more than 29"):
        load(write_folder(tmp_path))


def test_digest_tells_folders_apart_but_not_their_places(tmp_path):
    first, copy = write_folder(tmp_path / "a"), write_folder(tmp_path / "b")
    assert load(first).digest() == load(copy).digest()
    shutil.copy(copy / "blue" / "0.png", copy / "red" / "0.png")
    assert load(first).digest() != load(copy).digest()


def gradient():
    return np.tile(np.linspace(0, 255, 24, dtype=np.uint8), (16, 1))


@pytest.mark.parametrize(
    "kind", ["L.jpg", "CMYK.jpg", "P.gif", "LA.png", "RGBA.webp", "RGB.bmp", "I;16.png", "I;16.tif", "F.tif"]
)
def test_every_colour_mode_gives_the_same_pixels(tmp_path, kind):
    mode = kind.partition(".")[0]
    values = {"I;16": gradient().astype(np.uint16) * 16, "F": gradient().astype(np.float32) / 250}
    Image.fromarray(values.get(mode, gradient())).convert(mode).save(tmp_path / kind)
    found = np.asarray(images.open_image(tmp_path / kind, (3, 16, 16)), int)
    assert np.abs(found - gradient()[..., None]).max() <= 6


@pytest.mark.parametrize("name", ["a.jpg", "a.tif"])
def test_photo_is_turned_upright_and_transparency_is_white(tmp_path, name):
    exif = Image.Exif()
    exif[0x0112] = 6
    Image.fromarray(gradient()).transpose(Image.Transpose.ROTATE_90).save(tmp_path / name, exif=exif)
    assert np.abs(np.asarray(images.open_image(tmp_path / name, (1, 16, 16)), int) - gradient()).max() <= 6
    assert images.convert_image(Image.new("RGBA", (4, 4)), (3, 8, 8)).getpixel((0, 0)) == (255, 255, 255)


def test_unreadable_images_are_named_once_and_replaced_together_with_their_labels(tmp_path, monkeypatch):
    monkeypatch.setattr(images, "MAX_PIXELS", 1000)
    for split in ("train", "val"):
        red = write_folder(tmp_path / split) / "red"
        (red / "0.png").write_bytes(b"")
        (red / "1.png").write_bytes((red / "1.png").read_bytes()[:200])
        Image.new("RGB", (40, 40)).save(red / "2.png")
    dataset = load(tmp_path)
    endless = batches(dataset, settings(tmp_path))
    for _ in range(10):
        inputs, labels = next(endless)
        assert inputs.shape == (9, 3, 16, 16)
        assert labels.equal(2 - inputs.mean((2, 3)).argmax(1))
    assert dataset.images.read_for_evaluation(dataset.test_inputs)[1] == [*range(20), *range(23, 30)]
    named = sorted(each.split()[1] for each in dataset.images.notices)
    assert named == [f"{tmp_path}/{split}/red/{number}.png:" for split in ("train", "val") for number in range(3)]


def test_folder_that_vanishes_is_an_error(tmp_path):
    dataset = load(write_folder(tmp_path / "a"))
    shutil.rmtree(tmp_path / "a")
    with pytest.raises(DataError, match="cannot be read"):
        next(batches(dataset, settings(tmp_path)))


def test_cache_is_bounded_and_changes_no_batch(tmp_path):
    write_folder(tmp_path, size=(60, 60))
    cached, plain = (batches(load(tmp_path, cache_mb=size), settings(tmp_path)) for size in (1, 0))
    assert all(next(cached)[0].equal(next(plain)[0]) for _ in range(10))
    files = load(tmp_path, cache_mb=0.05).images
    tracemalloc.start()
    assert all(files.read(number) is not None for number in range(30))
    num_bytes, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert 40_000 < num_bytes < 200_000  # all take 324,000
