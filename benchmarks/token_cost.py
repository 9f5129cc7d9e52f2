"""What closed doors cost: the time of a request between two peers with a token and without, in turns.

Whole rounds of two equal swarms differ by some hundredths from start to start, which is more than what is asked after.
So it is measured where it arises: of two libp2p nodes, each in a process of its own, one asks the other the same
through a closed door and through an open one. What a round has of such requests, and how long it takes, says what
tokens are of it. A pair's round with few parameters is the shortest there is.

Wanted: at most 0.02 of a round.

    python benchmarks/token_cost.py                less than a minute
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import sys
import time
from collections.abc import Sequence

from beside import WAIT_S, Member, start_members
from harness import all_at_once, conclude, print_table
from hivemind.p2p import P2P, PeerID

from ray_gossip.config import parse
from ray_gossip.gossip.tokens import Secret, Tokens
from ray_gossip.hive import quiet_hivemind
from ray_gossip.hive.auth import ClosedClient, OpenClient
from ray_gossip.testing import RemotePeer

CONTENT = bytes(300)  # as long as what peers ask each other before a round
# That a peer waits for, one after the other: whether its host is there, the meeting, and the first part of a groupmate,
# whose stream costs less than a request. It tells others of the round meanwhile.
IN_A_ROUND = 3
ROUNDS, COST = 300, 0.02
CONFIG = parse({"swarm": {"num_peers": 2}, "gossip": {"group_size": 2, "steps": 1, "overlap": False}})


class Node:
    """Answers whatever comes with the same, through both doors."""

    def __init__(self, secret: Secret, initial_peers: Sequence[str]) -> None:
        quiet_hivemind()
        self._loop = asyncio.new_event_loop()
        self._loop.run_until_complete(self._open(secret, initial_peers))

    async def _open(self, secret: Secret, initial_peers: Sequence[str]) -> None:
        self._p2p = await P2P.create(initial_peers=list(initial_peers))
        daemon, tokens = self._p2p._client, Tokens(secret, own=self._p2p.peer_id.to_bytes())
        self._doors = {"open": OpenClient(daemon), "closed": ClosedClient(daemon, tokens)}
        for name, door in self._doors.items():
            await door.add_unary_handler(name, _answer)

    def multiaddrs(self) -> list[str]:
        return [str(address) for address in self._loop.run_until_complete(self._p2p.get_visible_maddrs())]

    def serve(self, seconds: float) -> None:
        self._loop.run_until_complete(asyncio.sleep(seconds))

    def ask(self, callee: str, times: int) -> dict[str, float]:
        """Median seconds of a request, through each door."""
        return self._loop.run_until_complete(self._ask(PeerID.from_base58(callee), times))

    async def _ask(self, callee: PeerID, times: int) -> dict[str, float]:
        seconds: dict[str, list[float]] = {name: [] for name in self._doors}
        for number in range(times):
            for name in sorted(self._doors, reverse=bool(number % 2)):
                began = time.perf_counter()
                assert await self._doors[name].call_unary_handler(callee, name, CONTENT) == CONTENT
                seconds[name].append(time.perf_counter() - began)
        return {name: statistics.median(each) for name, each in seconds.items()}


async def _answer(content: bytes, _: PeerID) -> bytes:
    return content


class Averaging(Member):
    """A member that does nothing but average."""

    def round(self) -> float:
        """Seconds of one blocking round."""
        self.local_step += 1
        began = time.monotonic()
        (report,) = self.engine.after_step(self.local_step)
        assert report.outcome == "averaged", report
        return time.monotonic() - began


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--times", type=int, default=900, help="requests; who asks 1,000 times at once has to wait")
    parser.add_argument("--size", type=int, default=100_000, help="parameters that a round averages")
    options = parser.parse_args()
    request_s, round_s = through_doors(options.times), round_of(options.size)
    cost = IN_A_ROUND * (request_s["closed"] - request_s["open"]) / round_s
    rows = [*((f"a request, {name} door", seconds) for name, seconds in request_s.items()), ("a pair's round", round_s)]
    print_table(
        f"{options.times} requests through each door, {ROUNDS} rounds of {options.size:,} parameters",
        ["", "median ms"],
        [[what, 1000 * seconds] for what, seconds in rows],
    )
    print(f"\nTokens are {cost:.4f} of a round.")
    failures = [f"tokens cost {cost:.3f} of a round's time"] if cost > COST else []
    return conclude({"request_s": request_s, "round_s": round_s, "cost": cost}, failures)


def through_doors(times: int) -> dict[str, float]:
    secret, nodes = Secret.new(), list[RemotePeer]()
    try:
        for _ in range(2):
            nodes.append(RemotePeer(Node, secret, nodes[0].call(Node.multiaddrs) if nodes else []))
            nodes[-1].receive(WAIT_S)
        address: str = nodes[0].call(Node.multiaddrs)[0]
        nodes[0].send(Node.serve, WAIT_S)
        nodes[1].send(Node.ask, address.rpartition("/")[2], times)
        found: dict[str, float] = nodes[1].receive(WAIT_S)
        return found
    finally:
        for node in nodes:
            node.close()


def round_of(size: int) -> float:
    """Median seconds of a round of two peers, for the slower one."""
    members: list[RemotePeer] = []
    try:
        start_members(CONFIG, members, build=Averaging, size=size, step_s=0.0, secret=Secret.new())
        seconds: list[float] = [max(all_at_once(members, Averaging.round, wait_s=WAIT_S)) for _ in range(ROUNDS)]
        return statistics.median(seconds)
    finally:
        for member in members:
            member.close()


if __name__ == "__main__":
    sys.exit(main())
