"""The tables of the usual keys and of the worked round agree with the code."""

import re

import torch

from ray_gossip.config.key_reference import USUAL_KEYS
from tests.pages import ROOT
from tests.unit.swarm.codec.local_swarm import LocalSwarm


def test_page_of_keys_lists_the_usual_keys():
    rows = re.findall(r"^\| `(\w+)` \| (.*) \|", (ROOT / "docs" / "keys.md").read_text(), re.MULTILINE)
    listed = [f"{section}.{key}" for section, keys in rows for key in re.findall(r"\w+", keys)]
    assert ["seed", *listed] == [*USUAL_KEYS]


def test_readme_rows_about_slow_peers_name_their_condition():
    rows = re.findall(r"^\|.*(?:times slower|different speeds).*", (ROOT / "README.md").read_text(), re.MULTILINE)
    assert rows
    assert [row for row in rows if "equal_steps=false" not in row and "shared work" not in row] == []


def test_worked_round_of_the_protocol_page_gives_its_numbers():
    rows = re.findall(r"^\| Weight after .*", (ROOT / "docs" / "protocol.md").read_text(), re.MULTILINE)
    before, after = ([float(cell) for cell in row.split("|")[2:6]] for row in rows)
    swarm = LocalSwarm(4, torch.full((256,), 0.5), compression="4bit")
    for peer, weight in zip(swarm.peers, before, strict=True):
        peer.weights[0] = weight
        peer.weights[1] += 0.0746  # the largest difference of the block, which makes its scale 0.01
    swarm.run_round()
    # The answer has a scale of its own, which the page takes for 0.01 too. Its rounding moves all peers alike.
    errors = swarm.values[:, 0] - torch.tensor(after)
    assert errors.abs().max() < 0.002
    assert errors.max() - errors.min() < 0.0001
