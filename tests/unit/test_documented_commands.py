"""Every command that README and docs show is one that can be given: its options, its files and its keys are there.

What they do is tested elsewhere; here nothing is started. Those for which this machine is enough are run in
`tests/job/test_pages.py`.
"""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest

from ray_gossip import config
from ray_gossip.cli import parse
from ray_gossip.commands import split_config_arguments
from ray_gossip.tuning import sweep
from tests.pages import PAGES, ROOT, shown

YOURS = {  # files that are there once one has followed the page, and what is in them
    "my.yaml": "configs/quickstart.yaml",
    "config.yaml": "ray_gossip/templates/config.yaml",
    "runs/sweep/best.yaml": "configs/quickstart.yaml",
}
OF_CONFIG = ("train", "chaos", "peer", "doctor", "plan", "submit", "data")


@pytest.mark.parametrize("line", [each.line for each in shown()], ids=lambda line: line.split("  ")[0])
def test_it_can_be_given(line: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(ROOT)
    words = shlex.split(line.partition(" | ")[0], comments=True)
    while re.match(r"[A-Z_]+=", words[0]):
        del words[0]
    match words:
        case ["make", target]:
            assert re.search(f"^{target}: ", (ROOT / "Makefile").read_text(), re.MULTILINE)
        case ["ray-gossip", *typed]:
            check(typed)
        case ["ray", "job", "submit", *options]:
            there = options[options.index("--") + 1 :]
            assert there[:2] == ["python", "jobs/train.py"]
            check(["train", *there[2:]])
        case _:
            assert words[0] == "tensorboard"


def check(typed: list[str]) -> None:
    options = parse(typed)
    file, overrides = split_config_arguments(options.config)
    file = Path(YOURS.get(str(file), file)) if file is not None else None
    if options.command in OF_CONFIG:
        config.load(file, overrides)
    elif options.command == "tune" and not options.resume:
        sweep.load(file, overrides)


def test_every_program_that_a_page_names_is_there() -> None:
    named = {
        name
        for page in PAGES
        for name in re.findall(r"\b(?:benchmarks|jobs|tests|configs)/[\w/]+\.(?:py|yaml)\b", page.read_text())
    }
    assert len(named) > 20
    assert {name for name in named if not (ROOT / name).exists()} == set()
