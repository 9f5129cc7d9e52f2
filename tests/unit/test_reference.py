"""The commands that start nothing: `ray-gossip keys` and `init`, and what `peer` refuses."""

import re
from pathlib import Path

import pytest

from ray_gossip import cli
from ray_gossip.config import dump, load, meanings
from ray_gossip.config.reference import catalogue
from ray_gossip.standalone import alone
from ray_gossip.tuning.settings import SweepConfig


def test_keys_lists_every_key_with_default_values_and_description():
    entries = catalogue(SweepConfig).split("\n\n")
    heads = [entry.partition("\n")[0] for entry in entries]
    assert [re.split(r"[= ]", head)[0] for head in heads] == [*meanings(SweepConfig)]
    assert all("\n    " in entry for entry in entries), entries
    assert not any(word in head for head in heads for word in ("typing", "Annotated", "Field", "class", "NoneType"))
    assert "gossip.compression=none    (none | fp16 | int8)" in heads

    assert "gossip.alpha=1.0    (number above 0 to 1)" in heads
    assert "seed=0    (integer from 0 to 4,294,967,295)" in heads
    assert "train.local_steps=1000    (integer from 1 to 1e9)" in heads


def test_keys_filters_by_prefix(capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    assert cli.main(["keys", "gossip.m"]) == 0
    shown = capsys.readouterr().out.splitlines()
    assert [line.partition("=")[0].split()[0] for line in shown if line[:1].strip()] == [
        "gossip.min_group_size",
        "gossip.matchmaking_s",
    ]
    assert max(map(len, shown)) <= 80
    assert cli.main(["keys", "gosip"]) == 2
    assert "did you mean gossip?" in capsys.readouterr().err


def test_the_docs_hold_the_output_of_keys(monkeypatch):
    """To update docs/keys.md, paste the output of `COLUMNS=100 ray-gossip keys` into its text block."""
    monkeypatch.setenv("COLUMNS", "100")
    text = (Path(__file__).parents[2] / "docs" / "keys.md").read_text()
    assert text.partition("```text\n")[2].partition("\n```")[0] == catalogue(SweepConfig)


def test_init_writes_a_config_and_a_loop_and_says_how_to_run_them(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert cli.main(["init"]) == 0
    assert "ray-gossip train config.yaml" in capsys.readouterr().out
    assert load(tmp_path / "config.yaml").train.loop == "train:train_loop"
    compile((tmp_path / "train.py").read_text(), "train.py", "exec")
    assert cli.main(["init", "a b/c"]) == 0
    assert "cd 'a b/c' && ray-gossip train" in capsys.readouterr().out


def test_init_overwrites_nothing_and_reports_an_unwritable_folder(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text("mine")
    for words, message in (([], "train.py already exists"), (["train.py"], "train.py"), (["x" * 300], "too long")):
        assert cli.main(["init", *words]) == 2
        assert message in capsys.readouterr().err
    assert not (tmp_path / "config.yaml").exists()


def test_peer_refuses_a_config_with_a_loop(capsys):
    assert cli.main(["peer", "train.loop=tests.job.loops:anything"]) == 2
    assert "train.loop needs a driver" in capsys.readouterr().err


@pytest.mark.parametrize(
    "words", [["gossip.robust=clip"], ["swarm.min_peers=2"], ["faults.plan=[{kind: kill, peer: 3, at_s: 5}]"]]
)
def test_the_config_of_a_standalone_peer_can_be_loaded_again(words, tmp_path):
    (tmp_path / "config.yaml").write_text(dump(alone(load(None, words))))
    assert load(tmp_path / "config.yaml", []).swarm.num_peers == 1
