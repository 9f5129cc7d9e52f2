"""Runs the programs in the first table of `examples/README.md`, each from a copy, with the command of that table."""

import json
import re
import shlex
import shutil
import sys
from pathlib import Path

import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from tests.job.runs import ROOT, RUN_S, finish_forked, finish_in
from tests.job.test_pages import start
from tests.job.waiting import wait_for

pytestmark = pytest.mark.slow

EXAMPLES = ROOT / "examples"


def copy_example(name, folder):
    """Returns its command."""
    shutil.copy(EXAMPLES / name, folder)
    return re.search(rf"^\| \[{name}\].* \| `(.*?)`", (EXAMPLES / "README.md").read_text(), re.MULTILINE)[1]


def run_in_shell(line, folder, **environment):
    activate = f"PATH={shlex.quote(str(Path(sys.executable).parent))}:$PATH"
    done = finish_in(folder, ["bash", "-c", f"{activate}; {line}"], environment=environment)
    assert done.returncode == 0, done
    return done.stdout


def check_both_have_one_good_model(output):
    first, second = map(float, re.findall(r"training accuracy (\d\.\d{4})", output))
    assert first == second > 0.95


def test_plain_loop(tmp_path):
    line = copy_example("plain_loop.py", tmp_path)
    with start(["bash", "-c", f"{line}; echo exit $?; sleep 600"], tmp_path, {}) as first:
        address = wait_for(lambda: re.search(r"(/ip4/\S+)\n", first.output()), within_s=RUN_S, what=first.output)
        second = run_in_shell(f"{line} {address[1]}", tmp_path)
        wait_for(lambda: "exit 0" in first.output(), within_s=RUN_S, what=first.output)
        check_both_have_one_good_model(first.output() + second)


def test_ddp_script(tmp_path):
    line = copy_example("ddp_script.py", tmp_path)
    check_both_have_one_good_model(run_in_shell(line, tmp_path, GLOO_SOCKET_IFNAME="lo", PET_LOCAL_ADDR="127.0.0.1"))


@pytest.mark.parametrize(
    ("name", "max_loss"),  # untrained, the digits have 2.3 and the text 5.5
    [("ray_train.py", 0.2), ("lightning_trainer.py", 0.5), ("hugging_face_trainer.py", 4.0)],
)
def test_example_under_a_driver(ray, tmp_path, name, max_loss):
    words = shlex.split(copy_example(name, tmp_path).removeprefix("python "))
    done = finish_forked(tmp_path, words, environment={"RAY_ADDRESS": ray})
    assert done.returncode == 0, done

    (path,) = tmp_path.glob("runs/*/summary.json")
    summary = json.loads(path.read_text())
    assert summary["final_outcome"] == ["averaged"] * 2
    assert summary["reported"]["loss"] < max_loss
    for run in ("peer-00", "peer-01", "swarm"):
        assert EventAccumulator(str(path.with_name(run))).Reload().Scalars("loss"), run


def test_tuner_with_tracker(ray, tmp_path):
    output = run_in_shell(copy_example("tuner_with_tracker.py", tmp_path), tmp_path, RAY_ADDRESS=ray)
    assert float(re.search(r"best lr 0.05, accuracy (\S+)", output)[1]) > 0.9
    assert len(list(tmp_path.glob("runs/*/*/wandb/offline-run-*/*.wandb"))) == 2


def test_notebook(ray, tmp_path):
    notebook = Path(shutil.copy(EXAMPLES / "train_and_plot.ipynb", tmp_path))
    run_in_shell(f"jupyter-execute --inplace {notebook.name}", tmp_path, RAY_ADDRESS=ray)

    training, plot = (cell["outputs"] for cell in json.loads(notebook.read_text())["cells"] if "outputs" in cell)
    (accuracy,) = (each["data"]["text/plain"] for each in training if each["output_type"] == "execute_result")
    assert float("".join(accuracy)) > 0.9
    assert any("image/png" in each.get("data", ()) for each in plot)
