"""Validates multiaddrs (libp2p's addresses) and identity files, and reserves ports.

hivemind's parsers accept everything that passes here, but cannot replace these checks. Its `Multiaddr` accepts
addresses that nobody can dial, such as one without a port. Importing it also loads torch and changes how that
shares tensors, which must happen neither in the driver nor in a user's training process.
"""

from __future__ import annotations

import contextlib
import ipaddress
import os
import re
import socket
from fnmatch import fnmatchcase
from pathlib import Path
from typing import NamedTuple

import base58
import psutil

from ray_gossip.errors import ConfigError, SwarmError
from ray_gossip.system.folders import check_writable, is_valid_path

_PARTS = re.compile(
    r"/(?P<kind>ip4|ip6|dns|dns4|dns6)/(?P<host>[^/]+)/(?P<transport>tcp|udp)/(?P<port>[0-9]{1,5})"
    r"(?P<over>(/(quic|quic-v1|ws|wss|tls))*)(/p2p/(?P<peer_id>[^/]+))?",
    re.ASCII,
)
_ANY_PORT = re.compile(r"(?<=/(?:tcp|udp)/)0(?=/|\Z)")
_LABEL = re.compile(r"(?!..--)[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?", re.ASCII | re.IGNORECASE)  # as IDNA, in hivemind
_MAX_NAME_LENGTH = 253
_MAX_PEER_ID_LENGTH = 64  # decoding base58 takes quadratic time
# Prefix and length of the multihashes that are peer ids: SHA-256 of a key, or a short key (Ed25519, secp256k1).
_PEER_IDS = ((b"\x12\x20", 34), (b"\x00\x24", 38), (b"\x00\x25", 39))
_RSA_KEY = b"\x08\x00\x12"  # protobuf: field 1, the type, is RSA; field 2, the key, follows


def check_multiaddr(option: str, address: str, *, names_peer: bool) -> None:
    """Raises ConfigError if `address` is not a multiaddr, or lacks the peer id that `names_peer` requires.

    Args:
        option: the name of the option, for the message.
    """
    example = "/ip4/192.0.2.1/tcp/4011" + ("/p2p/Qm..." if names_peer else "")
    parts = _PARTS.fullmatch(str(address))  # user code may pass any type
    if parts is None:
        raise ConfigError(f"{option} {address} is not a multiaddr; one looks like {example}")
    if not _is_valid_host(parts["kind"], parts["host"]):
        fix = f"one looks like {example}"
        if parts["kind"].startswith("dns") and "_" in parts["host"]:
            fix = f"hivemind accepts no _, so use its IP address: {example}"
        raise ConfigError(f"{option} {address}: {parts['host']} is not a valid {_KINDS[parts['kind']]}; {fix}")
    lowest = 1 if names_peer else 0
    if not lowest <= int(parts["port"]) <= 65535:
        raise ConfigError(f"{option} {address}: {parts['port']} is not a port; use {lowest}..65535")
    if (parts["transport"] == "udp") != ("/quic" in parts["over"]):
        raise ConfigError(f"{option} {address}: udp needs /quic, and tcp has none; one looks like {example}")
    if names_peer and parts["peer_id"] is None:
        raise ConfigError(f"{option} {address} lacks a peer id; a full address looks like {example}")
    if parts["peer_id"] is not None and not _is_peer_id(parts["peer_id"]):
        raise ConfigError(
            f"{option} {address}: {parts['peer_id']} is not a peer id; a full address looks like {example}"
        )


_KINDS = {"ip4": "IPv4 address", "ip6": "IPv6 address"} | dict.fromkeys(("dns", "dns4", "dns6"), "host name")


def _is_valid_host(kind: str, host: str) -> bool:
    if kind.startswith("dns"):
        return len(host) <= _MAX_NAME_LENGTH and all(map(_LABEL.fullmatch, host.removesuffix(".").split(".")))
    try:
        return "%" not in host and ipaddress.ip_address(host).version == int(kind[-1])
    except ValueError:
        return False


def _is_peer_id(word: str) -> bool:
    if len(word) > _MAX_PEER_ID_LENGTH:
        return False
    try:
        decoded = base58.b58decode(word)
    except ValueError:
        return False
    return any(decoded.startswith(prefix) and len(decoded) == length for prefix, length in _PEER_IDS)


def check_address_free(option: str, address: str) -> None:
    """Raises ConfigError if this multiaddr is in use or does not belong to this machine."""
    parts = _PARTS.fullmatch(address)
    if parts is None or not parts["kind"].startswith("ip"):
        raise ConfigError(
            f"{option} {address}: to listen, name an address of this machine, such as /ip4/0.0.0.0/tcp/4011"
        )
    family = socket.AF_INET if parts["kind"] == "ip4" else socket.AF_INET6
    kind = socket.SOCK_STREAM if parts["transport"] == "tcp" else socket.SOCK_DGRAM
    try:
        with socket.socket(family, kind) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # as libp2p does
            probe.bind((parts["host"], int(parts["port"])))
    except OSError as error:
        raise ConfigError(f"{option} {address}: {error.strerror}; name another address or port") from None


class PortReserver:
    """Reserves ports of a range, so that no other ray_gossip process on this machine takes them.

    Checking that a port is free is not enough, because another process may be about to listen on it.

    Args:
        ports: the first and the last port, or None for any.
    """

    def __init__(self, ports: tuple[int, int] | None) -> None:
        self._range = ports
        self._claims = list[socket.socket]()

    def reserve_port(self, address: str) -> str:
        """Returns the multiaddr with port 0 replaced by a reserved port. Raises SwarmError if none is free."""
        if self._range is None or not _ANY_PORT.search(address):
            return address
        for port in range(self._range[0], self._range[1] + 1):
            named = _ANY_PORT.sub(str(port), address)
            claim = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
            try:
                claim.bind(f"\0ray_gossip.port.{port}")  # in the same network namespace as the port itself
                check_address_free("", named)
            except (OSError, ConfigError):
                claim.close()
            else:
                self._claims.append(claim)
                return named
        raise SwarmError(f"no port of swarm.port_range={[*self._range]} is free on this machine: widen it")

    def release(self) -> None:
        while self._claims:
            self._claims.pop().close()


def check_identity_file(option: str, path: Path) -> None:
    """Raises ConfigError unless this file holds the key of a peer id, or can be created."""
    if not is_valid_path(path) or path.is_dir():
        raise ConfigError(f"{option} {path} is not a file; name one, which is created if missing")
    if not os.path.lexists(path):
        if not path.absolute().parent.is_dir():
            raise ConfigError(f"{option} {path}: there is no folder {path.parent}; make it, or name another file")
        return check_writable(path.absolute().parent, option)
    try:
        with path.open("rb") as file:
            content = file.read(10_000)
    except OSError as error:
        raise ConfigError(f"{option} {path}: {error.strerror}; name another file") from None
    if not _is_rsa_key(content):
        raise ConfigError(f"{option} {path} holds no key of a peer id; name another file, which is created if missing")
    return None


def _is_rsa_key(content: bytes) -> bool:
    """Returns whether this is an RSA key in the protobuf format that hivemind reads and writes."""
    key = content[5:]  # after a length of two bytes: keys of 1,024 to 4,096 bits
    return (
        content.startswith(_RSA_KEY)
        and len(content) > 5
        and len(key) == (content[3] & 0x7F) + (content[4] << 7)
        and key.startswith(b"\x30\x82")
        and len(key) == 4 + int.from_bytes(key[2:4], "big")
    )


def local_ip_for_multiaddr(multiaddr: str) -> str:
    """Returns the local IP address that routes to this multiaddr, or 127.0.0.1 if there is no route."""
    parts = _PARTS.fullmatch(multiaddr)
    with contextlib.suppress(OSError):  # an unknown host name is reported when it is dialed
        host, port = (parts["host"], int(parts["port"])) if parts is not None else ("", 0)
        family, kind, protocol, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, kind, protocol) as probe:
            probe.connect(address)  # sends nothing
            return str(probe.getsockname()[0])
    return "127.0.0.1"


def any_port_multiaddr(ip_address: str) -> str:
    """Returns the multiaddr for any free port of an IPv4 or IPv6 address."""
    return f"/ip{ipaddress.ip_address(ip_address).version}/{ip_address}/tcp/0"


class Interface(NamedTuple):
    """A network interface, with one of its addresses."""

    name: str
    ip_address: str
    mbit_per_s: int  # 0 if its driver does not say

    def __str__(self) -> str:
        speed = f"{self.mbit_per_s / 1000:g} Gbit/s" if self.mbit_per_s else "unknown speed"
        return f"{self.name} ({self.ip_address}, {speed})"


def list_interfaces() -> list[Interface]:
    """Returns the interfaces that are up, by name and with IPv4 first. libp2p cannot use link-local IPv6 addresses."""
    speeds = {name: stats.speed for name, stats in psutil.net_if_stats().items() if stats.isup}
    return [
        Interface(name, each.address, speeds[name])
        for name, addresses in sorted(psutil.net_if_addrs().items())
        for each in addresses
        if name in speeds and each.family in (socket.AF_INET, socket.AF_INET6) and "%" not in each.address
    ]


def interface_ip_address(pattern: str) -> str:
    """Returns the address of this machine's first interface that matches `swarm.interface`. Raises ConfigError."""
    for interface in (interfaces := list_interfaces()):
        if fnmatchcase(interface.name, pattern):
            return interface.ip_address
    names = " or ".join(dict.fromkeys(each.name for each in interfaces))
    raise ConfigError(f"swarm.interface={pattern} is not up with an IP address on {socket.gethostname()}: use {names}")
