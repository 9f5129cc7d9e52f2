"""The README and the pages in docs/, with the commands and files that they show.

`test_documented_commands.py` parses every command. `tests/job/test_pages.py` also runs each one, some shortened,
except for `make`, `source`, and those with a comment that begins with "needs", on their line or at the top of their
block. Of these, it runs the examples and the commands for a cluster, with stand-ins for what they need.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[1]
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]

_HEADING_OR_BLOCK = re.compile(r"^#+ (?P<heading>[^\n]*)|^```(?P<language>\w+)\n(?P<code>.*?)^```", re.M | re.S)
_FILE_NAME = re.compile(r"# (\w+\.(?:py|yaml))\n")
_NEEDS = "# needs "


class Block(NamedTuple):
    """A code block of a page."""

    page: str  # relative to the repository
    heading: str  # the last one before the block
    language: str
    code: str


class Command(NamedTuple):
    """A line of a shell block."""

    page: str
    heading: str
    line: str  # without its comment
    is_run: bool  # by tests/job/test_pages.py


def blocks(*languages: str) -> Iterator[Block]:
    """Yields the code blocks of all pages in these languages."""
    for page in PAGES:
        heading = ""
        for found in _HEADING_OR_BLOCK.finditer(page.read_text()):
            heading = found["heading"] or heading
            if found["language"] in languages:
                yield Block(str(page.relative_to(ROOT)), heading, found["language"], found["code"])


def commands() -> Iterator[Command]:
    """Yields the commands of all pages, in their order."""
    for block in blocks("bash"):
        for line in block.code.replace("\\\n", " ").splitlines():
            if command := line.partition("#")[0].strip():
                needs_more = block.code.startswith(_NEEDS) or _NEEDS in line
                is_run = not needs_more and not command.startswith(("make ", "source "))
                yield Command(block.page, block.heading, command, is_run)


def example(page: str) -> list[str]:
    """Returns the commands below the heading "Example" of a page."""
    return [each.line for each in commands() if each.page == page and each.heading.startswith("Example")]


def client_install_command() -> str:
    (line,) = (each.line for each in commands() if each.heading == "Install only the client")
    return line


def save_files(page: str, folder: Path) -> None:
    """Writes the files that a reader of the page saves: the blocks whose first line is a comment with a file name."""
    for block in blocks("python", "yaml"):
        if block.page == page and (name := _FILE_NAME.match(block.code)):
            (folder / name[1]).write_text(block.code)
