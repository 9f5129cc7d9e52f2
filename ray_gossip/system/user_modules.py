"""Remembers the source of the user's modules as they are imported, so that a later peer runs the same version.

People edit their files while a run trains. A replacement would otherwise average the new loop with the old one.
"""

from __future__ import annotations

import linecache
import os
import site
import sys
import sysconfig
import zlib
from collections.abc import Mapping, Sequence
from functools import cache
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import decode_source
from pathlib import Path
from types import CodeType, ModuleType

Sources = dict[str, bytes]  # by the name of the module


def is_user_file(path: str) -> bool:
    """Returns False for the files of Python, of installed packages and of ray_gossip."""
    return not path.startswith(_library_prefixes())


@cache
def _library_prefixes() -> tuple[str, ...]:
    folders = [sysconfig.get_path("stdlib"), *site.getsitepackages(), site.getusersitepackages()]
    return ("<", *(f"{folder}{os.sep}" for folder in (*folders, Path(__file__).parents[1])))


def pin_user_modules(sources: Sources) -> None:
    """Imports these modules from the given source from now on. Adds to `sources` each other module of the user's."""
    sys.meta_path.insert(sys.meta_path.index(PathFinder), _PinningFinder(sources))


def digest_user_modules() -> list[tuple[str, str]]:
    """Returns the name and a checksum of each module that was imported since `pin_user_modules`."""
    sources = next((each.sources for each in sys.meta_path if isinstance(each, _PinningFinder)), {})
    return [(name, f"{zlib.crc32(source):08x}") for name, source in sorted(sources.items())]


def changed_modules(sources: Mapping[str, bytes]) -> list[str]:
    """Returns the modules whose files on `sys.path` have another source. Imports none of them."""
    changed = []
    for name, source in sources.items():
        stems = [Path(folder, *name.split(".")) for folder in sys.path]
        files = (file for stem in stems for file in (stem / "__init__.py", stem.with_suffix(".py")))
        file = next(filter(os.path.isfile, files), None)
        if file is not None and file.read_bytes() != source:
            changed.append(name)
    return changed


class _PinningFinder:
    """Lets the finders after it find a module. It changes only how an edited one is loaded."""

    def __init__(self, sources: Sources) -> None:
        self.sources = sources

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        later = [each for each in sys.meta_path[sys.meta_path.index(self) + 1 :] if hasattr(each, "find_spec")]
        spec = next(filter(None, (finder.find_spec(name, path, target) for finder in later)), None)
        is_reload = target is not None
        if spec is None or is_reload or type(spec.loader) is not SourceFileLoader or not is_user_file(spec.loader.path):
            return spec

        current = Path(spec.loader.path).read_bytes()
        pinned = self.sources.setdefault(name, current)
        if pinned != current:
            spec.loader = _PinnedLoader(name, spec.loader.path, pinned)
        return spec


class _PinnedLoader(SourceFileLoader):
    """Bypasses `__pycache__`, which belongs to the edited file."""

    def __init__(self, name: str, path: str, source: bytes) -> None:
        super().__init__(name, path)
        self._source = source

    def get_code(self, fullname: str) -> CodeType:
        lines = decode_source(self._source).splitlines(keepends=True)
        linecache.cache[self.path] = (len(self._source), None, lines, self.path)  # for tracebacks and TorchScript
        return self.source_to_code(self._source, self.path)
