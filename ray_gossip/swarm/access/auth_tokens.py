"""Tokens that prove that a peer knows the secret of its run.

libp2p authenticates peer ids, but cannot tell whether a peer belongs to the run. So every request begins with a token:
a keyed BLAKE2b hash (RFC 7693) under a secret of 32 random bytes. HMAC would take twice as long. A token is bound to
the caller, the callee, the endpoint, the time and the content, so a replayed token is refused. The answer carries a
proof of the secret too.

This module does not depend on hivemind; `swarm/network/auth.py` connects the two.
"""

from __future__ import annotations

import hashlib
import hmac
import secrets
import struct
import time
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass

from ray_gossip.errors import UserError, remember_secret

PEER_FOLDERS = "ray_gossip-"  # prefix of the folders in /tmp that hold a network process's sockets and the secret
_BYTES = 32
VERSION = b"\x02"  # the first byte of a token
_HEAD = struct.Struct("!1s d 16s")  # VERSION, seconds since 1970, nonce
TOKEN_BYTES = _HEAD.size + _BYTES
WINDOW_S = 60.0  # allowed clock difference; the DHT is stricter
_BURST, _PER_S = 1000, 200.0  # burst and rate per caller; a round needs about ten requests per groupmate
_REQUEST_BYTES = 32 * 1024  # this many bytes count as one more request; the length of streams is not counted
_MAX_CALLERS = 10_000


OPEN = "swarm.open: anybody who can reach a peer can join, read the model and change it"


class Refused(Exception):
    """A request lacks a valid token or exceeds the rate limit. Other peers recognize this error by its name."""


@dataclass(frozen=True, repr=False)
class Secret:
    """The secret of a run. Its text appears only in a file or an environment variable."""

    value: bytes

    def __post_init__(self) -> None:
        if len(self.value) != _BYTES:
            raise UserError(f"a secret has {2 * _BYTES} hexadecimal digits")
        remember_secret(self.to_hex())
        remember_secret(repr(self.value)[2:-1])

    def __reduce__(self) -> tuple[type[Secret], tuple[bytes]]:
        return Secret, (self.value,)  # so that the process that unpickles it masks it too

    def __repr__(self) -> str:
        return "Secret(...)"

    @classmethod
    def generate(cls) -> Secret:
        return cls(secrets.token_bytes(_BYTES))

    @classmethod
    def parse(cls, text: str) -> Secret:
        """Parses hexadecimal text. Raises a UserError that does not reveal the text."""
        try:
            return cls(bytes.fromhex(text.strip()))
        except (ValueError, UserError):
            length = len(text.strip())
            found = "this one is empty" if not length else f"this one has {length} characters"
            found = "this one has other characters" if length == 2 * _BYTES else found
            advice = "take the file that the first peer names, or make one: openssl rand -hex 32"
            raise UserError(f"a secret has {2 * _BYTES} hexadecimal digits, and {found}; {advice}") from None

    def to_hex(self) -> str:
        return self.value.hex()


class RateLimiter:
    """Limits the request rate of each caller with a token bucket. Long requests and answers count as several."""

    def __init__(self, *, burst: int = _BURST, per_s: float = _PER_S, clock: Callable[[], float] = time.monotonic):
        self._burst = burst
        self._per_s = per_s
        self._clock = clock
        # The balance and its time, with the latest caller last.
        self._balances: OrderedDict[bytes, tuple[float, float]] = OrderedDict()

    def admit_request(self, caller: bytes, num_bytes: int = 0) -> None:
        """Counts a request. Raises Refused if the caller has exceeded its rate."""
        now = self._clock()
        left, before = self._balances.pop(caller, (float(self._burst), now))
        left = min(self._burst, left + (now - before) * self._per_s)
        self._balances[caller] = (left - 1 - num_bytes / _REQUEST_BYTES if left >= 1 else left), now
        while len(self._balances) > _MAX_CALLERS:
            self._balances.popitem(last=False)
        if left < 1:
            raise Refused(
                f"it asks more than {self._per_s:g} times a second, or for more than "
                f"{self._per_s * _REQUEST_BYTES / 1e6:.1f} MB"
            )

    def charge_bytes(self, caller: bytes, num_bytes: int) -> None:
        """Charges a caller for the bytes of an answer."""
        if caller in self._balances:
            left, before = self._balances[caller]
            self._balances[caller] = left - num_bytes / _REQUEST_BYTES, before


class TokenAuthenticator:
    """Creates one peer's tokens and checks those of others. Each process of a peer has its own instance.

    Args:
        own: this peer's id.
        clock: returns seconds since 1970.
    """

    def __init__(self, secret: Secret, *, own: bytes, clock: Callable[[], float] = time.time) -> None:
        self._keyed = hashlib.blake2b(key=secret.value, digest_size=_BYTES)
        self._own = own
        self._clock = clock
        self._rates = RateLimiter()
        self._seen_nonces: OrderedDict[bytes, float] = OrderedDict()  # accepted nonces, and when they may be forgotten

    def sign_request(self, callee: bytes, endpoint: str, content: bytes = b"") -> bytes:
        """Returns the token to send before the content of a request."""
        head = _HEAD.pack(VERSION, self._clock(), secrets.token_bytes(16))
        return head + self._compute_mac(b"ask", self._own, callee, endpoint.encode(), head, content)

    def verify_request(self, caller: bytes, endpoint: str, token: bytes, content: bytes = b"") -> None:
        """Raises Refused unless the token is valid, is used for the first time, and the caller is within its rate."""
        if len(token) != TOKEN_BYTES or not token.startswith(VERSION):
            raise Refused("it shows no proof that it belongs to this run")
        head, proof = token[: _HEAD.size], token[_HEAD.size :]
        if not hmac.compare_digest(
            proof, self._compute_mac(b"ask", caller, self._own, endpoint.encode(), head, content)
        ):
            raise Refused("its secret is not that of this run")
        now = self._clock()
        _, asked_at, nonce = _HEAD.unpack(head)
        if not abs(now - asked_at) <= WINDOW_S:
            raise Refused(
                f"its clock differs by {abs(now - asked_at):.0f} s from this peer's, or it replays an old request"
            )
        while self._seen_nonces and next(iter(self._seen_nonces.values())) < now:
            self._seen_nonces.popitem(last=False)
        if nonce in self._seen_nonces:
            raise Refused("it replays an earlier request")
        self._rates.admit_request(caller, len(content))
        self._seen_nonces[nonce] = now + 2 * WINDOW_S

    def sign_response(self, caller: bytes, endpoint: str, token: bytes, content: bytes) -> bytes:
        """Returns the proof to send before the content of an answer."""
        self._rates.charge_bytes(caller, len(content))
        return self._compute_mac(b"answer", self._own, caller, endpoint.encode(), token, content)

    def verify_response(self, callee: bytes, endpoint: str, token: bytes, answer: bytes) -> bytes:
        """Verifies an answer and returns its content. Raises Refused."""
        proof, content = answer[:_BYTES], answer[_BYTES:]
        if not hmac.compare_digest(
            proof, self._compute_mac(b"answer", callee, self._own, endpoint.encode(), token, content)
        ):
            raise Refused("its answer shows no proof that it belongs to this run")
        return content

    def _compute_mac(self, *parts: bytes) -> bytes:
        proof = self._keyed.copy()
        proof.update(b"".join((*(len(part).to_bytes(8, "big") for part in parts), *parts)))
        return proof.digest()
