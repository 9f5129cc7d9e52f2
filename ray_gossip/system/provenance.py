"""Finds what produces a run: the versions of the libraries, and the commit of the user's code.

Of a repository, it takes only the commit's hash. The URL of a remote may hold a token.
"""

from __future__ import annotations

import contextlib
import os
import platform
import subprocess
from functools import cache
from importlib import metadata

from ray_gossip import __version__

COMMIT_VARIABLE = "RAY_GOSSIP_COMMIT"  # hands the commit to a job or a trial, whose folder has no repository
_LIBRARIES = ("torch", "torchvision", "numpy", "ray", "hivemind", "triton", "timm", "transformers", "lightning")
_UNKNOWN = "unknown"
_GIT_S = 10.0
_COMMIT_LINE = "# branch.oid "


@cache
def library_versions() -> dict[str, str]:
    """Returns the versions of Python and of the installed libraries that may change a result."""
    versions = {"ray_gossip": __version__, "python": platform.python_version()}
    for name in _LIBRARIES:
        with contextlib.suppress(metadata.PackageNotFoundError):
            versions[name] = metadata.version(name)
    return versions


def describe_commit(folder: str | None = None) -> str:
    """Returns the commit of the repository around a folder, by default the current one, or "unknown".

    As in `git describe`, it ends in `-dirty` if a tracked file has changed. A new Python file counts too, but no other
    new file, because those are usually results.
    """
    if COMMIT_VARIABLE in os.environ:
        return os.environ[COMMIT_VARIABLE]

    command = ["git", "--no-optional-locks", "status", "--porcelain=v2", "--branch", "--untracked-files=all", "-z"]
    try:
        done = subprocess.run(command, cwd=folder or None, capture_output=True, check=True, timeout=_GIT_S)
    except (OSError, subprocess.SubprocessError):  # there is no git, or no repository
        return _UNKNOWN

    entries = os.fsdecode(done.stdout).split("\0")
    commit = next((each.removeprefix(_COMMIT_LINE) for each in entries if each.startswith(_COMMIT_LINE)), "")
    if not commit.isalnum():  # "(initial)" before the first commit
        return _UNKNOWN
    has_changed_file = any(each.startswith(("1 ", "2 ", "u ")) for each in entries)
    has_new_module = any(each.startswith("? ") and each.endswith(".py") for each in entries)
    return f"{commit}-dirty" if has_changed_file or has_new_module else commit
