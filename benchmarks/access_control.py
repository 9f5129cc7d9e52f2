"""Checks that a client without the run's secret gets no answer from a peer and does not slow the swarm down.

Four peers on this machine train, first undisturbed and then while four kinds of client call each of their RPC
endpoints:

    plain       hivemind's unmodified client
    random      sends tokens of random bytes
    other run   has the secret of another run
    replayed    repeats tokens that were accepted before, and tokens that belong to a member

Targets: no request is answered; the swarm keeps 0.97 of its speed and averages in 0.99 of its rounds. As a control, a
client with the secret must get answers, and a peer with the secret must be able to join.

    python benchmarks/access_control.py                            about 3 minutes on two cores
    python benchmarks/access_control.py --tries 20 --baseline_s 5  a quick check
"""

from __future__ import annotations

import asyncio
import secrets
import sys
from collections.abc import Sequence
from functools import partial

from hivemind.p2p import PeerID
from support.endpoints import ENDPOINTS, Endpoint
from support.peers import WAIT_S, Peer, Phase, Summary, call_all, start_peers, train_all
from support.real_peers import RemotePeerGroup
from support.report import conclude, make_parser, print_table
from support.target_swarm import (
    DESCRIPTION,
    NUM_PEERS,
    STEP_S,
    Member,
    join_all,
    start_client,
    start_process,
    train_during,
)

from ray_gossip.swarm.access.auth_tokens import TOKEN_BYTES, Secret, TokenAuthenticator
from ray_gossip.swarm.network.auth import TokenClient
from ray_gossip.swarm.network.dht import configure_hivemind_logs

ANSWER_S = 3.0  # a rejected stream sends nothing, so the client has to time out
CONCURRENCY = 8
MIN_SPEED, MIN_AVERAGED = 0.97, 0.99
UNAUTHORIZED = ("plain", "random", "other run", "replayed")
AUTHORIZED = "with the secret"


class UncheckedTokens(TokenAuthenticator):
    """Tokens of a client that accepts any answer, so that every answer is counted."""

    def verify_response(self, callee: bytes, endpoint: str, token: bytes, answer: bytes) -> bytes:
        return answer


class RandomTokens(UncheckedTokens):
    """Tokens of random bytes."""

    def sign_request(self, callee: bytes, endpoint: str, content: bytes = b"") -> bytes:
        return b"\x01" + secrets.token_bytes(TOKEN_BYTES - 1)


class ReplayedTokens(UncheckedTokens):
    """Alternately a token that this client has used before, and a token that belongs to a member."""

    is_recording = False

    def __init__(self, secret: Secret, *, own: bytes, members: Sequence[bytes]) -> None:
        super().__init__(secret, own=own)
        self._recorded: dict[tuple[bytes, str, bytes], bytes] = {}
        self._of_members = [TokenAuthenticator(secret, own=member) for member in members]
        self._count = 0

    def sign_request(self, callee: bytes, endpoint: str, content: bytes = b"") -> bytes:
        if self.is_recording:
            self._recorded[callee, endpoint, content] = super().sign_request(callee, endpoint, content)
            return self._recorded[callee, endpoint, content]
        self._count += 1
        if self._count % 2:
            return self._of_members[self._count // 2 % len(self._of_members)].sign_request(callee, endpoint, content)
        return self._recorded[callee, endpoint, content]


class Client:
    """A libp2p node that knows the members' addresses and the run id."""

    def __init__(self, kind: str, multiaddrs: Sequence[str], secret: Secret) -> None:
        configure_hivemind_logs()
        self._loop = asyncio.new_event_loop()
        self._loop.run_until_complete(self._connect(kind, multiaddrs, secret))

    async def _connect(self, kind: str, multiaddrs: Sequence[str], secret: Secret) -> None:
        self._p2p = await start_client(multiaddrs)
        self._callees = [PeerID.from_base58(address.rpartition("/")[2]) for address in multiaddrs]
        own, members = self._p2p.peer_id.to_bytes(), [callee.to_bytes() for callee in self._callees]
        self._replayed = ReplayedTokens(secret, own=own, members=members)
        tokens = {
            "plain": None,
            "random": RandomTokens(secret, own=own),
            "other run": UncheckedTokens(Secret.generate(), own=own),
            "replayed": self._replayed,
            AUTHORIZED: TokenAuthenticator(secret, own=own),
        }[kind]
        if tokens is not None:
            self._p2p._client = TokenClient(self._p2p._client, tokens)

    def count_answers(self, tries: int) -> dict[str, int]:
        """Calls each endpoint `tries` times. Returns the number of answers by endpoint."""
        return {name: self._loop.run_until_complete(self._count(each, tries)) for name, each in ENDPOINTS.items()}

    async def _count(self, endpoint: Endpoint, tries: int) -> int:
        semaphore = asyncio.Semaphore(CONCURRENCY)

        async def is_answered(number: int) -> bool:
            async with semaphore:
                try:
                    await asyncio.wait_for(endpoint(self._p2p, self._callees[number % len(self._callees)]), ANSWER_S)
                except Exception:  # a rejection arrives as one of many errors
                    return False
                return True

        self._replayed.is_recording = True  # one uncounted request to each member provides the tokens to replay
        await asyncio.gather(*map(is_answered, range(len(self._callees))))
        self._replayed.is_recording = False
        return sum(await asyncio.gather(*map(is_answered, range(tries))))


def probe(
    members: RemotePeerGroup, kind: str, addresses: Sequence[str], secret: Secret, tries: int
) -> tuple[dict[str, int], list[Phase]]:
    """Runs one client while the members train. Returns its answers by endpoint, and the members' phases."""
    wait_s = len(ENDPOINTS) * (10.0 + tries * ANSWER_S / CONCURRENCY)
    with start_process(Client, kind, addresses, secret) as (client,):
        return train_during(members, client, Client.count_answers, tries, wait_s=wait_s)


def add_member(members: RemotePeerGroup, addresses: Sequence[str], secret: Secret) -> int:
    """Joins one more peer while the members train. Returns the local step at which it starts."""
    with start_process(Member, len(members), addresses[:1], secret) as (joining,):
        local_step: int = train_during(members, joining, Peer.join_running_swarm, wait_s=WAIT_S)[0]
        joining.call(Peer.close)
    return local_step


def main() -> int:
    parser = make_parser(__doc__)
    parser.add_argument("--tries", type=int, default=1000, help="requests of each client to each endpoint")
    parser.add_argument("--baseline_s", type=float, default=60.0, help="seconds of undisturbed training")
    options = parser.parse_args()
    secret = Secret.generate()
    answers: dict[str, dict[str, int]] = {}
    phases: list[Phase] = []
    with start_peers(partial(Member, secret=secret), NUM_PEERS) as members:
        addresses = join_all(members)
        baseline = Summary(train_all(members, STEP_S, options.baseline_s))
        for kind in UNAUTHORIZED:
            answers[kind], meanwhile = probe(members, kind, addresses, secret, options.tries)
            phases += meanwhile
        answers[AUTHORIZED], _ = probe(members, AUTHORIZED, addresses, secret, 2 * NUM_PEERS)
        joined_at = add_member(members, addresses, secret)
        call_all(members, Peer.close)
    probed = Summary(phases)

    print_table(
        f"answers to {options.tries} requests ({2 * NUM_PEERS} {AUTHORIZED})",
        ["client", *ENDPOINTS],
        [[kind, *counts.values()] for kind, counts in answers.items()],
    )
    print_table(
        DESCRIPTION,
        ["", "local steps/s per peer", "rounds averaged"],
        [["undisturbed", baseline.steps_per_s, baseline.averaged], ["probed", probed.steps_per_s, probed.averaged]],
    )
    print(f"\nA peer with the secret joined at local step {joined_at}.")
    print(f"{len(probed.notices)} notices, for example: {probed.notices[:1]}")

    failures = [
        f"{name} answered {count} requests of the client '{kind}'"
        for kind in UNAUTHORIZED
        for name, count in answers[kind].items()
        if count
    ]
    failures += [f"{name} did not answer a client {AUTHORIZED}" for name in ENDPOINTS if not answers[AUTHORIZED][name]]
    speed = probed.steps_per_s / baseline.steps_per_s
    if speed < MIN_SPEED:
        failures.append(f"the swarm kept {speed:.3f} of its speed")
    if probed.averaged < MIN_AVERAGED:
        failures.append(f"{probed.averaged:.3f} of the rounds averaged: {[*probed.causes][:2]}")
    if not probed.notices:
        failures.append("no peer reported the rejected requests")
    figures = {"tries": options.tries, "answers": answers, "relative_speed": speed, "averaged": probed.averaged}
    return conclude({**figures, "averaged_undisturbed": baseline.averaged, "joined_at": joined_at}, failures)


if __name__ == "__main__":
    sys.exit(main())
