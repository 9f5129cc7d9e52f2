"""Checks that malformed messages do not harm a swarm that has no secret.

Four peers on this machine train, first undisturbed and then while a libp2p client sends malformed messages to each RPC
endpoint of their DHT and network process. The messages are random bytes, valid envelopes with random contents, and real
messages with extreme or wrongly typed fields. Streams also announce endless messages, stop halfway or stay silent.

Targets: every round averages, the swarm keeps 0.97 of its speed, its memory stays flat, and no peer prints anything.

    python benchmarks/malformed.py                                10,000 messages to each endpoint
    python benchmarks/malformed.py --messages 200 --baseline_s 5  a quick check
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import sys
import tempfile
from collections.abc import Iterator, Sequence
from typing import IO

from hivemind.p2p import P2P, PeerID
from support.fuzz import CALLS, STREAMS, Make
from support.peers import WAIT_S, Peer, Phase, Summary, call_all, start_peers, train_all
from support.real_peers import RemotePeer, peer_processes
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

from ray_gossip.hive import silence_hivemind_logs

ANSWER_S = 3.0
CALLS_AT_ONCE, STREAMS_AT_ONCE = 8, 32  # a stream stays open for a while
MIN_SPEED, MAX_GROWTH_MB = 0.97, 30.0


class Client:
    """A libp2p node that knows the members' addresses."""

    def __init__(self, multiaddrs: Sequence[str]) -> None:
        silence_hivemind_logs()
        self._loop, self._source = asyncio.new_event_loop(), random.Random(0)
        self._callees = [PeerID.from_base58(address.rpartition("/")[2]) for address in multiaddrs]
        self._p2p = self._loop.run_until_complete(start_client(multiaddrs))

    def send(self, endpoint: str, count: int) -> None:
        """Sends `count` messages to one endpoint, to each member in turn."""
        self._loop.run_until_complete(self._send(endpoint, count))

    async def _send(self, endpoint: str, count: int) -> None:
        at_once = asyncio.Semaphore(CALLS_AT_ONCE if endpoint in CALLS else STREAMS_AT_ONCE)

        async def once(number: int) -> None:
            callee = self._callees[number % len(self._callees)]
            async with at_once:
                with contextlib.suppress(Exception):  # a rejection arrives as one of many errors
                    await asyncio.wait_for(self._send_one(endpoint, callee), ANSWER_S)

        await asyncio.gather(*map(once, range(count)))

    async def _send_one(self, endpoint: str, callee: PeerID) -> None:
        name, make = CALLS[endpoint] if endpoint in CALLS else STREAMS[endpoint]
        wire = self._message(make)
        if endpoint in CALLS:
            await self._p2p._client.call_unary_handler(callee, name, wire)
            return
        _, reader, writer = await self._p2p._client.stream_open(callee, [name])
        try:
            header = self._source.choice([len(wire), len(wire), len(wire), 2**63, len(wire) + 100])
            marker = self._source.choice([P2P.MESSAGE_MARKER, P2P.MESSAGE_MARKER, P2P.ERROR_MARKER, b"\xff"])
            if self._source.random() < 0.9:  # otherwise the stream stays silent
                writer.write(marker + header.to_bytes(P2P.HEADER_LEN, P2P.BYTEORDER) + wire)
                await writer.drain()
            await asyncio.wait_for(reader.read(1), 0.2)
        finally:
            writer.close()

    def _message(self, make: Make) -> bytes:
        if self._source.random() < 0.25:
            return self._source.randbytes(self._source.randrange(3000))
        wire: bytes = make(self._source).SerializeToString()
        return wire


@contextlib.contextmanager
def redirect_stderr(file: IO[str]) -> Iterator[None]:
    """Redirects the file descriptor, so that processes started meanwhile also write to `file`."""
    original = os.dup(2)
    os.dup2(file.fileno(), 2)
    try:
        yield
    finally:
        os.dup2(original, 2)
        os.close(original)


def megabytes(member: RemotePeer) -> float:
    """Returns the unshared memory of all processes of a peer."""
    return float(sum(each.memory_full_info().uss for each in peer_processes(member.process.pid or 0)) / 1e6)


def main() -> int:
    parser = make_parser(__doc__)
    parser.add_argument("--messages", type=int, default=10_000, help="for each endpoint")
    parser.add_argument("--baseline_s", type=float, default=60.0, help="seconds of undisturbed training")
    options = parser.parse_args()
    os.environ["PYTHONWARNINGS"] = "ignore:`torch.jit:FutureWarning"  # importing hivemind prints this one
    wait_s = WAIT_S + options.messages * ANSWER_S / CALLS_AT_ONCE
    phases: dict[str, list[Phase]] = {}
    with tempfile.TemporaryFile("w+") as stderr:
        with redirect_stderr(stderr), start_peers(Member, NUM_PEERS) as members:
            addresses = join_all(members)
            baseline = Summary(train_all(members, STEP_S, options.baseline_s))
            with start_process(Client, addresses) as (client,):
                before = [megabytes(member) for member in members]
                for name in (*CALLS, *STREAMS):
                    _, phases[name] = train_during(members, client, Client.send, name, options.messages, wait_s=wait_s)
                after = [megabytes(member) for member in members]
            call_all(members, Peer.close)
        stderr.seek(0)
        printed = stderr.read()

    summaries = {"undisturbed": baseline} | {name: Summary(each) for name, each in phases.items()}
    print_table(
        f"{DESCRIPTION}; {options.messages} messages to each endpoint",
        ["endpoint", "local steps/s per peer", "rounds averaged"],
        [[name, each.steps_per_s, each.averaged] for name, each in summaries.items()],
    )
    print(f"\nmemory of a peer: {max(before):.0f} MB before, {max(after):.0f} MB after")
    total = Summary([phase for each in phases.values() for phase in each])
    speed = total.steps_per_s / baseline.steps_per_s
    growth_mb = max(late - early for early, late in zip(before, after, strict=True))
    failures = []
    if total.averaged < 1.0:
        failures.append(f"{1 - total.averaged:.4f} of the rounds did not average: {[*total.causes][:2]}")
    if speed < MIN_SPEED:
        failures.append(f"the swarm kept {speed:.3f} of its speed")
    if growth_mb > MAX_GROWTH_MB:
        failures.append(f"a peer's memory grew by {growth_mb:.0f} MB")
    if printed:
        failures.append(f"the peers printed: {printed[:500]}")
    figures = {
        "messages": options.messages * len(phases),
        "relative_speed": speed,
        "averaged": total.averaged,
        "averaged_undisturbed": baseline.averaged,
        "growth_mb": growth_mb,
        "printed_characters": len(printed),
    }
    return conclude(figures, failures)


if __name__ == "__main__":
    sys.exit(main())
