"""The options, files and keys of every documented command exist. Nothing is started here; see `tests/pages.py`."""

from __future__ import annotations

import ast
import importlib.util
import re
import shlex
import shutil
from pathlib import Path

import pytest
from ray.scripts.scripts import get_auth_token
from ray.scripts.scripts import start as ray_start

from ray_gossip.cli.arguments import parse_arguments
from ray_gossip.cli.config_arguments import split_config_arguments
from ray_gossip.config.loading import load, load_unvalidated_tree
from ray_gossip.tuning import sweep
from tests.pages import PAGES, ROOT, Command, blocks, commands, save_files

TEMPLATES = ROOT / "ray_gossip" / "cli" / "templates"
TAKE_A_CONFIG = ("train", "chaos", "peer", "doctor", "plan", "submit", "data")


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The current folder of a reader: a clone, with the files that earlier commands have written."""
    for name in ("benchmarks", "configs", "docs", "examples", "jobs"):
        (tmp_path / name).symlink_to(ROOT / name)
    for name in ("config.yaml", "train.py"):
        shutil.copy(TEMPLATES / name, tmp_path)
    (tmp_path / "runs" / "sweep").mkdir(parents=True)
    shutil.copy(ROOT / "configs" / "quickstart.yaml", tmp_path / "runs" / "sweep" / "best.yaml")
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.mark.thorough
@pytest.mark.parametrize("command", list(commands()), ids=lambda command: command.line)
def test_documented_command_is_valid(command: Command, folder: Path) -> None:
    save_files(command.page, folder)
    words = shlex.split(command.line.partition(" | ")[0])
    while re.match(r"[A-Z_]+=", words[0]):
        del words[0]
    match words:
        case ["make", target]:
            assert re.search(f"^{target}: ", (ROOT / "Makefile").read_text(), re.MULTILINE)
        case ["source", script]:
            assert f"BIN := {Path(script).parent}\n" in (ROOT / "Makefile").read_text()
        case ["python", script, *_] | ["torchrun", *_, script]:
            assert Path(script).is_file()
        case ["ray-gossip", *arguments]:
            check(arguments)
        case ["sbatch", script, *arguments]:
            assert Path(script).is_file()
            check(arguments if arguments[0] == "tune" else ["train", *arguments])
        case ["ray", "start", *options]:
            known = {name for parameter in ray_start.params for name in parameter.opts}
            assert {option.partition("=")[0] for option in options} <= known
        case ["pip", "install", *_, last]:  # see `tests/unit/cli/test_laptops.py`
            assert last == "."
        case ["export", variable]:
            assert variable.startswith("RAY_API_SERVER_ADDRESS=") or variable == "RAY_AUTH_MODE=token"
        case ["ray", "get-auth-token", option, *_]:
            assert option in {name for parameter in get_auth_token.params for name in parameter.opts}
        case ["ray", "job", "stop", *options]:
            assert len(options) == 3
        case ["ray", "job", "submit", *_, "python", "-m", module, _]:
            assert importlib.util.find_spec(module) is not None
        case ["ray", "job", "submit", *options]:
            entrypoint = options[options.index("--") + 1 :]
            assert entrypoint[:2] in (["python", "jobs/train.py"], ["python", "jobs/tune.py"])
            check([entrypoint[1].removeprefix("jobs/").removesuffix(".py"), *entrypoint[2:]])
        case _:
            assert words[0] == "tensorboard"


def check(arguments: list[str]) -> None:
    """Parses the arguments of `ray-gossip` and loads their config. Both raise on a mistake."""
    options = parse_arguments(arguments)
    name, overrides = split_config_arguments(options.config)
    file = None if name is None else Path(name.replace("s3://BUCKET", "runs"))
    if options.command in ("tune", "submit") and "space" in load_unvalidated_tree(file, overrides):
        sweep.load(file, overrides)
    elif options.command in TAKE_A_CONFIG:
        load(file, overrides)


def test_python_blocks_have_valid_syntax() -> None:
    trees = [ast.parse(block.code, block.page) for block in blocks("python")]
    assert trees


def test_documented_training_loop_matches_init_template() -> None:
    loop = next(block for block in blocks("python") if block.page == "docs/own-loop.md")
    assert loop.code in (TEMPLATES / "train.py").read_text()


def test_every_file_mentioned_in_docs_exists() -> None:
    named = {
        name
        for page in PAGES
        for name in re.findall(r"\b(?:benchmarks|examples|jobs|tests|configs)/[\w/]+\.(?:py|yaml)\b", page.read_text())
    }
    assert "configs/cifar10.yaml" in named
    assert {name for name in named if not (ROOT / name).exists()} == set()
