"""The commands on a simulated macOS and Windows, and with only the client's packages.

Only this package sees another system; its libraries see Linux. `tests/job/test_proxy.py` installs the client for real.
"""

import json
import re
import shlex
import subprocess
import sys

import pytest

from tests.pages import ROOT, client_install_command
from tests.stored import ARCHIVES, unpack
from tests.unit.cli.test_silent_dashboard import dashboard  # noqa: F401

LAPTOP = """
import builtins, contextlib, ctypes, io, json, os, sys, types
platform, missing_packages, commands = json.loads(sys.argv[1])
LINUX_ONLY = ("sched_", "memfd_", "pidfd_", "pipe2", "sigtimedwait", "SIGRT")
real_import = builtins.__import__

def simulate_import(name, globals=None, locals=None, fromlist=(), level=0):
    is_own = (globals or {}).get("__name__", "").startswith("ray_gossip")
    if is_own and platform == "win32" and name in ("fcntl", "resource"):
        raise ModuleNotFoundError(name)
    module = real_import(name, globals, locals, fromlist, level)
    if is_own and name in ("os", "signal"):
        return types.SimpleNamespace(**{k: v for k, v in vars(module).items() if not k.startswith(LINUX_ONLY)})
    if is_own and name == "ctypes":
        return types.SimpleNamespace(**vars(module) | {"CDLL": lambda *_, **__: None})
    if is_own and globals["__name__"].endswith(".installation") and name == "sys":
        return types.SimpleNamespace(platform=platform)
    return module

def hide_proc(event, arguments):
    if event == "open" and str(arguments[0]).startswith(("/proc/", "/sys/")):
        callers = [sys._getframe(depth).f_globals["__name__"] for depth in (1, 2, 3)]
        if any(name.startswith("ray_gossip") for name in callers):
            raise FileNotFoundError(2, "No such file or directory", str(arguments[0]))

builtins.__import__ = simulate_import
sys.addaudithook(hide_proc)
sys.modules.update(dict.fromkeys(missing_packages))
from ray_gossip.cli import main

results = []
for command in commands:
    with contextlib.redirect_stdout(output := io.StringIO()), contextlib.redirect_stderr(output):
        results.append([main(command), output.getvalue()])
print(json.dumps(results))
"""
NOT_IN_CLIENT = ["torch", "torchvision", "hivemind", "sklearn", "matplotlib", "tensorboard", "PIL", "llvmlite"]
NOT_IN_CLIENT += ["cryptography", "pandas", "tensorboardX", "fsspec", "optuna"]


def run_on(platform, *commands, missing=()):
    """Returns the exit code and the output of each command."""
    arguments = json.dumps([platform, missing, [*map(shlex.split, commands)]])
    done = subprocess.run([sys.executable, "-c", LAPTOP, arguments], capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def test_every_command_on_windows_names_wsl():
    for code, output in run_on("win32", "--help", "submit --run-dir /a"):
        assert code == 2
        assert re.fullmatch(r"ray-gossip: .* WSL\n", output)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("platform", "commands", "fix"),
    [
        ("darwin", ["train", "chaos", "tune", "doctor", "peer", "data prepare"], "needs Linux: "),
        ("linux", ["train", "plan", "sample a", "predict a b"], "pip install ."),
    ],
)
def test_command_that_cannot_work_on_a_laptop_is_one_line(platform, commands, fix):
    for code, output in run_on(platform, *commands, missing=NOT_IN_CLIENT):
        (line,) = output.splitlines()
        assert (code, fix in line) == (2, True), line


@pytest.mark.thorough
def test_client_on_macos_submits_and_reads_runs_and_sweeps(dashboard, tmp_path_factory):  # noqa: F811
    sweep = unpack(ARCHIVES[-1], tmp_path_factory.mktemp("stored")) / "sweep"
    run = next(sweep.rglob("events.jsonl")).parent
    (run / "logs").mkdir()
    (run / "logs" / "driver.log").write_text("2026-01-01T00:00:00.000Z a line\n")
    commands = [
        "submit optimizer.factory=torch.optim:AdamW --run-dir /a --no-wait",
        f"submit {ROOT}/configs/tune_methods.yaml --run-dir s3://bucket/a --no-wait",
        *(f"{name} file://{place}" for name in ("status", "fetch") for place in (run, sweep)),
        *(f"{name} {run}" for name in ("why", "checkpoints", "stop")),
        "keys",
        f"logs {run}",
    ]
    for command, (code, output) in zip(commands, run_on("darwin", *commands, missing=NOT_IN_CLIENT), strict=True):
        assert code in (0, 3), (command, output)  # 3: the run was interrupted


@pytest.mark.slow
def test_plan_works_on_macos():
    ((code, output),) = run_on("darwin", "plan model.name=mlp --peers 2")
    assert code == 0, output
    assert "DDP" in output


def test_client_has_the_lower_bounds_of_the_package():
    project = (ROOT / "pyproject.toml").read_text().replace("default,tune", "default")
    requirements = shlex.split(client_install_command().partition("&&")[0])[2:]
    assert [each for each in requirements if f'"{each}' not in project] == []
