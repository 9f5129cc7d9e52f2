"""Lists the image files in a tree of folders, without opening them."""

from __future__ import annotations

import contextlib
import os
import unicodedata
from collections.abc import Callable, Iterator, Sequence
from fnmatch import fnmatchcase
from functools import cached_property
from itertools import islice
from pathlib import Path

from ray_gossip.errors import DataError

SUFFIXES = "jpg jpeg jpe jfif png webp avif bmp gif tif tiff ppm pgm pbm jp2"
LAYOUT = "give a folder with a subfolder of images for each class, or with such folders as train/ and val/"

_IMAGE_ENDINGS = tuple(f".{each}" for each in SUFFIXES.split())
_TABLE_ENDINGS = (".csv", ".tsv", ".json", ".jsonl", ".xlsx", ".parquet")
_SYSTEM_NAMES = {"__macosx", "__pycache__", "@eadir", "lost+found", "$recycle.bin", "thumbs.db", "desktop.ini"}
_MAX_LOOSE_IMAGES = 100


class Folder:
    """A folder in a tree of images. It is listed when that is first needed.

    Args:
        skip: patterns for the names of files and folders that are left out, at any depth.
    """

    def __init__(self, path: Path, *, skip: Sequence[str] = (), parent: Folder | None = None) -> None:
        self.path = path
        self.relative_path: Path = Path() if parent is None else parent.relative_path / path.name
        self._skip = skip
        self._ancestors: tuple[Path, ...] = () if parent is None else parent._lineage

    @cached_property
    def children(self) -> dict[str, Folder]:
        """The subfolders that hold images, sorted by name. Raises DataError."""
        children = {}
        for path in self._subfolders:
            if next(walk_images(path, skip=self._skip, parents=self._lineage), None) is None:
                continue
            name = normalize_name(path.name)
            if name in children:
                raise DataError(
                    f"data.root: {self.path} has two folders {name}, with accents in two encodings: merge them"
                )
            children[name] = Folder(path, skip=self._skip, parent=self)
        return dict(sorted(children.items()))

    @cached_property
    def inner(self) -> dict[str, Folder]:
        """Like `children`, but empty if many images lie directly here, so that a large class is not listed."""
        images = filter(_is_image, _visible_entries(self.path, self._skip))
        return self.children if next(islice(images, _MAX_LOOSE_IMAGES, None), None) is None else {}

    @cached_property
    def num_loose_images(self) -> int:
        return sum(map(_is_image, _visible_entries(self.path, self._skip)))

    @property
    def empty_folders(self) -> list[str]:
        """The names of the subfolders without images."""
        return [path.name for path in self._subfolders if normalize_name(path.name) not in self.children]

    @property
    def has_table(self) -> bool:
        """Whether a file that may hold labels lies here, or further up in the tree."""
        entries = (entry for folder in self._lineage for entry in _visible_entries(folder, self._skip))
        return any(entry.name.lower().endswith(_TABLE_ENDINGS) for entry in entries)

    def list_images(self, on_other_file: Callable[[str], None] = lambda _: None, limit: int | None = None) -> list[str]:
        """Returns the relative paths of the images here and below, in the same order on every node."""
        prefix = f"{self.path}{os.sep}"
        entries = islice(walk_images(self.path, on_other_file, skip=self._skip, parents=self._ancestors), limit)
        return sorted((each.path.removeprefix(prefix) for each in entries), key=normalize_name)

    @cached_property
    def _lineage(self) -> tuple[Path, ...]:
        return (*self._ancestors, self.path.resolve())

    @cached_property
    def _subfolders(self) -> list[Path]:
        return sorted(Path(entry) for entry in _visible_entries(self.path, self._skip) if entry.is_dir())


def walk_images(
    folder: Path,
    on_other_file: Callable[[str], None] = lambda _: None,
    *,
    skip: Sequence[str] = (),
    parents: tuple[Path, ...] = (),
) -> Iterator[os.DirEntry[str]]:
    """Yields the images in a folder and below it, in any order. It follows links, and leaves out hidden files."""
    if (resolved := folder.resolve()) in parents:  # a link leads in a circle
        return
    for entry in _visible_entries(folder, skip):
        if entry.is_dir():
            yield from walk_images(Path(entry), on_other_file, skip=skip, parents=(*parents, resolved))
        elif _is_image(entry):
            yield entry
        else:
            on_other_file(entry.path)


def normalize_name(name: str) -> str:
    """Returns the same text for a name from Linux and from macOS, which stores accents as characters of their own."""
    return unicodedata.normalize("NFC", name)


def matches_name(name: str, pattern: str) -> bool:
    """Returns whether a name matches a pattern of the shell. A name such as "data [v2]" also matches itself."""
    name, pattern = normalize_name(name), normalize_name(pattern)
    return name == pattern or fnmatchcase(name, pattern)


@contextlib.contextmanager
def report_unreadable_folder() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise DataError(f"data.root: cannot read {error.filename} ({error.strerror}); {LAYOUT}") from None


def _visible_entries(folder: Path, skip: Sequence[str]) -> Iterator[os.DirEntry[str]]:
    with os.scandir(folder) as entries:
        for entry in entries:
            is_hidden = entry.name.startswith(".") or entry.name.lower() in _SYSTEM_NAMES
            if not is_hidden and not (skip and any(matches_name(entry.name, each) for each in skip)):
                yield entry


def _is_image(entry: os.DirEntry[str]) -> bool:
    return entry.name.lower().endswith(_IMAGE_ENDINGS) and entry.is_file()
