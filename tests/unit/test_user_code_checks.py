"""What importing the user's modules in a subprocess finds before anything starts."""

import os
import subprocess
import sys
import time

import pytest

from ray_gossip.config import Config, load
from ray_gossip.errors import ConfigError
from ray_gossip.factory import Factories
from ray_gossip.user_code_checks import check_in_subprocess


def config_with_module(folder, code, *words):
    (folder / "mine.py").write_text(f"{code}\n")
    return load(None, ["model.factory=mine:build", *words])


@pytest.mark.parametrize(
    ("code", "told"),
    [
        ("import os\nprint('noise')\nos._exit(7)", "exit code 7"),
        ("import sys\nsys.exit()", "SystemExit"),
        ("from somewhere_else import build", "ModuleNotFoundError"),
        ("build = 3", "cannot be called"),
        ("def wrapped(f):\n    return lambda dim: f\n\n\n@wrapped\ndef build():\n    ...", "'dim'"),
    ],
)
def test_an_import_error_is_reported_without_side_effects(code, message, tmp_path, monkeypatch, capfd):
    monkeypatch.syspath_prepend(tmp_path)
    config = config_with_module(tmp_path, code)
    check_in_subprocess([config], factories=Factories(model=int), import_modules=True)
    with pytest.raises(ConfigError, match=r"^model\.factory=mine:build") as error:
        check_in_subprocess([Config(), config], import_modules=True)
    assert message in str(error.value)
    assert "mine" not in sys.modules
    assert capfd.readouterr() == ("", "")


@pytest.mark.slow
def test_a_slow_import_passes_and_its_subprocesses_are_killed(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    sleeps = f"{10_000 + os.getpid()}"  # unique, in case other tests run on this machine
    code = f"import subprocess, time\nsubprocess.Popen(['sleep', {sleeps!r}], cwd={str(tmp_path)!r})\ntime.sleep(60)"
    check_in_subprocess([config_with_module(tmp_path, code)], import_modules=True, timeout_s=8.0)
    deadline = time.monotonic() + 5.0  # a killed process lingers for a moment
    while subprocess.run(["pgrep", "-fx", f"sleep {sleeps}"], capture_output=True, text=True, check=False).stdout:
        assert time.monotonic() < deadline
        time.sleep(0.02)


def test_a_module_that_parses_arguments_sees_none(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    code = "import argparse\n\nargparse.ArgumentParser().parse_args()\n\n\ndef build(**shapes):\n    ..."
    check_in_subprocess([config_with_module(tmp_path, code)], import_modules=True)


@pytest.mark.slow
def test_several_optimizers_are_checked_in_one_subprocess():
    valid, broken = (
        load(None, ["optimizer.name=RMSprop", f"optimizer.args={{{key}: 0.9}}"]) for key in ("alpha", "alfa")
    )
    check_in_subprocess([valid, Config()], import_modules=True)
    with pytest.raises(ConfigError, match=r"^optimizer\.args\.alfa .*did you mean alpha"):
        check_in_subprocess([valid, broken], import_modules=False)
