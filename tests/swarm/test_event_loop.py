"""A network process keeps answering other peers while it averages a large model."""

import asyncio
import time

import pytest
import torch

from benchmarks.support.real_peers import GossipPeer, start_swarm
from ray_gossip.swarm.network.network_server import NetworkServer
from tests.swarm.changed import patch_network_processes
from tests.swarm.swarms import blocking, finish

SIZE = 50_000_000


class WatchedPeer(GossipPeer):
    def __init__(self, *arguments):
        self.longest_s = torch.zeros(2).share_memory_()  # between two turns of the loop: processor time, and time
        patch_network_processes(lambda: watch_event_loop(self.longest_s.numpy()))
        super().__init__(*arguments)

    def take_longest_pause_s(self):
        found = self.longest_s.tolist()
        self.longest_s.zero_()
        return found


def watch_event_loop(longest_s):
    send_heartbeats = NetworkServer._heartbeat_loop

    async def measure_pauses():
        while True:
            before = time.thread_time(), time.monotonic()
            await asyncio.sleep(0.002)
            longest_s[0] = max(longest_s[0], time.thread_time() - before[0])
            longest_s[1] = max(longest_s[1], time.monotonic() - before[1])

    NetworkServer._heartbeat_loop = lambda server: asyncio.wait(
        [*map(asyncio.create_task, (send_heartbeats(server), measure_pauses()))]
    )


@pytest.mark.slow
def test_outer_momentum_exact_round_and_final_average_do_not_block_event_loop():
    """It checks processor time, because a busy machine pauses any thread. One sketch of this model takes 0.06 s."""
    words = ("gossip.outer=nesterov", "gossip.compression=8bit", "gossip.exact_every=3", "gossip.matchmaking_s=60")
    with start_swarm(blocking(2, *words), SIZE, build=WatchedPeer) as peers:
        peers.call_all(GossipPeer.run_round)  # it opens the connections
        peers.call_all(WatchedPeer.take_longest_pause_s)
        for name, work in {"outer": GossipPeer.run_round, "exact": GossipPeer.run_round, "final": finish}.items():
            assert {result.outcome for result in peers.call_all(work)} == {"averaged"}
            busy_s, paused_s = map(max, zip(*peers.call_all(WatchedPeer.take_longest_pause_s), strict=True))
            print(f"{name}: busy for {busy_s:.4f} s, paused for {paused_s:.4f} s")
            assert busy_s < 0.03
