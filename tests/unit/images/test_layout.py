"""Seeded trees of folders with known classes and splits. A run finds the truth, or names the key that tells it."""

import contextlib
import random
import shutil
from dataclasses import dataclass, field

import pytest

from ray_gossip import data
from ray_gossip.config import loading
from ray_gossip.config.data import DataConfig
from ray_gossip.errors import ConfigError, DataError
from ray_gossip.images.layout import Folder, _find_splits_by_name

CLASSES = [
    "cat dog",
    "0 1 2",
    "bus car train",
    "valid invalid",
    "mask no_mask",
    "control test",
    "class_1 class_2 class_3",
    "cat_images dog_images unknown",
    "ant bee bullet_train cow test_tube trainers",
]
KNOWN_SPLITS = [
    *("train val", "Training Testing", "trainset testset", "TrainData ValData", "seg_train seg_test"),
    *("train2017 val2017", "TRAIN eval", "training_set dev"),
]
UNKNOWN_SPLITS = ["lernen pruefen", "A B", "fit test", "学習 評価"]


@dataclass
class Tree:
    classes: list
    keys: dict = field(default_factory=dict)  # that state the truth
    files: dict = field(default_factory=dict)  # the split and the class of each image
    may_be_ambiguous: bool = False
    has_hidden_splits: bool = False  # nothing tells cat/A and cat/B from cat/front and cat/back


def touch(folder, names=("0.png", "1.png", "2.png")):
    folder.mkdir(parents=True, exist_ok=True)
    for name in names:
        (folder / name).touch()
    return [str(folder / name) for name in names]


def draw_tree(root, seed):
    draw = random.Random(seed)
    tree = Tree(draw.choice(CLASSES).split())
    wrapper = draw.choice(["", "", "archive/", "data [v2]/images/"])
    names = draw.choice(KNOWN_SPLITS + UNKNOWN_SPLITS)
    train, test = names.split()
    layouts = {
        "none": ["CLASS"],
        "above": [f"{train}/CLASS", f"{test}/CLASS"],
        "doubled": [f"{train}/{train}/CLASS", f"{test}/{test}/CLASS"],
        "below": [f"CLASS/{train}", f"CLASS/{test}"],
        "parts": [f"{train}.X*/CLASS", f"{test}.X/CLASS"],
        "beside": ["CLASS", "val/CLASS"],
    }
    layout = draw.choice(["none", "above", *layouts])
    inside = draw.choice(["", "", "", "images", "masks", "mask files", "groups"])
    tree.may_be_ambiguous = layout == "beside" or (layout != "none" and names in UNKNOWN_SPLITS)
    tree.has_hidden_splits = layout == "below" and names in UNKNOWN_SPLITS
    if inside in ("groups", "masks"):  # these subfolders could be the classes of a split
        tree.may_be_ambiguous |= layout == "below" or (layout == "none" and "train" in tree.classes)

    for split, pattern in zip(("train", "val"), layouts[layout], strict=False):
        tree.keys[f"{split}_split"] = wrapper + pattern
        for label, name in enumerate(tree.classes):
            folder = root / wrapper / pattern.replace("CLASS", name).replace("*", str(label // 2))
            tree.files |= dict.fromkeys(write_class(folder, inside, label), (split, name))

    top = root / wrapper
    extra = draw.choice(["", "copy", "unlabelled", "notes"])
    if extra == "copy":
        shutil.copytree(top, root.with_name("copy")).rename(top / "signs")
        tree.keys["skip"] = ["signs"]
    elif extra == "unlabelled":
        name = draw.choice(["unlabeled", "to_predict", "seg_pred"])
        touch(top / name / draw.choice(["", name]))
        tree.keys["skip"] = [name]
        tree.may_be_ambiguous |= layout in ("none", "below")
    elif extra == "notes":
        touch(top / "docs", ["a.txt"])
        touch(top, ["labels.csv", "preview.png"])
    return tree


def write_class(folder, inside, label):
    if inside == "groups":
        return touch(folder / f"group{label}a") + touch(folder / f"group{label}b")
    if inside == "masks":
        touch(folder / "masks")
    if inside == "mask files":
        touch(folder, ["0_mask.png", "1_mask.png", "1_mask_1.png"])
    return touch(folder / "images" if inside in ("images", "masks") else folder)


def load(root, **keys):
    return data.load(DataConfig(name="folder", root=root, **keys))


def has_assumed(dataset):
    return any(each.startswith("assuming that the classes") and "data.train_split" in each for each in dataset.notices)


def read_files(dataset, *, test_split):
    splits = (
        ("train", dataset.train_inputs, dataset.train_labels),
        (test_split, dataset.test_inputs, dataset.test_labels),
    )
    return {
        str(dataset.images.files[number]): (split, dataset.class_names[label])
        for split, numbers, labels in splits
        for number, label in zip(numbers.tolist(), labels.tolist(), strict=True)
    }


@pytest.mark.thorough
@pytest.mark.search
def test_run_finds_the_truth_or_names_the_key_that_does(tmp_path, seed):
    for number in range(50 * seed, 50 * seed + 50):
        root = tmp_path / str(number)
        tree = draw_tree(root, number)
        test_split = "val" if "val_split" in tree.keys else "train"
        assert read_files(load(root, **tree.keys), test_split=test_split) == tree.files, number
        try:
            dataset = load(root)
        except DataError as error:
            if not tree.may_be_ambiguous or "data.train_split" not in str(error):
                raise
            with contextlib.suppress(DataError):  # no tree is refused that its names would have explained
                assert {*_find_splits_by_name(Folder(root))[0]} != {*tree.classes}, number
        else:
            if has_assumed(dataset):
                assert tree.may_be_ambiguous, number
                assert dataset.class_names == tuple(sorted(_find_splits_by_name(Folder(root))[0])), number
            elif tree.has_hidden_splits:
                assert dataset.class_names == tuple(sorted(tree.classes)), number
                assert any("its subfolders" in each and "data.train_split" in each for each in dataset.notices), number
            else:
                assert read_files(dataset, test_split=test_split) == tree.files, number
        shutil.rmtree(root)


def write_layout(root, layout):
    for name in layout.split():
        touch(root, [name]) if name.endswith(".csv") else touch(root / name)
    return root


@pytest.mark.parametrize(
    "layout",
    [
        "skin_part_1 skin_part_2 metadata.csv",
        "images_001/images images_002/images",
        "images masks",
        "cat dog test",
        "cats/train/a cats/train/b dogs/train/a dogs/train/b",
        "cam1/left cam1/right cam2/left cam2/right",
        "web/new_york web/new_delhi own/new_york own/new_delhi",
        "fit/day fit/night test/day test/night",
        "color/cat color/dog grey/cat grey/dog",
        "ill/scans ill/outlines well/scans well/outlines",
        "train1/cat train1/dog train2/cat train2/dog val1/cat val2/dog",
        "train/images/cat train/images/dog train/masks/cat train/masks/dog",
        "cat cat/test dog dog/test",
        " ".join(f"fold{number}/{name}" for number in range(10) for name in ("cat", "dog")),
    ],
)
def test_ambiguous_tree_gets_a_notice_until_the_key_decides(tmp_path, layout):
    assert has_assumed(load(write_layout(tmp_path, layout)))
    assert not has_assumed(load(tmp_path, train_split="train" if layout.startswith("train/") else "."))


@pytest.mark.parametrize("layout", ["train test labels.csv", "train_images test_images"])
def test_folders_that_hold_no_classes_are_refused_until_the_key_says_so(tmp_path, layout):
    with pytest.raises(DataError, match=r"data\.train_split"):
        load(write_layout(tmp_path, layout))
    assert load(tmp_path, train_split=".").num_classes > 1


@pytest.mark.parametrize(
    ("layout", "classes", "num_images"),
    [
        ("cat/2019 cat/2020 dog/2019 dog/2020", "cat dog", 12),
        ("cat/batch1 cat/batch2 dog/batch1 dog/batch2", "cat dog", 12),
        ("cat/indoor cat/outdoor dog/indoor dog/outdoor", "cat dog", 12),
        ("cat/cat dog/dog", "cat dog", 6),
        ("animal/cat animal/dog vehicle/bus vehicle/train", "animal vehicle", 12),
        ("seg_train/a seg_train/b seg_test/a seg_test/b plots logos figures samples", "a b", 12),
        ("part_1 part_2", "part_1 part_2", 6),
        ("train/a/images train/b/images val/images test/images", "a b", 6),
        ("train/a train/b train_small/a train_small/b val/a/x val/a/y", "a b", 12),
        (" ".join(f"{name}/{side}" for name in "abcdef" for side in ("front", "back")), "a b c d e f", 36),
    ],
)
def test_classes_with_unusual_folders_need_no_key(tmp_path, layout, classes, num_images):
    dataset = load(write_layout(tmp_path, layout))
    assert (dataset.class_names, len(dataset.images.files)) == (tuple(classes.split()), num_images)


def test_masks_are_named_and_can_be_kept(tmp_path):
    write_layout(tmp_path, "ill/images ill/masks well/images well/masks")
    assert "skipping 6 masks" in " ".join(load(tmp_path).notices)
    assert len(load(tmp_path, skip_masks=False).images.files) == 12


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ("data.train_split=trian", "train_split=trian matches no"),
        ("data.train_split=2019 data.val_split=vla", "val_split=vla matches no"),
        ("data.train_split=20* data.val_split=2020", "in both splits"),
        ("data.val_split=2020", "set train_split"),
        ("data.train_split=/data", "relative to data.root"),
    ],
)
def test_wrong_split_is_named(tmp_path, keys, message):
    write_layout(tmp_path, "2019/a 2019/b 2020/a 2020/b")
    with pytest.raises((ConfigError, DataError), match=message):
        data.load(loading.load(overrides=["data.name=folder", f"data.root={tmp_path}", *keys.split()]).data)


@pytest.mark.parametrize("name", ["2024", "007", "1.10"])
def test_root_may_look_like_a_number(name):
    assert loading.load(overrides=["data.name=folder", f"data.root={name}"]).data.root.name == name
