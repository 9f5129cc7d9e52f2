"""Adds tokens to all outgoing requests and checks those of all incoming ones: DHT, RPC endpoints and streams.

A caller that does not know the run's secret gets only a refusal. hivemind's own authorizer covers only the DHT.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Awaitable, Callable
from typing import Any

from hivemind.p2p import P2P, P2PHandlerError, PeerID

from ray_gossip.swarm.access.auth_tokens import TOKEN_BYTES, VERSION, Refused, Secret, TokenAuthenticator

_TOKEN_S = 10.0  # timeout for the token of a stream

_SECRET_ADVICE = (
    "copy the file with the swarm's secret, which its first peer or ray-gossip train names at its start, and give it "
    "by --secret_file, or by RAY_GOSSIP_SECRET_FILE with RAY_GOSSIP_SECRET unset"
)

_LINE = 400  # bytes; a pipe writes this many atomically
_LINES = 100

_original_ping = P2P._ping_daemon  # hivemind calls it once, after it has connected to the daemon
_refusals_in, _refusals_out = -1, -1  # the ends of a pipe that a network process shares with its children


def require_tokens(secret: Secret | None) -> None:
    """Makes all later daemon connections of this process and its children require and send tokens.

    With None, they do neither.
    """

    async def ping_daemon_and_install_auth_client(p2p: P2P) -> None:
        await _original_ping(p2p)
        tokens = TokenAuthenticator(secret, own=p2p.peer_id.to_bytes()) if secret is not None else None
        p2p._client = OpenSwarmClient(p2p._client) if tokens is None else TokenClient(p2p._client, tokens)

    global _refusals_in, _refusals_out
    if _refusals_in < 0:
        _refusals_in, _refusals_out = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    P2P._ping_daemon = ping_daemon_and_install_auth_client


def take_auth_refusal_messages() -> tuple[str, ...]:
    """Returns a message for each refusal by or of this peer since the last call, up to about a hundred."""
    content = b""
    with contextlib.suppress(OSError):  # the pipe is empty, or no DHT has started
        content = os.read(_refusals_in, _LINE * _LINES)
    return tuple(line.decode(errors="replace") for line in content.splitlines())


def _report_refusal(sentence: str) -> None:
    with contextlib.suppress(BlockingIOError):  # the pipe is full, so there are enough messages
        os.write(_refusals_out, sentence.encode()[: _LINE - 1] + b"\n")


class OpenSwarmClient:
    """Wraps hivemind's daemon client in an open swarm, and reports when another peer requires a secret.

    Args:
        client: hivemind's client. Everything except requests passes through unchanged.
    """

    _advice = f"{_SECRET_ADVICE} (swarm.open=true is for open swarms)"

    def __init__(self, client: Any) -> None:
        self._daemon = client

    def __getattr__(self, name: str) -> Any:
        return getattr(self._daemon, name)

    async def call_unary_handler(self, callee: PeerID, proto: str, content: bytes) -> bytes:
        try:
            answer: bytes = await self._daemon.call_unary_handler(callee, proto, content)
        except P2PHandlerError as error:
            if Refused.__name__ in str(error):
                why = _parse_refusal_reason(str(error))
                advice = "set both clocks by NTP" if "clock" in why else self._advice
                _report_refusal(f"peer {callee.to_base58()} refused this one, {why}; {advice}")
            elif "DecodeError" in str(error):
                advice = "set swarm.open=true, and give no secret"
                _report_refusal(f"peer {callee.to_base58()} knows of no secret: its swarm is open; {advice}")
            raise
        return answer


async def _read_token(reader: asyncio.StreamReader) -> bytes:
    """Reads a token. Returns early if the first byte is wrong, because the stream may be shorter than a token."""
    begin = await reader.readexactly(1)
    return begin if begin != VERSION else begin + await reader.readexactly(TOKEN_BYTES - 1)


def _parse_refusal_reason(error: str) -> str:
    """Extracts the reason from another peer's `Refused('reason')`."""
    return "".join(error.partition(Refused.__name__)[2].splitlines()).strip("()'\"")[:200]


class TokenClient(OpenSwarmClient):
    """Wraps hivemind's daemon client so that every request carries a token."""

    _advice = _SECRET_ADVICE

    def __init__(self, client: Any, tokens: TokenAuthenticator) -> None:
        super().__init__(client)
        self._tokens = tokens

    async def add_unary_handler(
        self, proto: str, handler: Callable[[bytes, PeerID], Awaitable[bytes]], balanced: bool = False
    ) -> None:
        async def authenticated_handler(request: bytes, caller: PeerID) -> bytes:
            token = request[:TOKEN_BYTES]
            content = request[TOKEN_BYTES:]
            self._verify_request(caller, proto, token, content)
            answer = await handler(content, caller)
            return self._tokens.sign_response(caller.to_bytes(), proto, token, answer) + answer

        await self._daemon.add_unary_handler(proto, authenticated_handler, balanced)

    async def call_unary_handler(self, callee: PeerID, proto: str, content: bytes) -> bytes:
        token = self._tokens.sign_request(callee.to_bytes(), proto, content)
        answer = await super().call_unary_handler(callee, proto, token + content)
        try:
            return self._tokens.verify_response(callee.to_bytes(), proto, token, answer)
        except Refused as why:
            _report_refusal(f"peer {callee.to_base58()} gave an answer that was rejected: {why}")
            raise

    async def stream_handler(self, proto: str, handler: Callable[..., Awaitable[None]], balanced: bool = False) -> None:
        async def authenticated_handler(
            stream: Any, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
        ) -> None:
            # A timer, because `wait_for` creates a task, which costs more than checking the token.
            late = asyncio.get_running_loop().call_later(_TOKEN_S, reader.set_exception, asyncio.TimeoutError())
            try:
                token = await _read_token(reader)
                self._verify_request(stream.peer_id, proto, token)
            except (Refused, asyncio.IncompleteReadError, asyncio.TimeoutError, ConnectionError):
                writer.close()
                return
            finally:
                late.cancel()
            await handler(stream, reader, writer)

        await self._daemon.stream_handler(proto, authenticated_handler, balanced)

    async def stream_open(self, callee: PeerID, protocols: Any) -> Any:
        stream, reader, writer = await self._daemon.stream_open(callee, protocols)
        writer.write(self._tokens.sign_request(callee.to_bytes(), stream.proto))
        return stream, reader, writer

    def _verify_request(self, caller: PeerID, proto: str, token: bytes, content: bytes = b"") -> None:
        try:
            self._tokens.verify_request(caller.to_bytes(), proto, token, content)
        except Refused as why:
            _report_refusal(f"peer {caller.to_base58()} was refused: {why}")
            raise
