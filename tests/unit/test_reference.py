"""The commands that start nothing: `ray-gossip keys` and `init`, and what `peer` refuses."""

import re
from pathlib import Path

import pytest

from ray_gossip import cli
from ray_gossip.config import dump, load, meanings
from ray_gossip.config.reference import catalogue
from ray_gossip.standalone import alone
from ray_gossip.tuning.settings import SweepConfig


def test_keys_holds_every_key_with_its_values_default_and_text():
    entries = catalogue(SweepConfig).split("\n\n")
    heads = [entry.partition("\n")[0] for entry in entries]
    assert [re.split(r"[= ]", head)[0] for head in heads] == [*meanings(SweepConfig)]
    assert all("\n    " in entry for entry in entries), entries  # each key has its text
    assert not any(word in head for head in heads for word in ("typing", "Annotated", "Field", "class", "NoneType"))
    assert "gossip.compression=none    (none | fp16 | int8)" in heads


def test_keys_begin_with_a_prefix(capsys, monkeypatch):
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


def test_stands_in_the_docs_as_it_is(monkeypatch):
    """Written anew by: COLUMNS=100 ray-gossip keys, between the lines of the block."""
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


def test_init_overwrites_nothing_and_says_where_it_cannot_write(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text("mine")
    for words, told in (([], "train.py already exists"), (["train.py"], "train.py"), (["x" * 300], "too long")):
        assert cli.main(["init", *words]) == 2
        assert told in capsys.readouterr().err
    assert not (tmp_path / "config.yaml").exists()


def test_a_config_with_a_loop_is_refused(capsys):
    assert cli.main(["peer", "train.loop=tests.job.loops:anything"]) == 2
    assert "train.loop needs a driver" in capsys.readouterr().err


@pytest.mark.parametrize(
    "words", [["gossip.robust=clip"], ["swarm.min_peers=2"], ["faults.plan=[{kind: kill, peer: 3, at_s: 5}]"]]
)
def test_its_config_can_be_read_again(words, tmp_path):
    (tmp_path / "config.yaml").write_text(dump(alone(load(None, words))))
    assert load(tmp_path / "config.yaml", []).swarm.num_peers == 1
