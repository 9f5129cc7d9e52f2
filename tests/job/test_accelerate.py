"""The accelerate example of docs/integrations.md under a driver."""

import os
import textwrap
import time
from collections import Counter
from pathlib import Path

import pytest
import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from examples import accelerate_loop
from ray_gossip.loop.session import current_session
from tests.job.runs import ROOT, Run

NUM_SAMPLES = 1797
NUM_EPOCHS = 3


def recording_loop(config):
    """Runs the example, writes down each image that a step trains on, and slows each batch down."""
    peer_index = current_session().peer_index
    log = Path(config["folder"]) / f"seen-{peer_index}-{os.getpid()}.txt"

    pending = []  # at a stop, rank 1 runs on into forward passes whose step never comes

    def before_forward(module, inputs):
        if isinstance(module, torch.nn.Sequential):
            pending.extend(f"{hash(tuple(image))}\n" for image in inputs[0].tolist())
            time.sleep(config["batch_s"][peer_index])

    def before_step(*_):
        with log.open("a") as file:
            file.writelines(pending)
        pending.clear()

    torch.nn.modules.module.register_module_forward_pre_hook(before_forward)
    register_optimizer_step_pre_hook(before_step)
    accelerate_loop.main()


def loop(folder, *batch_s):
    return [
        f"train.loop={__name__}:recording_loop",
        f"train.loop_args={{folder: {folder}, batch_s: {list(batch_s)}}}",
        f"swarm.num_peers={len(batch_s)}",
        "gossip.steps=10",
    ]


def count_seen(folder, peer_index="*"):
    return Counter(line for path in folder.glob(f"seen-{peer_index}-*.txt") for line in path.read_text().split())


def test_training_loop_in_docs_matches_example_script():
    script = Path(accelerate_loop.__file__).read_text()
    lines = script[script.index("    model, optimizer = accelerator.prepare") : script.index("\n\nif __name__")]
    assert textwrap.dedent(lines) in (ROOT / "docs" / "integrations.md").read_text()


@pytest.mark.slow
def test_interrupted_example_resumes_and_sees_each_sample_once_in_each_epoch(ray, tmp_path):
    """A peer of two processes is stopped in the second epoch. A fast and a slow peer of one process go on."""
    with Run(tmp_path / "run", *loop(tmp_path, 0.05), "swarm.processes_per_peer=2", address=ray) as run:
        run.wait_for("Reported")
        run.press_ctrl_c()
        assert run.finish().code == 130, run
    before = count_seen(tmp_path, 0).total()
    assert NUM_SAMPLES < before < 2 * NUM_SAMPLES
    with Run(tmp_path / "run", *loop(tmp_path, 0.02, 0.12), "--resume", address=ray) as run:
        assert run.finish().code == 0, run
    seen = count_seen(tmp_path)
    assert len(seen) == NUM_SAMPLES
    assert min(seen.values()) == NUM_EPOCHS
    assert seen.total() == NUM_EPOCHS * 1824  # each epoch is filled up to whole steps of the first start
    assert count_seen(tmp_path, 0).total() - before > 2 * count_seen(tmp_path, 1).total() > 0
    assert run.summary["final_outcome"] == ["averaged"] * 2
