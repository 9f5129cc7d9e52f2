"""Options such as `--gossip_alpha` stand for config keys."""

import pytest

from ray_gossip import cli
from ray_gossip.cli.arguments import parse_arguments
from ray_gossip.config.loading import load


@pytest.mark.parametrize(
    "command", ["train", "chaos", "tune", "doctor", "plan", "peer", "data prepare", "submit --run-dir /runs/a"]
)
def test_every_command_with_a_config_takes_the_options(command):
    words = "--gossip_group_size 8 gossip.alpha=0.9 --gossip-min-group-size=3 --gossip_alpha 0.5"
    gossip = load(None, parse_arguments(f"{command} {words}".split()).config).gossip
    assert (gossip.group_size, gossip.min_group_size, gossip.alpha) == (8, 3, 0.5)


@pytest.mark.parametrize(
    ("word", "key"),
    [("gossip_alpha", "gossip.alpha"), ("gossip-group-size", "gossip.group_size"), ("optimizer_lr", "optimizer.lr")],
)
def test_override_spelled_like_an_option_suggests_its_key(word, key, capsys):
    assert cli.main(["plan", f"{word}=1"]) == 2
    assert capsys.readouterr().err == f"ray-gossip: unknown key {word}; did you mean {key}?\n"
