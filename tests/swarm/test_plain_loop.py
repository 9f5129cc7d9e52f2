"""A plain training script with the README's lines added, as two processes."""

from __future__ import annotations

import difflib
import os
import re
import shlex
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
import torch

from tests.pages import commands

PLAIN = Path(__file__).parents[2] / "examples" / "single_process.py"
README = Path(__file__).parents[2] / "README.md"
DEADLINE_S = 400.0


def apply(diff: str, text: str) -> str:
    """Returns `text` with a unified diff applied. Each hunk must fit in exactly one place."""
    for hunk in re.split(r"^@@.*\n", diff, flags=re.MULTILINE)[1:]:
        lines = hunk.splitlines(keepends=True)
        before = "".join(line[1:] for line in lines if not line.startswith("+"))
        after = "".join(line[1:] for line in lines if not line.startswith("-"))
        assert text.count(before) == 1, f"the hunk does not fit: {before!r}"
        text = text.replace(before, after)
    return text


@pytest.fixture
def script(tmp_path: Path) -> Path:
    """The plain script with the README's lines."""
    (diff,) = re.findall(r"^```diff\n(.*?)^```", README.read_text(), re.M | re.S)
    plain = PLAIN.read_text()
    changed = apply(diff, plain)
    files = (plain.splitlines(keepends=True), changed.splitlines(keepends=True))
    assert diff == "".join(difflib.unified_diff(*files, "examples/single_process.py", "train.py", n=2))
    assert sorted(line[0] for line in difflib.ndiff(*files) if line[0] != " ") == ["+"] * 4  # an import, three lines
    (tmp_path / "train.py").write_text(changed)
    return tmp_path / "train.py"


class Script:
    """A process that runs a command of the README, and writes its model into its own folder."""

    def __init__(self, script: Path, folder: Path, line: str) -> None:
        variable, python, name, *arguments = shlex.split(line)
        assert (python, name) == ("python", script.name)
        key, _, value = variable.partition("=")
        folder.mkdir()
        self.folder = folder
        with (folder / "stdout").open("w") as stdout, (folder / "stderr").open("w") as stderr:
            self._process = subprocess.Popen(
                [sys.executable, str(script), *arguments],
                cwd=folder,
                env={**os.environ, key: value},
                stdout=stdout,
                stderr=stderr,
            )

    def address(self) -> str:
        """Waits for the address that the script prints."""
        deadline = time.monotonic() + DEADLINE_S
        while not (found := re.search(r"as initial_peers: (/\S+)\n", self.stderr)):
            assert self._process.poll() is None, self.stderr
            assert time.monotonic() < deadline
            time.sleep(0.05)
        return found[1]

    @property
    def stderr(self) -> str:
        return (self.folder / "stderr").read_text()

    def accuracy(self) -> float:
        """Waits for the script to end, and returns the accuracy that it prints."""
        assert self._process.wait(timeout=DEADLINE_S) == 0, self.stderr
        return float((self.folder / "stdout").read_text().rpartition(" ")[2])

    def model(self) -> dict[str, torch.Tensor]:
        state: dict[str, torch.Tensor] = torch.load(self.folder / "model.pt", weights_only=True)
        return state

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()


@pytest.fixture
def started() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def test_two_copies_of_readme_script_finish_with_same_model(script: Path, tmp_path: Path, started: ExitStack) -> None:
    def start(name: str, line: str) -> Script:
        process = Script(script, tmp_path / name, line)
        started.callback(process.kill)
        return process

    starts, joins = (each.line for each in commands() if each.page == "README.md" and " train.py" in each.line)
    first = start("first", starts)
    second = start("second", joins.replace("ADDRESS", first.address()))
    assert min(first.accuracy(), second.accuracy()) > 0.95
    other = second.model()
    for name, tensor in first.model().items():
        if tensor.is_floating_point():
            torch.testing.assert_close(other[name], tensor, atol=1e-5, rtol=0.0)
