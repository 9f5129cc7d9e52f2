"""What `join_torchrun` refuses, and what its peers pass through the store."""

from __future__ import annotations

import datetime
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from torch import distributed, nn
from torch.nn.parallel import DistributedDataParallel

import ray_gossip
from ray_gossip.config.schema import Config
from ray_gossip.errors import SwarmError, UserError
from ray_gossip.loop.invitations import Invitations
from ray_gossip.swarm.access.auth_tokens import Secret
from ray_gossip.swarm.access.identity import PeerIdentity, PeerSlot, SwarmSettings

SETTINGS = SwarmSettings.from_config(Config(), run_id="run", has_driver=False)
FIRST = PeerIdentity(
    peer_id="Qm", slot=PeerSlot(SETTINGS, 0), secret=Secret.generate(), multiaddrs=("/ip4/127.0.0.1/tcp/1",)
)


def make_invitations(store: distributed.Store) -> list[Invitations]:
    peers = [Invitations(store, peer_index=index, num_peers=3) for index in range(3)]
    for peer in peers:
        peer.request()
    return peers


def test_peers_receive_join_details_and_leave_store_empty() -> None:
    first, *others = make_invitations(store := distributed.HashStore())
    first.send(FIRST)
    first.cancel("a later error")
    for index, other in enumerate(others, 1):
        assert other.receive() == (PeerSlot(SETTINGS, index), FIRST.multiaddrs, FIRST.secret)
    assert store.num_keys() == 0


def test_store_never_holds_readable_secret(tmp_path: Path) -> None:
    """The file of a store keeps every value that was ever set."""
    first, second, _ = make_invitations(distributed.FileStore(str(tmp_path / "store")))
    first.send(FIRST)
    assert second.receive().secret == FIRST.secret

    written = (tmp_path / "store").read_bytes()
    assert b"invitation/1" in written
    text = FIRST.secret.to_hex().encode()
    assert not any(form in written for form in (FIRST.secret.value, text, text.hex().encode()))


def test_invitation_opens_only_with_key_of_its_peer() -> None:
    first, second, _ = make_invitations(store := distributed.HashStore())
    first.send(FIRST)
    store.set("invitation/1", store.get("invitation/2"))
    with pytest.raises(SwarmError, match="has encrypted its address for another process: give each job a store"):
        second.receive()


def test_user_provided_secret_is_not_written_to_store() -> None:
    first, second, _ = make_invitations(distributed.HashStore())
    first.sends_secret = False
    first.send(FIRST)
    assert second.receive().secret is None


def test_unresponsive_first_peer_raises_one_line_error() -> None:
    store = distributed.HashStore()
    store.set_timeout(datetime.timedelta(milliseconds=10))
    with pytest.raises(SwarmError, match=r"^peer 0 has sent no address: see the output of the machine with rank 0$"):
        make_invitations(store)[1].receive()


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({}, "not started by torchrun .*: start the script with torchrun, or call ray_gossip.join"),
        ({"peer_per": "gpu"}, 'give "machine" or "process"'),
        ({"peer_per": "process", "ddp_kwargs": {"static_graph": True}}, "leave out ddp_kwargs"),
        ({"process_group": None}, "leave out process_group"),
    ],
)
def test_invalid_options_are_rejected_before_process_group_starts(options: dict[str, Any], named: str) -> None:
    with pytest.raises(UserError, match=named):
        ray_gossip.join_torchrun(nn.Linear(2, 2), **options)
    assert not distributed.is_initialized()


@pytest.fixture
def default_group(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    distributed.init_process_group("gloo", store=distributed.HashStore(), rank=0, world_size=1)
    yield
    distributed.destroy_process_group()


def test_ddp_wrapped_model_is_rejected_with_suggested_fix(default_group: None) -> None:
    with pytest.raises(UserError, match="pass the plain model, and the wrapper's arguments as ddp_kwargs"):
        ray_gossip.join_torchrun(DistributedDataParallel(nn.Linear(2, 2)))
