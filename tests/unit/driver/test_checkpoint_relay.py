"""What a peer sends to the relay and gets from it. `tests/job/test_unshared_folder.py` runs it on Ray."""

import shutil
from pathlib import Path

import pytest
import torch

from ray_gossip.checkpoints.manifest import Manifest, ResumeSource, describe_checkpoint_damage
from ray_gossip.checkpoints.parting import list_checkpoints
from ray_gossip.checkpoints.place_access import DIRECT
from ray_gossip.checkpoints.writer import CheckpointSaver, load_peer_file
from ray_gossip.config.schema import Config
from ray_gossip.driver import checkpoint_relay
from ray_gossip.errors import SwarmError

PLACE = "/proc/drivers-folder"  # this node cannot create it
STATE = {"local_step": 7, "samples": 70, "model": {"weight": torch.arange(5000.0)}}


class OtherNode(checkpoint_relay.RelayedAccess):
    """Stands in for Ray: it runs each call twice, as after a lost answer, where `PLACE` is the folder `disk`."""

    def __init__(self, disk):
        super().__init__("run")
        self.disk, self.after_call = disk, lambda: None

    def call(self, function, *arguments):
        arguments = [
            type(each)(str(each).replace(PLACE, str(self.disk))) if isinstance(each, (str, Path)) else each
            for each in arguments
        ]
        function(*arguments)
        result = function(*arguments)
        self.after_call()
        return result


@pytest.fixture
def node(tmp_path, monkeypatch):
    monkeypatch.setattr(checkpoint_relay, "_PIECE_BYTES", 3000)
    return OtherNode(tmp_path / "driver")


def save_after_sigterm(node):
    saver = CheckpointSaver(PLACE, every_steps=None, peer_index=1, access=node)
    saver.request_parting_save(Manifest.header(Config(), run_id="run"))
    saver.save_final(STATE.copy, within_s=0.0)
    (saved,) = saver.take_records()
    return saved


def resume_source(place, name):
    return ResumeSource(place=place, checkpoint_step=8, name=name, num_bytes=0, samples=70, is_same_shard=True)


def test_saved_state_reaches_the_drivers_folder_and_returns_from_it(node, tmp_path):
    saved = save_after_sigterm(node)
    (manifest,) = list_checkpoints(str(node.disk))
    assert describe_checkpoint_damage(str(node.disk), manifest) == ""

    resumed = node.download_if_missing(resume_source(PLACE, saved.name), to=str(tmp_path / "node"))
    loaded = load_peer_file(resumed.place, resumed.checkpoint_step, resumed.name)
    assert torch.equal(loaded["model"]["weight"], STATE["model"]["weight"])


def test_file_whose_folder_is_removed_meanwhile_is_not_published(node):
    def remove_once():
        if node.disk.exists():
            shutil.rmtree(node.disk)
            node.after_call = lambda: None

    node.after_call = remove_once
    assert save_after_sigterm(node).cause == "could not be saved: No such file or directory"
    assert not node.disk.exists()


def test_missing_file_is_one_line_error(node, tmp_path):
    with pytest.raises(SwarmError, match=r"^checkpoint 8: peer-01\.pt cannot be copied from the driver to .*: No such"):
        node.download_if_missing(resume_source(PLACE, "peer-01.pt"), to=str(tmp_path))


def test_node_that_has_the_file_downloads_nothing(node):
    resumed = resume_source(str(node.disk), save_after_sigterm(node).name)
    assert node.download_if_missing(resumed, to="unused") is resumed


@pytest.mark.parametrize(("marker", "is_shared"), [("run", True), ("an earlier run", False), (None, False)])
def test_node_shares_the_folder_only_if_it_sees_the_id_of_this_run(node, tmp_path, marker, is_shared):
    if marker is not None:
        (tmp_path / ".run_id").write_text(marker)
    assert node.unless_shared(str(tmp_path)) is (DIRECT if is_shared else node)
