"""The command that began a sweep also resumes it after a default has changed."""

import pytest

from ray_gossip import cli
from ray_gossip.api import launch
from ray_gossip.config.gossip import PLAIN_MEAN
from ray_gossip.tuning import sweep as sweeps
from ray_gossip.tuning.resume import load_resumed_sweep

SPACE = "space.optimizer.lr.grid=[0.1, 0.2]"


@pytest.mark.parametrize(("more", "code", "compression"), [([], 0, ["none"]), (["gossip.compression=auto"], 2, [])])
def test_sweep_that_began_without_compression_resumes_without_it(more, code, compression, tmp_path, monkeypatch):
    (tmp_path / "sweep.yaml").write_text(sweeps.load(None, [SPACE, "gossip.compression=none"]).dump())
    resumed = []

    def tune(sweep, **_):  # in place of Ray
        resumed.append(sweep.config({"optimizer.lr": 0.1}).gossip.compression)
        return {"best": {}}

    monkeypatch.setattr(launch, "tune", tune)
    assert cli.main(["tune", SPACE, *more, "--run-dir", str(tmp_path), "--resume"]) == code
    assert resumed == compression


@pytest.mark.parametrize("command", [[], [SPACE]])
@pytest.mark.parametrize("is_earlier", [True, False])
def test_sweep_that_began_with_plain_mean_resumes_with_it(command, is_earlier, tmp_path, monkeypatch):
    lines = sweeps.load(None, [SPACE]).dump().splitlines(keepends=True)
    stored = [line for line in lines if not is_earlier or line.split(":")[0].strip() not in PLAIN_MEAN]
    (tmp_path / "sweep.yaml").write_text("".join(stored))
    resumed = []
    monkeypatch.setattr(launch, "tune", lambda sweep, **_: resumed.append(sweep) or {"best": {}})
    assert cli.main(["tune", *command, "--run-dir", str(tmp_path), "--resume"]) == 0
    gossip = resumed[0].config({"optimizer.lr": 0.1}).gossip
    assert (gossip.rescale, gossip.average_second_moments) == ((False, False) if is_earlier else (True, None))


@pytest.mark.parametrize("has_file", [False, True])
def test_earlier_sweep_keeps_its_dirichlet_shards(has_file, tmp_path):
    (file := tmp_path / "mine.yaml").write_text("data: {shards: dirichlet}")
    (tmp_path / "sweep.yaml").write_text(sweeps.load(file, [SPACE]).dump().replace("  dirichlet_balance: true\n", ""))
    assert not load_resumed_sweep(str(tmp_path), file if has_file else None, [SPACE]).config({}).data.dirichlet_balance


@pytest.mark.parametrize("repeats_command", [False, True])
def test_each_trial_of_an_earlier_sweep_keeps_its_rule_of_waiting(repeats_command, tmp_path, monkeypatch):
    space = ["space.gossip.steps.grid=[auto, 20]"]
    (tmp_path / "sweep.yaml").write_text(sweeps.load(None, space).dump().replace("  delay: null\n", ""))
    resumed = []
    monkeypatch.setattr(launch, "tune", lambda sweep, **_: resumed.append(sweep) or {"best": {}})
    assert cli.main(["tune", *space * repeats_command, "--run-dir", str(tmp_path), "--resume"]) == 0
    trials = [resumed[0].config({"gossip.steps": steps}).gossip for steps in ("auto", 20)]
    assert [gossip.wants_equal_steps(has_fixed_share=True) for gossip in trials] == [True, False]
