"""What the names of folders and files suggest. A name alone decides nothing, because "train" may be a vehicle."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection

TRAIN_WORDS = ("train", "training", "trn", "trainval")
# The first of these that has classes is the test split.
TEST_WORDS = ("val", "valid", "validation", "test", "testing", "dev", "eval", "evaluation", "holdout", "tst")

_ENDING = re.compile("(dataset|set|data|images|imgs|dir|split)$")
_IMAGE_WORDS = {"images", "imgs"}
_PART_WORDS = {"part", "batch", "fold", "shard", "chunk", "set", "subset", "split", "folder", "archive", *_IMAGE_WORDS}
_SOURCE_WORDS = {"day", "session", "cam", "camera", "video", "patient", "subject", "site", "run"}
_CONDITION_WORDS = {
    *("indoor", "indoors", "outdoor", "outdoors", "day", "night", "summer", "winter"),
    *("front", "back", "side", "top", "bottom", "left", "right"),
    *("old", "new", "small", "large"),
}
_UNLABELLED_WORDS = {"unlabeled", "unlabelled", "unsorted", "pred", "predict", "prediction", "predictions", "inference"}
_MASK_WORDS = (
    "mask",
    "segmentation",
    "seg",
    "annotation",
    "label",
    "gt",
    "groundtruth",
    "ground_truth",
    "ground truth",
)
_MASK = "|".join(f"{word}s?" for word in _MASK_WORDS)
_MASK_FOLDER = re.compile(rf"(^|[/_ -])({_MASK})/")
_MASK_ENDING = re.compile(rf"[_ .-]({_MASK})(_\d+)?(?=\.\w+$)")
_KIND_PREFIX = re.compile(rf"^({_MASK}|image|img)[_ -]?")


def find_splits(names: Collection[str], words: tuple[str, ...]) -> list[str]:
    """Returns the names that are one of `words`, and then those that contain one, such as seg_train or TrainData."""
    stems = {name: {_ENDING.sub("", word) for word in _words(name)} for name in names}
    exact = [name for word in words for name in names if name.lower() == word]
    similar = [name for word in words for name in names if word in stems[name]]
    return list(dict.fromkeys(exact + similar))


def without_numbers(name: str) -> str:
    return re.sub(r"\d+", "", name)


def find_parts(names: Collection[str], *, of_images: bool = False) -> list[str]:
    """Returns the names that number the parts of a whole, such as fold1 and fold2, or images_1 and images_2."""
    counts = Counter(map(without_numbers, names))
    words = _IMAGE_WORDS if of_images else _PART_WORDS
    return [name for name in names if counts[without_numbers(name)] > 1 and _words(name) & words]


def is_source(name: str) -> bool:
    """Returns whether a name says where or when images were taken, such as camera2 or 2019-05."""
    is_numbered = name != without_numbers(name) and bool(_words(name) & (_PART_WORDS | _SOURCE_WORDS))
    return is_numbered or re.fullmatch(r"(19|20)\d\d[\d_-]*", name) is not None


def is_condition(name: str) -> bool:
    """Returns whether a name may say how images were taken, such as indoor or front. It may also name a class."""
    return name.lower() in _CONDITION_WORDS


def is_unlabelled(name: str) -> bool:
    return name.lower() in _IMAGE_WORDS or bool(_words(name) & _UNLABELLED_WORDS)


def is_mask_folder(name: str) -> bool:
    return _MASK_FOLDER.search(f"{name.lower()}/") is not None


def find_masks(paths: Collection[str]) -> set[str]:
    """Returns the files of a class that are the mask of another: masks/1.png or 1_mask.png, beside a 1.jpg."""

    def is_marked(text: str) -> bool:
        return bool(_MASK_ENDING.search(text) or ("/" in text and _MASK_FOLDER.search(text)))

    def subject(path: str) -> str:
        name = _MASK_ENDING.sub("", path.lower().rpartition("/")[2])
        return _KIND_PREFIX.sub("", name.rpartition(".")[0])

    # Most classes have no masks, and one search in all their names is faster than one in each.
    joined = "\n".join(paths).lower()
    if not any(word in joined for word in _MASK_WORDS):
        return set()

    marked = {path for path in paths if is_marked(path.lower())}
    subjects = {subject(path) for path in paths if path not in marked}
    return {path for path in marked if subject(path) in subjects}


def _words(name: str) -> set[str]:
    return set(re.findall("[a-z]+", re.sub("(?<=[a-z])(?=[A-Z])", " ", name).lower()))
