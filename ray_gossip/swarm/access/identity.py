"""The identity of a peer (id, index, addresses) and the settings that all peers of its swarm share."""

from __future__ import annotations

import ipaddress
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, ClassVar, NamedTuple

from ray_gossip.config.masking import mask_secrets
from ray_gossip.config.schema import Config
from ray_gossip.config.section import flags_by_key
from ray_gossip.errors import ConfigError
from ray_gossip.swarm.access.auth_tokens import Secret
from ray_gossip.system.addresses import PortReserver, any_port_multiaddr, interface_ip_address, local_ip_for_multiaddr


@dataclass(frozen=True, kw_only=True)
class SwarmSettings:
    """The run of a swarm, and the settings that all its peers must share."""

    protocol: ClassVar = 17  # version of the messages between peers; other versions cannot read these settings
    run_id: str
    num_peers: int  # started by the driver, with indices 0..num_peers-1; 1 if each peer was started separately
    has_driver: bool  # if so, the driver's peers forward the records of external peers
    shared: Mapping[str, Any]  # dotted key -> JSON value

    @classmethod
    def from_config(cls, config: Config, *, run_id: str, has_driver: bool) -> SwarmSettings:
        """Returns the settings of a swarm that starts with this config."""
        return cls(
            run_id=run_id, num_peers=config.swarm.num_peers, has_driver=has_driver, shared=_shared_config_values(config)
        )

    def check_config_matches(self, config: Config, *, only: tuple[str, ...] = ("",)) -> None:
        """Raises a ConfigError that lists all shared keys in which `config` differs from the swarm.

        Args:
            only: the key prefixes to compare.
        """
        own = _shared_config_values(config)
        if "path" in config.data.source.args and "path" in (args := self.shared.get("data.args", {})):
            own["data.args"]["path"] = args["path"]  # like data.root, it depends on the machine and the current folder
        keys = sorted(key for key in self.shared.keys() | own.keys() if key.startswith(only))
        differing = [key for key in keys if self.shared.get(key) != own.get(key)]
        if differing:
            given = ", ".join(f"{key}={_format_config_value(own.get(key))}" for key in differing)
            wanted = " ".join(f"{key}={_format_config_value(self.shared.get(key))}" for key in differing)
            raise ConfigError(f"this peer has {given}, but the swarm that it joins has other values; give {wanted}")

    def to_wire(self) -> str:
        return json.dumps([self.run_id, self.num_peers, self.has_driver, self.shared, self.protocol])


def _shared_config_values(config: Config) -> dict[str, Any]:
    values = mask_secrets(config.model_dump(mode="json"))
    return {key: _value_at_dotted_key(values, key) for key, meaning in flags_by_key(Config).items() if meaning.shared}


def _value_at_dotted_key(values: Mapping[str, Any], key: str) -> Any:
    section, _, name = key.rpartition(".")
    return values[section][name] if section else values[name]


def _format_config_value(value: Any) -> str:
    return "null" if value is None else str(value).lower() if isinstance(value, bool) else str(value)


@dataclass(frozen=True)
class ListenOptions:
    """Where a peer listens and who may call it. Addresses look like /ip4/0.0.0.0/tcp/4011; port 0 is any free port."""

    host_maddrs: tuple[str, ...] = ("/ip4/127.0.0.1/tcp/0",)
    announce_maddrs: tuple[str, ...] = ()  # announced instead, behind a NAT or in a container
    identity_path: Path | None = None  # file with the key of a persistent peer id; created if missing
    # required from callers and proven to them; None: open to all
    secret: Secret | None = field(default=None, repr=False)

    @classmethod
    def default_host_maddrs(
        cls, initial_peers: Sequence[str], *, announced: Sequence[str] = (), interface: str | None = None
    ) -> tuple[str, ...]:
        """Returns the default `host_maddrs`.

        The peer listens on the announced port, which a router or container forwards, or else on `interface`, or else
        on the interface that leads to `initial_peers`.
        """
        for address in announced:
            _, kind, _, *rest = address.split("/")
            if rest[:1] == ["tcp"]:
                return (f"/ip6/::/tcp/{rest[1]}" if kind == "ip6" else f"/ip4/0.0.0.0/tcp/{rest[1]}",)
        if interface is not None:
            return (any_port_multiaddr(interface_ip_address(interface)),)
        if not initial_peers:
            return cls.host_maddrs
        own = map(local_ip_for_multiaddr, initial_peers)  # a peer that listens everywhere may list 127.0.0.1 first
        return (any_port_multiaddr(min(own, key=lambda address: ipaddress.ip_address(address).is_loopback)),)

    @property
    def private_address(self) -> str:
        """The IP address on which the peer listens, if it announces another one. Otherwise empty."""
        return self.host_maddrs[0].split("/")[2] if self.announce_maddrs and self.host_maddrs else ""

    def with_absolute_path(self) -> ListenOptions:
        """Returns a copy that is valid in a process with another working directory."""
        return self if self.identity_path is None else replace(self, identity_path=self.identity_path.absolute())

    def with_port_from_multiaddrs(self, multiaddrs: tuple[str, ...]) -> ListenOptions:
        """Returns a copy with port 0 replaced by the port in `multiaddrs`, which other peers may already know."""

        def replace_zero_port_with_bound_port(host: str) -> str:
            kind = host.split("/")[1]  # ip4 or ip6
            addresses = [
                each.split("/tcp/")[1] for each in multiaddrs if each.startswith(f"/{kind}/") and "/tcp/" in each
            ]
            ports = {address.split("/")[0] for address in addresses}
            return f"{host.removesuffix('0')}{ports.pop()}" if host.endswith("/tcp/0") and len(ports) == 1 else host

        return replace(self, host_maddrs=tuple(map(replace_zero_port_with_bound_port, self.host_maddrs)))

    def with_port_in_range(self, ports: PortReserver) -> ListenOptions:
        """Returns a copy with port 0 replaced by a free port of the range. Raises SwarmError if none is free."""
        return replace(self, host_maddrs=tuple(map(ports.reserve_port, self.host_maddrs)))

    @classmethod
    def from_ip_address(cls, ip_address: str, *, secret: Secret | None = None) -> ListenOptions:
        """Returns a `ListenOptions` for any free port of this IPv4 or IPv6 address."""
        return cls((any_port_multiaddr(ip_address),), secret=secret)


class PeerSlot(NamedTuple):
    """A peer's position in a swarm, assigned by a driver or chosen by the first peer."""

    swarm_settings: SwarmSettings
    peer_index: int
    incarnation: int = 0  # the number of lost processes that had this index before


@dataclass(frozen=True, kw_only=True)
class InitialPeer:
    """Describes an initial peer of a swarm, or the replacement of one."""

    run_id: str
    peer_index: int  # 0..swarm.num_peers-1
    has_driver: bool  # a driver consumes the records that the peer's `run` yields
    incarnation: int = 0  # the number of lost predecessors; above 0, the peer joins a running swarm
    samples: int = 0  # seen by these predecessors
    restarts_swarm: bool = False  # no other peer is left, so this one restarts the swarm from the model that it brings

    def to_peer_slot(self, config: Config) -> PeerSlot:
        swarm_settings = SwarmSettings.from_config(config, run_id=self.run_id, has_driver=self.has_driver)
        return PeerSlot(swarm_settings, self.peer_index, self.incarnation)


@dataclass(frozen=True, kw_only=True)
class PeerIdentity:
    """The identity of a peer that has joined the DHT."""

    peer_id: str  # libp2p, base58
    slot: PeerSlot
    multiaddrs: tuple[str, ...]
    secret: Secret | None = field(default=None, repr=False)  # of the swarm

    @property
    def swarm_settings(self) -> SwarmSettings:
        return self.slot.swarm_settings

    @property
    def peer_index(self) -> int:
        return self.slot.peer_index


def network_process_name(parent: int) -> str:
    """Returns the name that `ps` shows for the network process of `parent` and its children: at most 15 characters."""
    return f"sidecar {parent}"
