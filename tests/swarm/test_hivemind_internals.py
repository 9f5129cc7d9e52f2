"""The private parts of hivemind that ray_gossip relies on. If one of these tests fails, review ray_gossip/hive.

Tests of real rounds would only hang or fail obscurely. These tests name what has changed.
"""

from __future__ import annotations

import asyncio
import gc
import importlib.metadata
import inspect
from collections.abc import Callable
from multiprocessing.context import ForkProcess
from multiprocessing.process import BaseProcess
from typing import Any

import hivemind
import pytest
from hivemind.averaging import DecentralizedAverager
from hivemind.averaging.control import StepControl
from hivemind.averaging.group_info import GroupInfo
from hivemind.averaging.matchmaking import Matchmaking
from hivemind.p2p import P2P, PeerID, ServicerBase
from hivemind.p2p.p2p_daemon_bindings.utils import ControlFailure
from hivemind.proto import averaging_pb2
from hivemind.utils import MPFuture

from ray_gossip.swarm.hivemind_engine.engine import _InstrumentedAverager
from ray_gossip.swarm.network.rpc_endpoints import GossipAverager
from tests.swarm.swarms import start_daemon

RELAY = "/libp2p/circuit/relay/0.2.0/hop"


def parameters(function: Callable[..., Any]) -> list[str]:
    return list(inspect.signature(function).parameters)


def source(function: Callable[..., Any]) -> str:
    return " ".join(inspect.getsource(function).split())


def test_installed_hivemind_version_matches_reviewed_version() -> None:
    major, minor, *_ = importlib.metadata.version("hivemind").split(".")
    assert (major, minor) == ("1", "1")


@pytest.mark.parametrize(
    ("owner", "name", "expected"),
    [
        (DecentralizedAverager, "_shutdown", ["self", "timeout"]),
        (DecentralizedAverager, "rpc_aggregate_part", ["self", "stream", "context"]),
        (DecentralizedAverager, "_run_allreduce_inplace_", ["self", "tensors", "group_info", "group_id", "kwargs"]),
        (DecentralizedAverager, "_step", ["self", "step", "future_for_init"]),
        (hivemind.Optimizer, "_make_state_averager", ["self", "kwargs"]),
        (hivemind.Optimizer, "_update_global_epoch", ["self", "grad_scaler"]),
        (Matchmaking, "look_for_group", ["self", "step"]),
        (ServicerBase, "get_stub", ["p2p", "peer", "namespace"]),
        (StepControl, "attach", ["self", "trigger", "cancel"]),
        (MPFuture, "reset_backend", []),
    ],
    ids=lambda value: value if isinstance(value, str) else None,
)
def test_hivemind_method_signatures_are_unchanged(owner: type, name: str, expected: list[str]) -> None:
    assert parameters(getattr(owner, name)) == expected


def test_group_info_holds_id_peer_ids_and_gathered_data() -> None:
    info = GroupInfo(b"group", (PeerID(b"A"), PeerID(b"B")), (b"", b""))
    assert (info.group_id, info.peer_ids, info.gathered) == (b"group", (PeerID(b"A"), PeerID(b"B")), (b"", b""))


def test_protobuf_messages_have_required_fields_and_codes() -> None:
    assert {"code", "group_id", "tensor_part", "weight"} <= set(averaging_pb2.AveragingData.DESCRIPTOR.fields_by_name)
    assert {"schema_hash", "group_key", "gather"} <= set(averaging_pb2.JoinRequest.DESCRIPTOR.fields_by_name)
    assert {"code", "group_id", "gathered"} <= set(averaging_pb2.MessageFromLeader.DESCRIPTOR.fields_by_name)
    codes = averaging_pb2.MessageCode.keys()
    assert {"AVERAGED_PART", "INTERNAL_ERROR", "BEGIN_ALLREDUCE", "NO_CODE"} <= set(codes)


def test_averager_is_process_with_overridable_start_method() -> None:
    assert issubclass(DecentralizedAverager, BaseProcess)
    assert _InstrumentedAverager._Popen is ForkProcess._Popen
    assert issubclass(hivemind.DHT, BaseProcess)


def test_gossip_rpc_handlers_do_not_leak_into_hivemind_base_class() -> None:
    GossipAverager._collect_rpc_handlers()
    handlers: Any = GossipAverager._rpc_handlers
    names = {handler.method_name for handler in handlers}
    assert {"rpc_packet", "rpc_connect", "rpc_join_group"} <= names
    assert "rpc_packet" not in {handler.method_name for handler in DecentralizedAverager._rpc_handlers or []}


def test_hivemind_dht_accepts_arguments_passed_by_start_dht() -> None:
    names = parameters(hivemind.DHT.__init__)
    assert {"initial_peers", "start", "kwargs"} <= set(names)
    asked = {"host_maddrs", "startup_timeout", "use_auto_relay", "use_relay", "nat_port_map", "auto_nat"}
    assert asked <= set(parameters(P2P.create))
    assert callable(hivemind.DHT.shutdown)
    assert callable(hivemind.DHT.get_visible_maddrs)


# These warnings come from hivemind itself. Older Pythons name the socket of an unclosed stream, not its writer.
@pytest.mark.filterwarnings("ignore:path is deprecated:DeprecationWarning")
@pytest.mark.filterwarnings("ignore:unclosed:ResourceWarning")
@pytest.mark.parametrize("is_relay", [True, False])
def test_libp2p_daemon_relays_only_when_relay_is_enabled(is_relay: bool) -> None:
    async def test() -> None:
        daemons = [await start_daemon(use_relay=each) for each in (is_relay, False)]
        try:
            peer, stranger = daemons
            addresses = [address.decapsulate(f"/p2p/{peer.peer_id}") for address in await peer.get_visible_maddrs()]
            await stranger._client.connect(peer.peer_id, addresses)
            opening = stranger._client.stream_open(peer.peer_id, [RELAY])
            if is_relay:
                stream, _, writer = await opening
                assert stream.proto == RELAY
                writer.close()
            else:
                with pytest.raises(ControlFailure, match="protocols not supported"):
                    await opening
        finally:
            for daemon in daemons:
                await daemon.shutdown()

    asyncio.run(test())
    gc.collect()  # collects hivemind's open streams while the warning is ignored


@pytest.mark.filterwarnings("ignore:path is deprecated:DeprecationWarning")
@pytest.mark.filterwarnings("ignore:unclosed:ResourceWarning")
def test_libp2p_daemon_does_not_dial_from_listening_port() -> None:
    """Otherwise the handshake fails if two peers dial each other at once over a slow link."""

    async def test() -> None:
        daemons = [await start_daemon() for _ in range(2)]
        try:
            called, caller = daemons
            (address,) = await called.get_visible_maddrs()
            await caller._client.connect(called.peer_id, [address.decapsulate(f"/p2p/{called.peer_id}")])
            (seen,) = await called.list_peers()
            (listens,) = await caller.get_visible_maddrs()
            assert seen.peer_id == caller.peer_id
            assert [each["tcp"] for each in seen.addrs] != [listens["tcp"]]
        finally:
            for daemon in daemons:
                await daemon.shutdown()

    asyncio.run(test())
    gc.collect()  # collects hivemind's open streams while the warning is ignored
