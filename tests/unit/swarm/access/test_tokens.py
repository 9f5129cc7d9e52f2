"""Tokens: a peer with the secret is admitted once per request, within its rate limit."""

import asyncio

import pytest
from hivemind.p2p import P2P
from hypothesis import given
from hypothesis import strategies as st

from ray_gossip.errors import UserError
from ray_gossip.swarm.access.auth_tokens import TOKEN_BYTES, WINDOW_S, RateLimiter, Refused, Secret, TokenAuthenticator
from ray_gossip.swarm.network.auth import TokenClient, require_tokens, take_auth_refusal_messages

SECRET, OTHER = Secret(bytes(32)), Secret(bytes(31) + b"\x01")
ENDPOINT = "DHTProtocol.rpc_store"


class Clock:
    now = 1_000_000.0

    def __call__(self):
        return self.now


def tokens(name, secret=SECRET, clock=None):
    return TokenAuthenticator(secret, own=name, clock=clock or Clock())


def test_token_is_accepted_once_and_replay_is_rejected():
    callee = tokens(b"callee")
    token = tokens(b"caller").sign_request(b"callee", ENDPOINT, b"content")
    assert len(token) == TOKEN_BYTES
    callee.verify_request(b"caller", ENDPOINT, token, b"content")
    with pytest.raises(Refused, match="replays"):
        callee.verify_request(b"caller", ENDPOINT, token, b"content")


@pytest.mark.parametrize(
    ("caller", "endpoint", "content", "callee"),
    [
        (b"another", ENDPOINT, b"content", tokens(b"callee")),
        (b"caller", "DHTProtocol.rpc_find", b"content", tokens(b"callee")),
        (b"caller", ENDPOINT, b"other", tokens(b"callee")),
        (b"caller", ENDPOINT, b"content", tokens(b"another")),
        (b"caller", ENDPOINT, b"content", tokens(b"callee", OTHER)),
    ],
    ids=["caller", "endpoint", "content", "callee", "run"],
)
def test_token_is_bound_to_caller_endpoint_content_callee_and_run(caller, endpoint, content, callee):
    token = tokens(b"caller").sign_request(b"callee", ENDPOINT, b"content")
    with pytest.raises(Refused, match="secret"):
        callee.verify_request(caller, endpoint, token, content)


@pytest.mark.parametrize("late_s", [-WINDOW_S - 1, WINDOW_S + 1])
def test_token_outside_time_window_is_rejected(late_s):
    clock = Clock()
    token = tokens(b"caller").sign_request(b"callee", ENDPOINT)
    clock.now += late_s
    with pytest.raises(Refused, match="clock"):
        tokens(b"callee", clock=clock).verify_request(b"caller", ENDPOINT, token)


@given(st.lists(st.tuples(st.integers(0, 400), st.sampled_from([b"one", b"other"])), max_size=200))
def test_rate_limit_applies_to_each_caller_separately(asked):
    clock = Clock()
    rates = RateLimiter(burst=5, per_s=2.0, clock=clock)
    let_in = {b"one": [], b"other": []}
    for pause_ms, caller in asked:
        clock.now += pause_ms / 1000
        try:
            rates.admit_request(caller)
        except Refused:
            of_all = [at for at in let_in[caller] if at > clock.now - 3.0]
            assert len(of_all) >= 5, "refused below the limit"
        else:
            let_in[caller].append(clock.now)
    for times in let_in.values():
        for first, at in enumerate(times):
            inside = [other for other in times[first:] if other <= at + 10.0]
            assert len(inside) <= 5 + 2.0 * (inside[-1] - at) + 1e-6


@given(st.binary(max_size=2 * TOKEN_BYTES))
def test_arbitrary_bytes_are_rejected_as_token(token):
    with pytest.raises(Refused):
        tokens(b"callee").verify_request(b"caller", ENDPOINT, token)


@given(st.integers(0, TOKEN_BYTES - 1), st.integers(1, 255))
def test_token_with_modified_byte_is_rejected(place, by):
    token = bytearray(tokens(b"caller").sign_request(b"callee", ENDPOINT))
    token[place] ^= by
    with pytest.raises(Refused):
        tokens(b"callee").verify_request(b"caller", ENDPOINT, bytes(token))


def test_caller_rejects_forged_or_modified_response():
    caller, callee = tokens(b"caller"), tokens(b"callee")
    token = caller.sign_request(b"callee", ENDPOINT)
    answer = callee.sign_response(b"caller", ENDPOINT, token, b"answer") + b"answer"
    assert caller.verify_response(b"callee", ENDPOINT, token, answer) == b"answer"
    forged = tokens(b"callee", OTHER).sign_response(b"caller", ENDPOINT, token, b"answer") + b"answer"
    for wrong in (b"", b"answer", answer[:-1], answer + b"x", forged):
        with pytest.raises(Refused):
            caller.verify_response(b"callee", ENDPOINT, token, wrong)
    with pytest.raises(Refused):
        caller.verify_response(b"callee", ENDPOINT, caller.sign_request(b"callee", ENDPOINT), answer)


@pytest.mark.parametrize("text", ["", "12", "x" * 64, "0" * 63, "0" * 66])
def test_invalid_secret_is_rejected_without_appearing_in_error(text):
    with pytest.raises(UserError, match="64 hexadecimal digits") as error:
        Secret.parse(text)
    assert len(text) < 3 or text not in str(error.value)


def test_secret_round_trips_through_text_and_is_hidden_in_repr():
    secret = Secret.generate()
    assert Secret.parse(f" {secret.to_hex()}\n") == secret != Secret.generate()
    assert secret.to_hex() not in f"{secret} {secret!r}"


class PeerName(bytes):
    """A stand-in for hivemind's PeerID."""

    def to_bytes(self):
        return bytes(self)

    def to_base58(self):
        return self.decode()


class Wires:
    """A stand-in for the libp2p daemons of all peers."""

    def __init__(self):
        self.handlers = {}
        self.recorded = []

    async def add_unary_handler(self, proto, handler, balanced):
        self.handlers[proto] = handler

    async def call_unary_handler(self, callee, proto, content):
        self.recorded.append(content)
        return await self.handlers[proto](content, PeerName(b"caller"))


def test_rpc_handler_answers_only_requests_with_valid_token(monkeypatch):
    monkeypatch.setattr(P2P, "_ping_daemon", P2P._ping_daemon)
    require_tokens(SECRET)
    wires = Wires()

    def client(name, secret):
        return TokenClient(wires, tokens(name, secret))

    async def answer(request, caller):
        return request.upper() + b" of " + caller

    async def talk():
        await client(b"callee", SECRET).add_unary_handler(ENDPOINT, answer)
        callee = PeerName(b"callee")
        assert await client(b"caller", SECRET).call_unary_handler(callee, ENDPOINT, b"hello") == b"HELLO of caller"
        for request in (b"hello", wires.recorded[0]):  # without a token, and replayed
            with pytest.raises(Refused):
                await wires.call_unary_handler(callee, ENDPOINT, request)
        with pytest.raises(Refused):
            await client(b"caller", OTHER).call_unary_handler(callee, ENDPOINT, b"hello")

    asyncio.run(talk())
    assert [each.partition(": ")[0] for each in take_auth_refusal_messages()] == ["peer caller was refused"] * 3


def test_large_messages_count_as_several_requests_toward_rate_limit():
    rates = RateLimiter(burst=10, per_s=1.0, clock=lambda: 0.0)
    for _ in range(5):
        rates.admit_request(b"one", 32 * 1024)
    with pytest.raises(Refused, match="more than"):
        rates.admit_request(b"one")
    rates.admit_request(b"other")
    rates.charge_bytes(b"other", 2**22)
    with pytest.raises(Refused):
        rates.admit_request(b"other")
    rates.admit_request(b"a third one")
