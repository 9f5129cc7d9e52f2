"""Whatever is done to the folder of a run or a sweep, its readers agree or refuse, and no earlier result is lost."""

from __future__ import annotations

import csv
import json
import os
import random
import shutil
import signal
from collections import Counter
from pathlib import Path

import pytest
import torch
from PIL import Image

from ray_gossip import ConfigError, cli, load_model
from ray_gossip.config.loading import load
from ray_gossip.tuning.sweep import REPORT_FILES
from tests.job.processes import wait_until_gone
from tests.job.runs import RUN_S, Run
from tests.job.waiting import wait_for

pytestmark = pytest.mark.slow

BATCH = 32
GATED = "model.factory=tests.job.networks:Gated"
REFUSED = 2

LOOP = """
import ray_gossip, torch

def main(config):
    model = torch.nn.Linear(4, 1)
    peer = ray_gossip.join(model, optimizer=(optimizer := torch.optim.SGD(model.parameters(), lr=config["lr"])))
    while peer.local_step < config["steps"]:
        model(torch.ones(4)).square().sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        peer.checkpoint()
    peer.leave()
"""


def read_json(file):
    return json.loads(file.read_text()) if file.exists() else None


class Folder:
    """What the user of a folder does and sees. While the file `gate` exists, a run cannot finish."""

    def __init__(self, parent, ray, capsys, rng):
        self.path, self.copy, self.gate = parent / "folder", parent / "copy", parent / "gate"
        self.ray, self.capsys, self.rng = ray, capsys, rng
        self.image = parent / "image.png"
        Image.new("L", (8, 8), 100).save(self.image)

    def command(self, *words):
        code = cli.main([*map(str, words)])
        return code, self.capsys.readouterr().out

    def fetch(self):
        """Updates the copy, which must then have the folder's results and no others. Returns what was printed."""
        code, text = self.command("fetch", self.path.as_uri(), "--to", self.copy)
        assert code == 0
        assert results_in(self.copy) == results_in(self.path)
        return text

    def end_early(self, how):
        """Starts the command, and interrupts or kills it once a peer has come to the gate."""
        self.gate.touch()
        (reached := self.gate.with_suffix(".reached")).write_text("")
        with self.start() as run:
            pid = wait_for(lambda: reached.read_text() or not run.running, within_s=RUN_S, what="a peer at the gate")
            assert run.running, run.finish()
            run.look()
            if how == "kill":
                run.send(signal.SIGSTOP)  # so that it replaces no peer
                os.kill(int(pid), signal.SIGKILL)  # so that it writes no parting save
                run.send(signal.SIGKILL)
            else:
                run.press_ctrl_c()
            assert run.finish().code == (-signal.SIGKILL if how == "kill" else 130), run
            wait_until_gone(run.processes, within_s=RUN_S)
        self.gate.unlink()


def results_in(folder):
    patterns = ("model*", "summary*", "best*", "results.csv", "report*.json", "report-*/*", "trial-*/model.pt")
    files = (file for pattern in patterns for file in folder.glob(pattern))
    return {file.relative_to(folder): file.read_bytes() for file in files}


class RunFolder(Folder):
    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.steps, self.rate = 20, 0.05
        self.is_finished = False
        self.results = []  # the weights and the summary of each time that it has finished

    def start(self, *words):
        keys = (GATED, f"model.args.gate={self.gate}", "swarm.num_peers=1", f"data.batch_size={BATCH}")
        keys += ("checkpoint.every_steps=5", "swarm.driver_grace_s=0")
        return Run(self.path, *keys, f"train.steps={self.steps}", *words, "--resume", address=self.ray)

    def actions(self):
        return [self.finish, self.lengthen, self.shorten, self.change_key, self.interrupt, self.kill]

    def finish(self):
        with self.start() as run:
            assert run.finish().code == 0, run
        assert json.loads(run.stdout) == run.summary
        if not self.is_finished:
            self.results.append((torch.load(self.path / "model.pt", weights_only=True), run.summary))
        self.is_finished = True

    def lengthen(self):
        self.steps += self.rng.randint(1, 30)
        self.is_finished = False
        self.finish()

    def shorten(self):
        """Shortens a run to the steps that it has saved, or a finished one to fewer."""
        if self.is_finished:
            self.assert_refused(f"train.steps={self.steps - 1}")
        else:
            (saved,) = read_json(max(self.path.glob("checkpoints/*/manifest.json")))["peers"]
            self.steps = saved["local_step"]
            self.finish()

    def change_key(self):
        self.assert_refused("seed=1")
        if self.is_finished:
            self.assert_refused(self.rng.choice(["gossip.alpha=0.25", f"optimizer.lr={self.rate / 2}"]))
            return
        self.rate /= 2
        with self.start(f"optimizer.lr={self.rate}") as run:
            assert run.finish().code == 0, run
        self.finish()

    def interrupt(self):
        self.lengthen_and_end_early("interrupt")

    def kill(self):
        self.lengthen_and_end_early("kill")

    def lengthen_and_end_early(self, how):
        self.steps += 100
        self.is_finished = False
        self.end_early(how)

    def assert_refused(self, change):
        before = results_in(self.path)
        with self.start(change) as run:
            assert run.finish().code == REFUSED, run
        assert change.partition("=")[0] in run.stderr.splitlines()[-1]
        assert results_in(self.path) == before

    def check(self):
        saved = load(self.path / "config.yaml")
        assert (saved.train.steps, saved.optimizer.lr or 0.05, saved.seed) == (self.steps, self.rate, 0)
        summary = read_json(self.path / "summary.json")
        status = json.loads(self.command("status", self.path, "--json")[1])
        code, prediction = self.command("predict", self.path, self.image)
        assert ("has not finished" not in self.fetch()) == self.is_finished

        earlier = [*self.results]
        if self.is_finished:
            weights, finished = earlier.pop()
            assert summary == finished
            assert (summary["samples_asked"], summary["samples_skipped"]) == (self.steps * BATCH, 0)
            assert (status["stands"], status["merged_loss"]) == ("has ended", summary["merged_loss"])
            torch.testing.assert_close((model := load_model(self.path)).state_dict(), weights, rtol=0, atol=0)
            probability = model(model.preprocess(self.image)[None]).softmax(1).max()
            assert prediction.split()[-1] == f"{probability:.4f}"
        else:
            assert summary is None or (summary["model"], summary["merged_loss"]) == (None, None)
            assert (status["stands"] == "has ended", status["merged_loss"], code) == (False, None, REFUSED)
            with pytest.raises(ConfigError, match=r"holds no model\.pt"):
                load_model(self.path)

        kept = sorted(self.path.glob("summary-*.json"), key=lambda file: int(file.stem.partition("-")[2]))
        for found, (weights, finished) in zip(map(read_json, kept), earlier, strict=True):
            assert found == finished | {"model": found["model"]}
            torch.testing.assert_close(load_model(found["model"]).state_dict(), weights, rtol=0, atol=0)


class SweepFolder(Folder):
    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.rates = [1e-4, 1e-3]  # within this range, a higher one is better
        self.has_ended = self.has_report = False
        self.reports = []  # the files of each report that is no longer the latest

    def start(self, *words):
        keys = (
            GATED,
            f"model.args.gate={self.gate}",
            "swarm.num_peers=1",
            "train.steps=40",
            "faults.per_peer_hour=1e-9",
        )
        keys += ("tune={seeds: 1, scheduler: none, max_concurrent: 1, objectives: merged_loss}",)
        space = f"space.optimizer.lr.grid={json.dumps(self.rates)}"
        return Run(self.path, *keys, space, *words, "--resume", command="tune", address=self.ray)

    def actions(self):
        return [self.finish, self.lengthen, self.shorten, self.change_key, self.interrupt, self.kill, self.delete_trial]

    def reopen(self):
        if self.has_report:
            self.reports.append({name: (self.path / name).read_bytes() for name in self.report_files()})
        self.has_ended = self.has_report = False

    def report_files(self):
        return [name for name in REPORT_FILES if (self.path / name).exists()]

    def finish(self):
        if not self.has_ended:
            self.reopen()
        with self.start() as run:
            assert run.finish().code == 0, run
        self.has_ended = self.has_report = True

    def lengthen(self):
        self.reopen()
        self.rates.append(2 * self.rates[-1])
        self.finish()

    def shorten(self):
        self.assert_refused(f"space.optimizer.lr.grid={json.dumps(self.rates[1:])}")

    def change_key(self):
        self.assert_refused(self.rng.choice(["gossip.alpha=0.25", "seed=1", "train.steps=50"]))

    def interrupt(self):
        self.lengthen_and_end_early("interrupt")
        self.has_report = True

    def kill(self):
        self.lengthen_and_end_early("kill")

    def lengthen_and_end_early(self, how):
        self.reopen()
        self.rates.append(2 * self.rates[-1])
        self.end_early(how)

    def delete_trial(self):
        trial = self.rng.choice(sorted(self.path.glob("trial-*/model.pt"))).parent
        shutil.rmtree(trial)
        self.reopen()
        self.finish()

    def assert_refused(self, change):
        before = results_in(self.path)
        with self.start(change) as run:
            assert run.finish().code == REFUSED, run
        assert "--resume cannot" in run.stderr
        assert results_in(self.path) == before

    def check(self):
        status = json.loads(self.command("status", self.path, "--json")[1])
        finished = [each for each in status["ranking"] if each["end"] == "finished"]
        for trial in finished:
            assert (
                trial["metrics"]["merged_loss"] == read_json(self.path / trial["trial"] / "summary.json")["merged_loss"]
            )
            assert self.command("predict", self.path / trial["trial"], self.image)[0] == 0
        if self.has_ended:
            assert Counter(each["values"]["optimizer.lr"] for each in finished) == Counter(self.rates)
        assert self.command("predict", self.path, self.image)[0] == REFUSED
        self.fetch()

        winner = max(finished, key=lambda each: each["values"]["optimizer.lr"])
        assert status["best"] == winner
        compared = json.loads(self.command("status", self.path, self.copy, "--json")[1])["runs"]
        assert [Path(each["run_dir"]).name for each in compared] == [winner["trial"]] * 2
        if self.has_report:
            assert read_json(self.path / "report.json")["ranking"] == status["ranking"]
            best = load(self.path / "best.yaml")
            assert (best.optimizer.lr, best.faults.is_enabled) == (winner["values"]["optimizer.lr"], False)
            rows = csv.DictReader((self.path / "results.csv").read_text().splitlines())
            assert [row["trial"] for row in rows if row["is_best"] == "True"] == [winner["trial"]]
        else:
            assert not self.report_files()

        for number, files in enumerate(self.reports, start=1):
            assert {file.name: file.read_bytes() for file in (self.path / f"report-{number}").iterdir()} == files
        assert not (self.path / f"report-{len(self.reports) + 1}").exists()


@pytest.mark.search(0)
@pytest.mark.parametrize("kind", [RunFolder, SweepFolder])
def test_readers_agree_and_keep_earlier_results_after_any_sequence(kind, seed, ray, tmp_path, capsys):
    folder = kind(tmp_path, ray, capsys, rng := random.Random(seed))
    actions = folder.actions()
    rng.shuffle(actions)
    done = []
    for action in (folder.finish, *actions, folder.finish):
        done.append(action.__name__)
        try:
            action()
            folder.check()
        except AssertionError as error:
            raise AssertionError(f"after {', '.join(done)}") from error


def test_finished_loop_takes_other_arguments_only_if_it_trains_on(ray, tmp_path):
    (tmp_path / "counted.py").write_text(LOOP)
    keys = ("swarm.num_peers=2", "train.loop=counted:main", f"module_path={tmp_path}", "--resume")

    def resume(arguments):
        with Run(tmp_path / "run", *keys, f"train.loop_args={json.dumps(arguments)}", address=ray) as run:
            return run.finish()

    first = resume({"steps": 5, "lr": 0.01})
    assert first.code == 0, first
    summary, model = first.summary, (first.run_dir / "model.pt").read_bytes()

    refused = resume({"steps": 5, "lr": 0.02})
    assert refused.code == REFUSED, refused
    assert "no work left, so changing train.loop_args.lr from 0.01 to 0.02 would have no effect" in refused.stderr
    assert (refused.summary, (first.run_dir / "model.pt").read_bytes()) == (summary, model)
    assert load(first.run_dir / "config.yaml").train.loop_args["lr"] == 0.01

    longer = resume({"steps": 6, "lr": 0.02})
    assert longer.code == 0, longer
    assert (first.run_dir / "model-1.pt").read_bytes() == model != (first.run_dir / "model.pt").read_bytes()


def test_interrupt_after_the_last_step_loses_nothing(ray, tmp_path):
    keys = ("model.factory=tests.job.networks:SlowLastEvaluation", f"model.args.run_dir={tmp_path / 'run'}")
    with Run(tmp_path / "run", *keys, "swarm.num_peers=2", "train.steps=10", address=ray) as run:
        wait_for(lambda: [*run.run_dir.glob("checkpoints/*/manifest.json")], within_s=RUN_S, what="the checkpoint")
        run.press_ctrl_c()
        assert run.finish().code == 130, run
    (notice,) = (each["text"] for each in run.events("Notice") if each["code"] == "last_checkpoint")
    assert " is saved; to go on" in notice
