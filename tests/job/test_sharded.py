"""Sharded peers under a driver: a killed rank, a resume with more ranks, and the language model of the docs."""

import json
import os
import shutil
import signal
import textwrap

import pytest
import torch
from safetensors.torch import load_file

from tests.job.runs import ROOT, Run, finish_forked
from tests.job.test_ranks import ranks_of
from tests.job.waiting import wait_for

pytestmark = pytest.mark.slow

EXAMPLES = ROOT / "examples"


def first_report(run, started):
    """Waits for the first metrics of a peer's incarnation."""

    def reports():
        own = [each for each in run.events("Reported") if each["peer_index"] == started["peer_index"]]
        return [each for each in own if each["wall_time"] > started["wall_time"]]

    return wait_for(reports, within_s=120.0, what="a step of the peer")[0]


def test_peer_trains_on_after_rank_is_killed_and_its_checkpoint_resumes_on_three_ranks(ray, tmp_path):
    from examples.fsdp_peer import build_model

    def words(*, epochs, step_s):
        arguments = json.dumps({"epochs": epochs, "step_s": step_s})
        return "train.loop=tests.yours.loops.watched_fsdp:main", f"train.loop_args={arguments}", "gossip.steps=10"

    def joined(run):
        return [each for each in run.events("PeerStarted") if each["num_parameters"]]

    two_by_two = ("swarm.num_peers=2", "swarm.processes_per_peer=2", "swarm.max_replacements=1")
    with Run(tmp_path / "run", *words(epochs=10_000, step_s=0.2), *two_by_two, address=ray) as run:
        run.wait_for("RoundReport", count=2, within_s=300.0)
        os.kill(ranks_of(run, 1)[1], signal.SIGKILL)
        (replacement,) = wait_for(lambda: joined(run)[2:], within_s=120.0, what="the replacement")
        report = first_report(run, replacement)
        assert report["metrics"]["adam_steps"] == report["local_step"] > 10
        run.press_ctrl_c()
        assert run.finish().code == 130, run
    (lost,) = run.events("PeerLost")
    assert "the process of rank 1 of this peer was killed by signal 9" in lost["cause"]
    saved_steps = {each["local_step"] for each in run.events("Saved")}
    epochs = sum(each["samples"] for each in run.events("Saved")[-2:]) // 1797 + 3

    one_by_three = ("swarm.num_peers=1", "swarm.processes_per_peer=3")
    with Run(tmp_path / "run", *words(epochs=epochs, step_s=0.0), *one_by_three, "--resume", address=ray) as run:
        assert run.finish(300.0).code == 0, run
    resumed = joined(run)[-1]
    assert resumed["local_step"] in saved_steps
    assert "with 3 processes" in resumed["device"]
    report = first_report(run, resumed)
    assert report["metrics"]["adam_steps"] == resumed["local_step"] + 1
    assert report["metrics"]["loss"] < 1.5  # an untrained model has 2.3
    build_model().load_state_dict(torch.load(tmp_path / "run" / "model.pt", weights_only=True))


def test_hugging_face_language_model_trains_on_two_sharded_peers(ray, tmp_path):
    shutil.copy(EXAMPLES / "hugging_face_fsdp.py", tmp_path / "script.py")
    words = ["train.loop=script:main", "swarm.num_peers=2", "swarm.processes_per_peer=2", "--run-dir", "run"]
    done = finish_forked(tmp_path, ["ray-gossip", "train", *words], within_s=400.0, environment={"RAY_ADDRESS": ray})
    assert done.returncode == 0, done
    summary = json.loads((tmp_path / "run" / "summary.json").read_text())
    assert summary["final_outcome"] == ["averaged"] * 2
    assert summary["rounds"]["averaged"] > 0
    assert summary["reported"]["loss"] < 4.0  # an untrained model has 5.5
    model = torch.load(tmp_path / "run" / "model.pt", weights_only=True)
    first, second = map(load_file, tmp_path.glob("llama/*-peer-*/model.safetensors"))
    for saved_by_trainer in (first, second):
        torch.testing.assert_close(saved_by_trainer, model, rtol=0, atol=0)


def test_page_shows_lines_of_language_model_script():
    script = (EXAMPLES / "hugging_face_fsdp.py").read_text()
    lines = script[script.index("    sharding =") : script.index("\n\ndef main")]
    assert textwrap.dedent(lines) in (ROOT / "docs" / "integrations.md").read_text()
