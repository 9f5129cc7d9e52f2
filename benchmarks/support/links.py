"""An emulated network: one namespace for each host, all on one bridge, with optional limits on the links.

It needs root, `ip` and `tc`. The kernel counts the bytes on each link, whichever process sends them.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import subprocess
import sys
import threading
from dataclasses import dataclass, replace
from pathlib import Path
from types import TracebackType
from typing import Literal

from support import delay

_WITH_HOSTNAME = "import os, socket, sys; socket.sethostname(sys.argv[1]); os.execvp(sys.argv[2], sys.argv[2:])"
_SUBNET = "10.77.0.0/24"
_BURST, _FAST_BURST = "16kbit", "1mbit"  # the kernel cuts what exceeds it into packets, which costs CPU time
_FAST_MBIT_PER_S = 500
_QUEUE = "100ms"  # a packet that waits longer for a slow link is dropped, as in a router


@dataclass(frozen=True)
class Place:
    """An emulated host: a network namespace with one interface."""

    namespace: str
    ip_address: str
    interface: str
    public_address: str = ""  # see `Links.hide_behind_nat`

    def command(self, words: list[str]) -> list[str]:
        """Returns a command that runs `words` here. The host name is the address, which gloo looks up."""
        named = ["unshare", "--uts", sys.executable, "-c", _WITH_HOSTNAME, self.ip_address]
        return ["ip", "netns", "exec", self.namespace, *named, *words]

    @property
    def environment(self) -> dict[str, str]:
        return {"GLOO_SOCKET_IFNAME": self.interface, "TP_SOCKET_IFNAME": self.interface}

    def enter(self) -> None:
        """Moves this process, and those that it starts later, into the namespace."""
        delay.enter(self.namespace)


@dataclass(frozen=True)
class Link:
    """The connection between a host and the bridge."""

    mbit_per_s: float | None = None  # in each direction; None means no limit
    delay_ms: float = 0.0  # of the packets that the host sends
    loss: float = 0.0  # share of the packets that the host sends

    @property
    def has_delay_or_loss(self) -> bool:
        return self.delay_ms > 0 or self.loss > 0


def why_not(link: Link) -> str:
    """Returns why this machine cannot emulate the link, or an empty string if it can."""
    if os.geteuid() != 0:
        return "network namespaces need root"
    if missing := [name for name in ("ip", "tc", "unshare") if shutil.which(name) is None]:
        return f"missing programs: {', '.join(missing)} (Debian: iproute2)"
    if link.has_delay_or_loss and not Path("/dev/net/tun").exists():
        return "links with latency need /dev/net/tun, which this machine lacks"
    try:
        with Links(1, link):
            return ""
    except subprocess.CalledProcessError as error:
        return f"{' '.join(error.cmd[:3])} failed: {error.stderr.strip().splitlines()[0]}"


class Links:
    """A context manager for `count` emulated hosts on one bridge."""

    def __init__(self, count: int, link: Link = Link()) -> None:
        # Threads of one process may each have their own hosts.
        self._prefix, self._link = f"rg{threading.get_native_id() % 100_000}", link
        self.places = [Place(f"{self._prefix}-{n}", f"10.77.0.{n + 1}", "eth0") for n in range(count)]
        self._hub = f"{self._prefix}-hub"
        self._forwarder: subprocess.Popen[str] | None = None

    def __enter__(self) -> Links:
        try:
            self._add(self._hub)
            _run("ip", "-n", self._hub, "link", "add", "hub", "type", "bridge")
            _run("ip", "-n", self._hub, "link", "set", "hub", "up")
            for place in self.places:
                self._add(place.namespace)
            self._connect()
            for number, place in enumerate(self.places):
                _run("ip", "-n", place.namespace, "address", "add", f"{place.ip_address}/24", "dev", place.interface)
                _run("ip", "-n", place.namespace, "link", "set", place.interface, "up")
                _run("ip", "-n", self._hub, "link", "set", f"to{number}", "master", "hub", "up")
                self._limit_rate(place.namespace, place.interface)
                self._limit_rate(self._hub, f"to{number}")
        except BaseException:
            self._remove()
            raise
        return self

    def set(self, place: Place, state: Literal["up", "down"]) -> None:
        """Disconnects a host from all others, or reconnects it."""
        _run("ip", "-n", self._hub, "link", "set", f"to{self.places.index(place)}", state)

    def limit(self, mbit_per_s: float, *, burst: str = _BURST) -> None:
        """Limits all links to this rate from now on, in each direction."""
        for number, place in enumerate(self.places):
            _set_rate(place.namespace, place.interface, mbit_per_s, burst)
            _set_rate(self._hub, f"to{number}", mbit_per_s, burst)

    def hide_behind_nat(self) -> None:
        """Gives each host a public address that it cannot listen on, as clouds do. It needs `nft`."""
        self.places = [replace(each, public_address=f"10.77.1.{n + 1}") for n, each in enumerate(self.places)]
        for place in self.places:
            private, public = place.ip_address, place.public_address
            incoming = f"type nat hook prerouting priority -100; ip daddr {public} dnat to {private};"
            outgoing = f"type nat hook postrouting priority 100; oif {place.interface} snat to {public};"
            private_traffic = (
                f"type filter hook prerouting priority -200; iif {place.interface} ip daddr {private} drop;"
            )
            chains = f"chain a {{ {incoming} }}; chain b {{ {outgoing} }}; chain c {{ {private_traffic} }};"
            _run("ip", "netns", "exec", place.namespace, "nft", f"table ip nat {{ {chains} }}")
            for other in self.places:
                if other is not place:
                    _run("ip", "-n", other.namespace, "route", "add", public, "via", private)

    def set_tcp(self, *, allows_bbr: bool, send_buffer_bytes: int = 2**22) -> None:
        """Gives all hosts the usual settings of Linux, whatever this machine has: CUBIC, and buffers of 4 and 6 MB."""
        cubic = ["cubic"] if allows_bbr else ["lock", "cubic"]
        buffers = [f"net.ipv4.tcp_wmem=4096 16384 {send_buffer_bytes}", "net.ipv4.tcp_rmem=4096 131072 6291456"]
        for place in self.places:
            _run("ip", "-n", place.namespace, "route", "replace", _SUBNET, "dev", place.interface, "congctl", *cubic)
            _run("ip", "netns", "exec", place.namespace, "sysctl", "-q", *buffers)

    def list_congestion_controls(self, place: Place, *, min_bytes: int) -> list[str]:
        """Returns the congestion control of each connection on which a host has sent so many bytes."""
        text = _run("ip", "netns", "exec", place.namespace, "ss", "-HtinO", "dst", _SUBNET)
        found = re.findall(r" (\w+) wscale:.* bytes_sent:(\d+)", text)
        return [name for name, num_bytes in found if int(num_bytes) >= min_bytes]

    def _add(self, namespace: str) -> None:
        _run("ip", "netns", "add", namespace)
        _run("ip", "-n", namespace, "link", "set", "lo", "up")

    def _connect(self) -> None:
        """Connects each host to the bridge."""
        if not self._link.has_delay_or_loss:
            for number, place in enumerate(self.places):
                ends = ["ip", "-n", place.namespace, "link", "add", "dev", place.interface, "type", "veth"]
                _run(*ends, "peer", "name", f"to{number}", "netns", self._hub)
            return
        words = [
            sys.executable,
            delay.__file__,
            "--delay_ms",
            str(self._link.delay_ms),
            "--loss",
            str(self._link.loss),
        ]
        words += [f"{place.namespace}:{place.interface}={self._hub}:to{n}" for n, place in enumerate(self.places)]
        self._forwarder = subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        assert self._forwarder.stdout is not None
        if not self._forwarder.stdout.readline():
            raise subprocess.CalledProcessError(self._forwarder.wait(), words, stderr="see its output above")

    def _limit_rate(self, namespace: str, interface: str) -> None:
        if self._link.mbit_per_s is not None:
            burst = _FAST_BURST if self._link.mbit_per_s >= _FAST_MBIT_PER_S else _BURST
            _set_rate(namespace, interface, self._link.mbit_per_s, burst)

    def _remove(self) -> None:
        if self._forwarder is not None:
            self._forwarder.communicate()  # closes its standard input, which ends it
        for namespace in (*(place.namespace for place in self.places), self._hub):
            with contextlib.suppress(subprocess.CalledProcessError):  # it was never created
                _run("ip", "netns", "del", namespace)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._remove()


def _set_rate(namespace: str, interface: str, mbit_per_s: float, burst: str) -> None:
    rate = ["rate", f"{mbit_per_s:g}mbit", "burst", burst, "latency", _QUEUE]
    _run("ip", "netns", "exec", namespace, "tc", "qdisc", "replace", "dev", interface, "root", "tbf", *rate)


def _run(*words: str) -> str:
    return subprocess.run(words, check=True, capture_output=True, text=True, timeout=30).stdout
