"""Finds the splits and classes of `data.name=folder`. It opens no image, so a driver can call it too.

The structure says which folders can be classes: they are siblings, and none of them holds the classes again. Names only
say which split is which. If a tree has two plausible readings, it is read by its names, with a notice. If that fails
too, or makes a class of a test split, it is refused. In both cases, `data.train_split` decides.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path, PurePosixPath
from typing import NamedTuple, NoReturn

from ray_gossip.config.data import CLASS_PLACEHOLDER, DataConfig
from ray_gossip.errors import DataError
from ray_gossip.images import names
from ray_gossip.images.names import TEST_WORDS, TRAIN_WORDS, find_splits
from ray_gossip.system.image_folders import LAYOUT, SUFFIXES, Folder, matches_name, report_unreadable_folder
from ray_gossip.text import shell_command

_MAX_SPLITS = 5  # more folders than this are classes, unless they are numbered
_MAX_LISTED = 10

_Classes = dict[str, list[Folder]]


class ClassFolders(NamedTuple):
    """The folders of each class, by the name of the class."""

    train: _Classes  # in the order of the labels
    test: _Classes  # empty if there is no test split
    notices: list[str]


def find_class_folders(config: DataConfig) -> ClassFolders:
    """Returns the classes below `data.root`, sorted by name as in torchvision's ImageFolder. Raises DataError."""
    assert config.root is not None
    root = Folder(config.root.expanduser(), skip=config.skip)
    notices: list[str] = []
    with report_unreadable_folder():
        if config.train_split is not None:
            train, test = _read_named_splits(root, config.train_split, config.val_split)
        else:
            train, test, notices = _find_or_assume_layout(root)
        notices += _describe_unread(root, [*_all_folders(train), *_all_folders(test)])
        if config.train_split is None and (shared := _shared_subfolders(_all_folders(train))):
            notices.append(
                f"each class includes its subfolders {list_some(shared)}: data.skip leaves some out, and "
                "data.train_split names other classes"
            )
    return ClassFolders(dict(sorted(train.items())), _match_classes(test, train), notices)


def list_some(items: Sequence[str]) -> str:
    more = f", and {len(items) - _MAX_LISTED:,} more" if len(items) > _MAX_LISTED else ""
    return ", ".join(items[:_MAX_LISTED]) + more


def _read_named_splits(root: Folder, train_pattern: str, test_pattern: str | None) -> tuple[_Classes, _Classes]:
    test = {} if test_pattern is None else _match_pattern(root, "val_split", test_pattern)
    train = _match_pattern(root, "train_split", train_pattern)

    # A test split may lie beside the classes, as val/ in the root does.
    test_paths = {folder.path for folder in _all_folders(test)}
    holders = {parent for path in test_paths for parent in path.parents}
    train = {name: folders for name, folders in train.items() if name in test or folders[0].path not in holders}

    for folder in _all_folders(train):
        if folder.path in holders or not test_paths.isdisjoint([folder.path, *folder.path.parents]):
            raise DataError(f"images of {folder.path} are in both splits: change data.train_split or data.val_split")
    if len(train) < 2:
        raise DataError(f"data.train_split={train_pattern} has fewer than two classes: name the folder that holds them")
    return train, test


def _match_pattern(root: Folder, key: str, pattern: str) -> _Classes:
    parts = list(PurePosixPath(pattern).parts)
    if CLASS_PLACEHOLDER not in parts:
        parts.append(CLASS_PLACEHOLDER)

    matches = [("", root)]  # each a class, once it is known, and a folder
    for part in parts:
        matches = [
            (name if part == CLASS_PLACEHOLDER else label, child)
            for label, folder in matches
            for name, child in folder.children.items()
            if part == CLASS_PLACEHOLDER or matches_name(name, part)
        ]
    if not matches:
        raise DataError(
            f"data.{key}={pattern} matches no folder with classes: give a path within {root.path}, which has "
            f"{list_some([*root.children]) or 'no folder of images'}"
        )
    return _group_by_class(matches)


def _find_splits_by_name(root: Folder) -> tuple[_Classes, _Classes]:
    """Takes only folders such as train/ and val/ in the root for splits. Without them, each folder is a class."""
    top = root.children

    def find(*words: str) -> list[Folder]:
        exact = [top[name] for word in words for name in top if word == name.lower()]
        similar = [top[name] for word in words for name in top if word in re.findall("[a-z]+", name.lower())]
        return exact + similar if len(top) <= 4 else exact

    trains, tests = find("train", "training"), find("val", "valid", "validation", "test", "testing")
    has_splits = bool(trains) and (bool(tests) or len(trains[0].children) > 1)
    parent = trains[0] if has_splits else root
    if len(parent.children) < 2:
        raise DataError(f"data.root: {parent.path} has fewer than two folders of images; {LAYOUT}")

    known = {name.casefold() for name in parent.children}
    candidates = [each.children for each in tests if has_splits and each is not parent]
    test = next((each for each in candidates if len(each) > 1 or known & {*map(str.casefold, each)}), {})
    return _group_by_class(parent.children.items()), _group_by_class(test.items())


def _find_or_assume_layout(root: Folder) -> ClassFolders:
    """Reads a tree by its structure, or else by its names. A notice then states the doubt and what was assumed."""
    try:
        train, test = _find_layout(root)
        return ClassFolders(train, _match_classes(test, train), [])
    except DataError as doubt:
        try:
            train, test = _find_splits_by_name(root)
            test = _match_classes(test, train)
        except DataError:
            raise doubt from None

        for name in find_splits(train, TEST_WORDS):
            if len(_contents(train[name][0]).keys() & train.keys()) > 1:  # it holds the classes, so it is none of them
                raise
        folders = list_some([f"{each.relative_path}/" for each in _all_folders(train)])
        return ClassFolders(train, test, [f"assuming that the classes are {folders}. Check {doubt}"])


def _find_layout(root: Folder) -> tuple[_Classes, _Classes]:
    top = _unwrap(root)
    folders = _without_copies(top.children)
    if splits := _find_splits_above_classes(top, folders):
        return splits

    _check_no_split_among(top, folders)
    if splits := _find_splits_below_classes(top, folders):
        return splits

    _check_are_classes(top, folders)
    return _group_by_class(folders.items()), {}


def _unwrap(folder: Folder, classes: Collection[str] = ()) -> Folder:
    """Descends through folders that only hold one other, but not into one of these classes, in folded case."""
    while len(folder.children) == 1:
        [(name, child)] = folder.children.items()
        if name.casefold() in classes or not child.inner:
            break
        folder = child
    return folder


def _contents(folder: Folder) -> dict[str, Folder]:
    """Returns what would be the classes if this folder were a split."""
    while len(folder.inner) == 1 and not folder.num_loose_images:
        [child] = folder.inner.values()
        if not child.inner:
            break
        folder = child
    return folder.inner


def _without_copies(folders: dict[str, Folder]) -> dict[str, Folder]:
    """Leaves out a folder that holds its siblings once more, as an archive does that was packed with its own copy."""

    def is_copy(name: str) -> bool:
        inner = _contents(folders[name])
        if len(inner) < 2 or name in inner or not inner.keys() <= folders.keys() or find_splits([name], TEST_WORDS):
            return False
        return all(set(copy.list_images()) == set(folders[each].list_images()) for each, copy in inner.items())

    return {name: folder for name, folder in folders.items() if not is_copy(name)}


def _find_splits_above_classes(top: Folder, folders: dict[str, Folder]) -> tuple[_Classes, _Classes] | None:
    """Reads train/cat and val/cat. Returns None if no folder is a training split."""
    candidates = [name for name in find_splits(folders, TRAIN_WORDS) if folders[name].children]
    if not candidates:
        return None
    train_names, train = _join_parts(candidates[0], folders)
    if len(train) < 2:
        return None

    known = {name.casefold() for name in train}
    test_names = [name for name in find_splits(folders, TEST_WORDS) if name not in train_names]
    tests = [_join_parts(name, folders, known)[1] for name in test_names]
    # Competitions ship test/ without labels, and often in one subfolder.
    test = next((each for each in tests if len(each) > 1 or known & {*map(str.casefold, each)}), {})

    # "train" may also be a class with subfolders, beside "bus" and "car".
    is_exact = candidates[0].lower() in TRAIN_WORDS
    others = [name for name in folders if name not in (*candidates, *test_names) and not names.is_unlabelled(name)]
    is_like_others = bool(others) and all(train.keys() == _contents(folders[name]).keys() for name in others)
    is_confirmed = bool(train.keys() & test.keys()) and not is_like_others
    if not is_exact and len(others) > 2 and not is_confirmed:
        return None
    if is_like_others and find_splits(train, TRAIN_WORDS) and find_splits(train, TEST_WORDS) and not test_names:
        return None
    if len(others) > 1 and not test_names:
        _refuse(top, f"{candidates[0]}/ may be the training split or a class", _split_advice(folders[candidates[0]]))

    rivals = [name for name in candidates if name not in (*train_names, *test_names) and not names.is_mask_folder(name)]
    if rivals and not is_exact:
        _refuse(top, f"{candidates[0]}/ or {rivals[0]}/ may be the training split", _split_advice(folders[rivals[0]]))

    _check_are_classes(_unwrap(folders[candidates[0]]), train, are_confirmed=train.keys() == test.keys())
    return _group_by_class(train.items()), _group_by_class(test.items())


def _join_parts(
    first: str, folders: dict[str, Folder], known: Collection[str] = ()
) -> tuple[list[str], dict[str, Folder]]:
    """Returns a split's folders and classes. train.X1 and train.X2 are one split if each has classes of its own."""
    parts = [name for name in folders if names.without_numbers(name) == names.without_numbers(first)]
    classes = [each for name in parts for each in folders[name].children.items()]
    if len(parts) > 1 and first != names.without_numbers(first) and len(dict(classes)) == len(classes):
        return parts, dict(classes)
    return [first], _without_copies(_unwrap(folders[first], known).children)


def _find_splits_below_classes(top: Folder, folders: dict[str, Folder]) -> tuple[_Classes, _Classes] | None:
    """Reads cat/train and cat/val. Returns None if the classes hold no splits."""

    def find(words: tuple[str, ...]) -> dict[str, Folder]:
        found = {name: find_splits(folder.inner, words) for name, folder in folders.items()}
        return {name: folders[name].inner[splits[0]] for name, splits in found.items() if splits}

    train, test = find(TRAIN_WORDS), find(TEST_WORDS)
    if len(folders) < 2 or not (train.keys() & test.keys() or len(folders) in (len(train), len(test))):
        return None

    example = next(iter((train or test).values()))
    if len(_contents(example)) > 1:
        _refuse(top, f"{example.relative_path}/ may be a split with classes of its own", _split_advice(example))
    inner_names = {name for folder in folders.values() for name in folder.inner}
    unknown = inner_names - {*find_splits(inner_names, TRAIN_WORDS + TEST_WORDS)}
    if len(train) < len(folders) or not all(map(names.is_unlabelled, unknown)):
        _refuse(top, f"{example.relative_path}/ may be a split or a class", _two_level_advice(top, example))
    # A class without val/ must not get its test/ instead.
    chosen = find_splits([each.path.name for each in test.values()], TEST_WORDS)[:1]
    if chosen and chosen[0].lower() in TEST_WORDS:
        test = find((chosen[0].lower(),))
    return _group_by_class(train.items()), _group_by_class(test.items())


def _check_no_split_among(top: Folder, folders: dict[str, Folder]) -> None:
    """Refuses splits without classes. "test" beside "control", and "test_tube" among many, are classes."""
    train, test = find_splits(folders, TRAIN_WORDS), find_splits(folders, TEST_WORDS)
    if train and test and len(folders) < _MAX_SPLITS:
        _refuse(top, f"{train[0]}/ and {test[0]}/ seem to be splits, but have no classes", LAYOUT)
    for name in test:
        if name.lower() in ("val", "validation", "test", "testing") and len(folders) > 2:
            _refuse(top, f"{name}/ may be a split beside the classes", _side_folder_advice(top, folders[name]))


def _check_are_classes(parent: Folder, folders: dict[str, Folder], *, are_confirmed: bool = False) -> None:
    """Raises DataError unless these folders can only be classes.

    Args:
        are_confirmed: a test split has the same folders, so they are neither splits nor parts.
    """
    if len(folders) < 2:
        found = f"only {next(iter(folders))}/" if folders else "no subfolder"
        raise DataError(f"data.root: in {parent.path}, {found} holds images ({SUFFIXES}); {LAYOUT}")

    for name, folder in folders.items():
        if names.is_unlabelled(name):
            _refuse(parent, f"{name}/ may hold images of any class", _skip_advice(folder))
    if are_confirmed:
        return

    parts = names.find_parts(folders)
    shared = _shared_subfolders(folders.values())
    # cat/indoor and cat/outdoor are read as in ImageFolder, with a notice.
    are_origins = all(names.is_source(name) or names.is_condition(name) for name in folders)
    may_be_splits = are_origins or bool(find_splits(folders, TRAIN_WORDS + TEST_WORDS))
    are_conditions = all(map(names.is_condition, shared)) and not may_be_splits
    if shared and (parts or (len(folders) <= _MAX_SPLITS and not are_conditions)):
        example = next(_contents(each)[shared[0]] for each in folders.values() if shared[0] in _contents(each))
        problem = f"the classes may be {list_some([*folders])}, or their subfolders {list_some(shared)}"
        _refuse(parent, problem, _two_level_advice(parent, example))
    if parts and (parent.has_table or names.find_parts(folders, of_images=True)):
        advice = "sort the images into a folder for each class, or read their labels in a data.factory"
        _refuse(parent, f"{list_some(parts)} seem to be parts of an archive", advice)

    for name, folder in folders.items():
        repeated = (_contents(folder).keys() & folders.keys()) - {name, *shared}
        if len(repeated) > 1:
            problem = f"{name}/ holds the classes {list_some(sorted(repeated))} again"
            _refuse(parent, problem, _side_folder_advice(parent, folder))


def _shared_subfolders(folders: Collection[Folder]) -> list[str]:
    """Returns the names that recur within the folders, if they could be classes or splits."""
    contents = [(folder, _contents(folder)) for folder in folders]
    counts = Counter(name for _, inner in contents for name in inner if not names.is_source(name))
    shared = sorted(name for name, count in counts.items() if count > 1)

    # images/ and masks/ are no classes, but no_mask/ and mask/ are.
    if any(map(names.is_mask_folder, shared)):
        example = next(folder for folder, inner in contents if any(map(names.is_mask_folder, inner)))
        paired = {Path(each).parent.name for each in names.find_masks(example.list_images())}
        if not all(map(names.is_mask_folder, shared)):
            shared = [name for name in shared if name not in paired or not names.is_mask_folder(name)]

    # One name in common is chance, unless most are common.
    return shared if len(shared) > 1 and 2 * len(shared) >= min(len(inner) for _, inner in contents if inner) else []


def _refuse(parent: Folder, problem: str, advice: str) -> NoReturn:
    as_classes = _setting("train_split", parent.relative_path)
    raise DataError(f"data.root: in {parent.path}, {problem}: {advice}; if each folder is a class, set {as_classes}")


def _split_advice(split: Folder) -> str:
    return f"name the splits, as in {_setting('train_split', split.relative_path)} and data.val_split"


def _two_level_advice(top: Folder, inner: Folder) -> str:
    above = _setting("train_split", inner.relative_path.parent)
    below = _setting("train_split", top.relative_path / CLASS_PLACEHOLDER / inner.path.name)
    return f"name the training images, as in {above} or {below}, and any test images in data.val_split"


def _side_folder_advice(top: Folder, side: Folder) -> str:
    if not side.inner:
        return _skip_advice(side)
    splits = f"{_setting('train_split', top.relative_path)} {_setting('val_split', side.relative_path)}"
    return f"test on it with {splits}, or {_skip_advice(side)}"


def _skip_advice(folder: Folder) -> str:
    return f"leave it out with {_setting('skip', f'[{folder.path.name}]')}"


def _setting(key: str, value: object) -> str:
    return shell_command([f"data.{key}={value}"])


def _match_classes(test: _Classes, train: _Classes) -> _Classes:
    """Returns the test folders by the names of the training classes, whose letter case may differ."""
    by_folded_name = {name.casefold(): name for name in train}
    matched = {}
    for name, folders in test.items():
        label = name if name in train else by_folded_name.get(name.casefold())
        if label is None or label in matched:
            raise DataError(
                f"data.root: the training split has no class for {folders[0].path}: rename it, "
                f"{_skip_advice(folders[0])}, or set data.train_split and data.val_split"
            )
        matched[label] = folders
    return matched


def _describe_unread(root: Folder, classes: Sequence[Folder]) -> list[str]:
    """Returns notices about all that lies beside the way from the root to the classes."""
    class_paths = {each.path for each in classes}
    on_the_way = {parent for path in class_paths for parent in path.parents}
    unread, empty, loose = [], [], []
    folders = [root]
    for folder in folders:
        empty += [str(folder.relative_path / name) for name in folder.empty_folders]
        if folder.num_loose_images:
            loose.append(f"{folder.num_loose_images:,} in {folder.path}")
        for child in folder.children.values():
            if child.path in on_the_way:
                folders.append(child)
            elif child.path not in class_paths:
                unread.append(f"{child.relative_path}/")

    findings = {
        f"the folders in {root.path} that are in neither split (data.train_split, data.val_split)": unread,
        f"the folders without images in {root.path}": empty,
        "the images that have no class": loose,
    }
    return [f"skipping {what}: {list_some(items)}" for what, items in findings.items() if items]


def _group_by_class(folders: Iterable[tuple[str, Folder]]) -> _Classes:
    classes: _Classes = {}
    for name, folder in folders:
        classes.setdefault(name, []).append(folder)
    return classes


def _all_folders(classes: _Classes) -> list[Folder]:
    return [folder for folders in classes.values() for folder in folders]
