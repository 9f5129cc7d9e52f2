"""Finds the splits, classes and images of `data.name=folder`. It opens no image, so a driver can call it too."""

from __future__ import annotations

import contextlib
import os
import re
import unicodedata
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from ray_gossip.errors import DataError

_SUFFIXES = "jpg jpeg jpe jfif png webp avif bmp gif tif tiff ppm pgm pbm jp2"
_IMAGE_ENDINGS = tuple(f".{each}" for each in _SUFFIXES.split())
_TRAIN_NAMES = ("train", "training")
_TEST_NAMES = ("val", "valid", "validation", "test", "testing")  # the first that has classes is the test split
_MAX_SPLITS = 4
_SYSTEM_NAMES = {"__macosx", "__pycache__", "@eadir", "lost+found", "$recycle.bin", "thumbs.db", "desktop.ini"}
_LAYOUT = "give a folder with a subfolder of images for each class, or with such folders as train/ and val/"


class ClassFolders(NamedTuple):
    """The folder of each class, by the name of the class."""

    train: dict[str, Path]  # in the order of the labels
    test: dict[str, Path]  # empty if there is no test split
    notices: list[str]


def find_class_folders(root: Path) -> ClassFolders:
    """Returns the classes below `data.root`, sorted by name as in torchvision's ImageFolder. Raises DataError."""
    notices: list[str] = []
    with report_unreadable_folder():
        top = _find_image_folders(root, notices)
        train_folder, test_folders = _find_splits(top)
        if train_folder is None:
            _check_no_split_is_a_class(top)
            return ClassFolders(_require_classes(top, root), {}, notices)
        train = _require_classes(_find_image_folders(train_folder, notices), train_folder)
        test_folder = next((each for each in test_folders if _is_labelled(each, train)), None)
        test = {} if test_folder is None else _match_classes(_find_image_folders(test_folder, notices), train)
    if unused := [name for name, folder in top.items() if folder not in (train_folder, test_folder)]:
        used = " and ".join(f"{each.name}/" for each in (train_folder, test_folder) if each is not None)
        notices.append(f"data.root={root}: the run reads {used}, and not {', '.join(unused)}")
    return ClassFolders(train, test, notices)


def walk_images(
    folder: Path, on_other_file: Callable[[str], None] = lambda _: None, parents: tuple[Path, ...] = ()
) -> Iterator[os.DirEntry[str]]:
    """Yields the images in a folder and below it, in any order. It follows links, and leaves out hidden files."""
    if (resolved := folder.resolve()) in parents:  # a link leads in a circle
        return
    for entry in _visible_entries(folder):
        if entry.is_dir():
            yield from walk_images(Path(entry), on_other_file, (*parents, resolved))
        elif _is_image(entry):
            yield entry
        else:
            on_other_file(entry.path)


def normalize_name(name: str) -> str:
    """Returns the same text for a name from Linux and from macOS, which stores accents as characters of their own."""
    return unicodedata.normalize("NFC", name)


@contextlib.contextmanager
def report_unreadable_folder() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise DataError(f"data.root: cannot read {error.filename} ({error.strerror}); {_LAYOUT}") from None


def _visible_entries(folder: Path) -> Iterator[os.DirEntry[str]]:
    with os.scandir(folder) as entries:
        yield from (
            each for each in entries if not each.name.startswith(".") and each.name.lower() not in _SYSTEM_NAMES
        )


def _is_image(entry: os.DirEntry[str]) -> bool:
    return entry.name.lower().endswith(_IMAGE_ENDINGS) and entry.is_file()


def _find_image_folders(parent: Path, notices: list[str]) -> dict[str, Path]:
    """Returns the subfolders that hold images, by name."""
    folders, empty, num_loose = dict[str, Path](), [], 0
    for entry in _visible_entries(parent):
        if not entry.is_dir():
            num_loose += _is_image(entry)
        elif next(walk_images(Path(entry)), None) is None:
            empty.append(entry.name)
        elif (name := normalize_name(entry.name)) in folders:
            raise DataError(f"data.root: {parent} has two folders {name}, with accents in two encodings: merge them")
        else:
            folders[name] = Path(entry)
    if empty:
        notices.append(f"skipping the folders without images in {parent}: {', '.join(sorted(empty))}")
    if num_loose:
        notices.append(f"skipping the images that lie directly in {parent}, because they have no class: {num_loose:,}")
    return dict(sorted(folders.items()))


def _find_splits(top: dict[str, Path]) -> tuple[Path | None, list[Path]]:
    """Returns the training folder, and the possible test folders. Among a few, training_set or test1 count too."""

    def find(names: tuple[str, ...]) -> list[Path]:
        exact = [top[each] for name in names for each in top if name == each.lower()]
        similar = [top[each] for name in names for each in top if name in re.findall("[a-z]+", each.lower())]
        return exact + similar if len(top) <= _MAX_SPLITS else exact

    train_folders, test_folders = find(_TRAIN_NAMES), find(_TEST_NAMES)
    if not train_folders:
        return None, []
    first = train_folders[0]
    # "train" may also be a class, beside "bus" and "car".
    is_split = test_folders or len(_find_image_folders(first, [])) > 1
    return first if is_split else None, [each for each in test_folders if each != first]


def _check_no_split_is_a_class(classes: dict[str, Path]) -> None:
    for name, folder in classes.items():
        if name.lower() in _TEST_NAMES and any((folder / each).is_dir() for each in classes):
            raise DataError(f"data.root: {folder} lies beside the classes: move those into a folder train/")
    if len(classes) > 1 and all((folder / "train").is_dir() for folder in classes.values()):
        raise DataError(f"data.root: each folder has its own train/, so its splits would be mixed; {_LAYOUT}")


def _require_classes(classes: dict[str, Path], parent: Path) -> dict[str, Path]:
    if len(classes) < 2:
        found = f"only {next(iter(classes))}/" if classes else "no subfolder"
        raise DataError(f"data.root: in {parent}, {found} holds images ({_SUFFIXES}); {_LAYOUT}")
    return classes


def _is_labelled(folder: Path, train: dict[str, Path]) -> bool:
    """Competitions ship test/ without labels, and often in one subfolder."""
    names = [name.casefold() for name in _find_image_folders(folder, [])]
    return len(names) > 1 or any(name.casefold() in names for name in train)


def _match_classes(test: dict[str, Path], train: dict[str, Path]) -> dict[str, Path]:
    """Returns the test folders by the names of the training classes, whose letter case may differ."""
    by_folded_name = {name.casefold(): name for name in train}
    matched = {}
    for name, folder in test.items():
        label = name if name in train else by_folded_name.get(name.casefold())
        if label is None or label in matched:
            raise DataError(f"data.root: the training split has no class for {folder}: rename or remove that folder")
        matched[label] = folder
    return matched
