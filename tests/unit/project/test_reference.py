"""The generated reference is complete and up to date."""

import ray_gossip
from docs import make_reference
from tests.swarm.test_peer_members import FOR_USERS


def test_reference_is_up_to_date():
    for path, page in make_reference.pages().items():
        assert path.read_text() == page, "out of date: run make reference"


def test_reference_has_every_public_name_and_every_member_of_a_peer():
    page = (make_reference.FOLDER / "api.md").read_text()
    assert [name for name in ray_gossip.__all__ if f"### {name}\n" not in page] == []
    assert [name for name in FOR_USERS if f"LoopPeer.{name}\n" not in page and f"- `{name}`: " not in page] == []
