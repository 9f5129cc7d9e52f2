"""Validation of addresses, identity files and folders, and the choice of ports."""

import contextlib
import os
import socket
from pathlib import Path

import pytest
from hivemind.p2p import PeerID
from hivemind.p2p.p2p_daemon import P2P
from hivemind.utils.multiaddr import Multiaddr
from hypothesis import given, settings
from hypothesis import strategies as st

from ray_gossip.config.schema import parse
from ray_gossip.errors import ConfigError, SwarmError
from ray_gossip.swarm.access.identity import ListenOptions
from ray_gossip.system.addresses import PortReserver, check_address_free, check_identity_file, check_multiaddr
from ray_gossip.system.folders import check_writable

RSA_ID = "QmYyQSo1c1Ym7orWxLYvCrM2EmxFTANf8wXmmE7DWjhx5N"
ED25519_ID = "12D3KooWD3eckifWpRn9wQpMG9R9hX3sD158z7EqHWmweQAJU5SA"


@pytest.mark.parametrize(
    "address",
    [
        f"/ip4/192.0.2.1/tcp/4011/p2p/{RSA_ID}",
        f"/ip6/fd00::2/tcp/1/p2p/{ED25519_ID}",
        f"/dns4/swarm.example.org/udp/65535/quic/p2p/{RSA_ID}",
        f"/dns/localhost/tcp/80/ws/p2p/{RSA_ID}",
    ],
)
def test_valid_multiaddr_is_accepted(address):
    check_multiaddr("--initial_peer", address, names_peer=True)
    assert str(Multiaddr(address)) == address


@pytest.mark.parametrize(
    ("address", "wrong"),
    [
        (f"/ip4/192.0.2.1/tcp/65536/p2p/{RSA_ID}", "65536 is not a port"),
        (f"/ip4/192.0.2.1/tcp/0/p2p/{RSA_ID}", "0 is not a port"),
        (f"/ip4/999.1.1.1/tcp/1/p2p/{RSA_ID}", "999.1.1.1"),
        (f"/ip6/192.0.2.1/tcp/1/p2p/{RSA_ID}", "192.0.2.1"),
        (f"/dns/-a-/tcp/1/p2p/{RSA_ID}", "-a-"),
        (f"/ip4/192.0.2.1/udp/1/p2p/{RSA_ID}", "/quic"),
        (f"/ip4/192.0.2.1/tcp/1/p2p/{RSA_ID[:-1]}", f"{RSA_ID[:-1]} is not a peer id"),
        ("/ip4/192.0.2.1/tcp/1", "peer id"),
        ("", "not a multiaddr"),
        ("/ip4/192.0.2.1/tcp/1\n", "not a multiaddr"),
    ],
)
def test_invalid_multiaddr_is_rejected_with_reason(address, wrong):
    with pytest.raises(ConfigError, match=r"^--initial_peer ") as error:
        check_multiaddr("--initial_peer", address, names_peer=True)
    assert wrong in str(error.value)


hosts = st.sampled_from(["192.0.2.1", "1.2.3", "01.2.3.4", "999.1.1.1", "::1", "::%lo", "a.b", "a..b", "x_y"])
hosts |= st.ip_addresses().map(str) | st.text(max_size=5)
peer_ids = st.sampled_from([RSA_ID, ED25519_ID, RSA_ID[:-1], ED25519_ID + "1", "", "Q" * 46]) | st.text(max_size=5)
addresses = st.tuples(
    st.sampled_from(["ip4", "ip6", "dns", "dns4", "onion"]),
    hosts,
    st.sampled_from(["tcp", "udp", "sctp"]),
    st.sampled_from(["0", "1", "65535", "65536", "ssh", "-1", "1.5"]),
    st.sampled_from(["", "quic", "ws", "quic/ws"]),
    st.just("p2p"),
    peer_ids,
).map(lambda parts: "/" + "/".join(part for part in parts if part))


@settings(max_examples=300)
@given(addresses)
@pytest.mark.slow
def test_hivemind_parses_every_accepted_multiaddr(address):
    with contextlib.suppress(ConfigError):
        check_multiaddr("--initial_peer", address, names_peer=True)
        assert PeerID.from_base58(Multiaddr(address)["p2p"]).to_base58() in address


def test_busy_port_or_non_local_listen_address_is_rejected():
    with socket.create_server(("127.0.0.1", 0)) as server:
        taken = f"/ip4/127.0.0.1/tcp/{server.getsockname()[1]}"
        with pytest.raises(ConfigError, match=taken):
            check_address_free("--host_maddr", taken)
    check_address_free("--host_maddr", taken)
    for elsewhere in ("/ip4/192.0.2.1/tcp/0", "/dns4/localhost/tcp/0"):
        with pytest.raises(ConfigError, match=elsewhere):
            check_address_free("--host_maddr", elsewhere)


def test_corrupt_identity_file_is_rejected(tmp_path):
    key = tmp_path / "key"
    check_identity_file("--identity_path", key)  # a missing file is fine
    P2P.generate_identity(str(key))
    check_identity_file("--identity_path", key)
    content = key.read_bytes()
    for broken in (b"", content[:-1], content + b"\0", content[1:], b"-----BEGIN PRIVATE KEY-----\n"):
        key.chmod(0o600)
        key.write_bytes(broken)
        with pytest.raises(ConfigError, match=str(key)):
            check_identity_file("--identity_path", key)


def test_unusable_identity_path_is_rejected(tmp_path):
    (tmp_path / "loop").symlink_to("loop")
    for path in (tmp_path, tmp_path / "no" / "key", tmp_path / "loop", Path("/proc/key"), tmp_path / ("a" * 300)):
        with pytest.raises(ConfigError, match="--identity_path"):
            check_identity_file("--identity_path", path)


@pytest.mark.parametrize("name", ["loop/run", "file/run", "a" * 256, "a/" * 1500, "a\nb", "/proc/run", "/sys/run"])
def test_unwritable_run_dir_is_rejected_without_leaving_files(name, tmp_path):
    (tmp_path / "loop").symlink_to("loop")
    (tmp_path / "file").touch()
    with pytest.raises(ConfigError, match="--run-dir"):
        check_writable(tmp_path / name)
    assert {path.name for path in tmp_path.iterdir()} == {"file", "loop"}


def test_writability_check_leaves_no_files(tmp_path):
    check_writable(tmp_path)
    check_writable(tmp_path / "new" / "er")
    assert list(tmp_path.iterdir()) == []


def test_peers_reserve_distinct_free_ports_in_port_range():
    first = 20_000 + os.getpid() % 10_000  # below the ephemeral ports
    with socket.create_server(("127.0.0.1", first)):
        listen = ListenOptions(("/ip4/127.0.0.1/tcp/0", "/ip4/127.0.0.1/tcp/4011"))
        one, other = PortReserver((first, first + 2)), PortReserver((first, first + 2))
        found = [listen.with_port_in_range(ports).host_maddrs for ports in (one, other)]
        assert found == [(f"/ip4/127.0.0.1/tcp/{first + each}", "/ip4/127.0.0.1/tcp/4011") for each in (1, 2)]
        with pytest.raises(SwarmError, match="port_range"):
            listen.with_port_in_range(one)
    assert listen.with_port_in_range(PortReserver(None)) == listen
    one.release()
    assert other.reserve_port("/ip4/127.0.0.1/udp/0/quic") == f"/ip4/127.0.0.1/udp/{first}/quic"
    other.release()


@pytest.mark.parametrize("ports", [[20099, 20000], [20000], [0, 10], [70000, 70001], "20000-20099"])
def test_invalid_port_range_is_rejected(ports):
    with pytest.raises(ConfigError, match="port_range"):
        parse({"swarm": {"port_range": ports}})


def test_restarted_peer_reuses_previous_ports():
    listen = ListenOptions(("/ip4/0.0.0.0/tcp/0", "/ip6/::/tcp/0", "/ip4/127.0.0.1/tcp/4011"))
    again = listen.with_port_from_multiaddrs(("/ip4/10.0.0.1/tcp/1/p2p/x", "/ip6/fd00::1/tcp/2/p2p/x"))
    assert again.host_maddrs == ("/ip4/0.0.0.0/tcp/1", "/ip6/::/tcp/2", "/ip4/127.0.0.1/tcp/4011")
    assert listen.with_port_from_multiaddrs(("/ip4/10.0.0.1/tcp/1/p2p/x", "/ip4/10.0.0.1/tcp/3/p2p/x")) == listen


def test_joining_peer_listens_on_interface_facing_initial_peers(monkeypatch):
    local, remote = (f"/ip4/{host}/tcp/4011/p2p/{RSA_ID}" for host in ("127.0.0.1", "192.0.2.1"))
    assert (
        ListenOptions.default_host_maddrs([]) == ListenOptions.default_host_maddrs([local]) == ("/ip4/127.0.0.1/tcp/0",)
    )
    monkeypatch.setattr(
        "ray_gossip.swarm.access.identity.local_ip_for_multiaddr", {local: "127.0.0.1", remote: "192.0.2.7"}.get
    )
    assert ListenOptions.default_host_maddrs([local, remote]) == ("/ip4/192.0.2.7/tcp/0",)


def test_peer_listens_on_announced_port():
    """A router or a container forwards that port."""
    joins = [f"/ip4/127.0.0.1/tcp/4011/p2p/{RSA_ID}"]
    for initial_peers in ([], joins):
        assert ListenOptions.default_host_maddrs(initial_peers, announced=["/ip4/203.0.113.7/tcp/4012"]) == (
            "/ip4/0.0.0.0/tcp/4012",
        )
    assert ListenOptions.default_host_maddrs(joins, announced=["/dns4/mine.example/tcp/4012"]) == (
        "/ip4/0.0.0.0/tcp/4012",
    )
    assert ListenOptions.default_host_maddrs([], announced=["/ip6/2001:db8::1/tcp/4012"]) == ("/ip6/::/tcp/4012",)
