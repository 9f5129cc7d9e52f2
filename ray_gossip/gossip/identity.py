"""Who a peer is in its swarm: its id, index and addresses, and the settings on which the swarm has agreed."""

from __future__ import annotations

import ipaddress
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, ClassVar, NamedTuple

from ray_gossip.addresses import Ports, address_towards, free_port_of
from ray_gossip.config import Config, meanings
from ray_gossip.errors import ConfigError
from ray_gossip.gossip.tokens import Secret


@dataclass(frozen=True, kw_only=True)
class SwarmSettings:
    """One swarm: its run, and the settings that all its peers share."""

    protocol: ClassVar = 3  # of the messages between peers; who speaks another one cannot read these settings
    run_id: str
    num_peers: int  # started by its driver, with the indices 0..num_peers-1; 1 where each peer was started by itself
    has_driver: bool  # whose peers pass on the records of those that join
    shared: Mapping[str, Any]  # dotted key -> value, as JSON has it

    @classmethod
    def of(cls, config: Config, *, run_id: str, has_driver: bool) -> SwarmSettings:
        """Those of a swarm that begins with this config."""
        return cls(run_id=run_id, num_peers=config.swarm.num_peers, has_driver=has_driver, shared=_shared(config))

    def check(self, config: Config, *, only: tuple[str, ...] = ("",)) -> None:
        """Raise ConfigError when a peer with this config does not fit into the swarm: it names all keys at once.

        Args:
            only: keys that begin otherwise do not count.
        """
        own = _shared(config)
        keys = sorted(key for key in self.shared.keys() | own.keys() if key.startswith(only))
        differing = [key for key in keys if self.shared.get(key) != own.get(key)]
        if differing:
            given = ", ".join(f"{key}={_word(own.get(key))}" for key in differing)
            wanted = " ".join(f"{key}={_word(self.shared.get(key))}" for key in differing)
            raise ConfigError(f"this peer has {given}, but the swarm that it joins has other values; give {wanted}")

    def to_wire(self) -> str:
        return json.dumps([self.run_id, self.num_peers, self.has_driver, self.shared, self.protocol])


def _shared(config: Config) -> dict[str, Any]:
    values = config.model_dump(mode="json")
    return {key: _look_up(values, key) for key, meaning in meanings(Config).items() if meaning.shared}


def _look_up(values: Mapping[str, Any], key: str) -> Any:
    section, _, name = key.rpartition(".")
    return values[section][name] if section else values[name]


def _word(value: Any) -> str:
    return "null" if value is None else str(value).lower() if isinstance(value, bool) else str(value)


@dataclass(frozen=True)
class Listen:
    """Where a peer can be dialled, and by whom. Multiaddrs, e.g. /ip4/0.0.0.0/tcp/4011; port 0: a free one."""

    host_maddrs: tuple[str, ...] = ("/ip4/127.0.0.1/tcp/0",)
    announce_maddrs: tuple[str, ...] = ()  # what others are told instead, behind a NAT or in a container
    identity_path: Path | None = None  # file with the key of a peer id that stays; made if missing
    secret: Secret | None = field(default=None, repr=False)  # that others must know, and this peer shows; None: all may

    @classmethod
    def towards(cls, initial_peers: Sequence[str], *, announced: Sequence[str] = ()) -> tuple[str, ...]:
        """`host_maddrs` of a peer that nobody has told where to listen: the others must reach it where they are, or at
        the port that is announced, which a router or a container passes on."""
        for address in announced:
            _, kind, _, *rest = address.split("/")
            if rest[:1] == ["tcp"]:
                return (f"/ip6/::/tcp/{rest[1]}" if kind == "ip6" else f"/ip4/0.0.0.0/tcp/{rest[1]}",)
        if not initial_peers:
            return cls.host_maddrs
        own = map(address_towards, initial_peers)  # of one that listens everywhere, 127.0.0.1 may come first
        return (free_port_of(min(own, key=lambda address: ipaddress.ip_address(address).is_loopback)),)

    def absolute(self) -> Listen:
        """For a process with another working directory."""
        return self if self.identity_path is None else replace(self, identity_path=self.identity_path.absolute())

    def at_port_of(self, multiaddrs: tuple[str, ...]) -> Listen:
        """Where a peer has listened that was told any free port; others may know it."""

        def known(host: str) -> str:
            kind = host.split("/")[1]  # ip4 or ip6
            told = [each.split("/tcp/")[1] for each in multiaddrs if each.startswith(f"/{kind}/") and "/tcp/" in each]
            ports = {address.split("/")[0] for address in told}
            return f"{host.removesuffix('0')}{ports.pop()}" if host.endswith("/tcp/0") and len(ports) == 1 else host

        return replace(self, host_maddrs=tuple(map(known, self.host_maddrs)))

    def within(self, ports: Ports) -> Listen:
        """Any free port becomes one of these. Raises SwarmError where there is none."""
        return replace(self, host_maddrs=tuple(map(ports.take, self.host_maddrs)))

    @classmethod
    def at(cls, ip_address: str, *, secret: Secret | None = None) -> Listen:
        """A free port of this address, of version 4 or 6."""
        return cls((free_port_of(ip_address),), secret=secret)


class Place(NamedTuple):
    """Given by a driver, or to a peer that founds a swarm by itself."""

    swarm_settings: SwarmSettings
    peer_index: int
    incarnation: int = 0  # processes of this index that were lost before it


@dataclass(frozen=True, kw_only=True)
class Founder:
    """The place of a peer that begins a swarm, or of the replacement of one."""

    run_id: str
    peer_index: int  # 0..swarm.num_peers-1
    has_driver: bool  # which takes what this peer's `run` yields
    incarnation: int = 0  # processes of this index that were lost; above 0, it joins the swarm, which runs
    samples: int = 0  # that those have seen
    begins_again: bool = False  # nobody is there: it begins the swarm again, with the model that it brings along

    def place(self, config: Config) -> Place:
        """In the swarm of this config."""
        swarm_settings = SwarmSettings.of(config, run_id=self.run_id, has_driver=self.has_driver)
        return Place(swarm_settings, self.peer_index, self.incarnation)


@dataclass(frozen=True, kw_only=True)
class PeerIdentity:
    """Taken."""

    peer_id: str  # libp2p, base58
    place: Place
    multiaddrs: tuple[str, ...]
    secret: Secret | None = field(default=None, repr=False)  # of its swarm

    @property
    def swarm_settings(self) -> SwarmSettings:
        return self.place.swarm_settings

    @property
    def peer_index(self) -> int:
        return self.place.peer_index
