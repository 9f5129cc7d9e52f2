"""The shaper on a made-up clock, and the link on real sockets. Load can only lengthen the times that are checked."""

import asyncio
import contextlib
import math
import random
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from ray_gossip.swarm.network.emulated_link import EmulatedLink
from ray_gossip.swarm.network.shaper import PIECE_S, Flow, Shaper

MEGABYTE_PER_S = 8 * 1514 / 1448  # in Mbit/s, with the headers of packets
DATA = random.Random(0).randbytes(1_000_000)


def arrival_times(*flows, late_s=0.0):
    """Returns when each flow has delivered its last byte, to a caller that always wakes so late."""
    ended = {}
    while (now := min(flow.next_at for flow in flows) + late_s) < math.inf:
        for flow in flows:
            while (piece := flow.peek(now)) is not None:
                flow.remove(len(piece))
                ended[flow] = now
    return [ended[flow] for flow in flows]


@pytest.mark.parametrize("late_s", [0.0, 0.03])
def test_bytes_take_their_size_over_the_rate_plus_one_latency(late_s):
    flow = Flow(Shaper(MEGABYTE_PER_S), latency_s=0.2)
    for began in (0.0, 100.0):  # an idle link saves nothing up
        flow.put(DATA, began)
        assert arrival_times(flow, late_s=late_s) == pytest.approx([began + 1.2], abs=late_s + 1e-6)


def test_flows_share_the_rate_equally():
    shaper = Shaper(MEGABYTE_PER_S)
    long, short = Flow(shaper), Flow(shaper)
    long.put(DATA, 0.0)
    short.put(DATA[:100_000], 0.5)
    assert arrival_times(long, short) == pytest.approx([1.1, 0.7], abs=2 * PIECE_S)


def test_downlink_does_not_delay_bytes_that_come_at_its_rate():
    flow = Flow(Shaper(MEGABYTE_PER_S, burst_s=PIECE_S))
    for number in range(100):
        flow.put(DATA[:1990], number * PIECE_S)
        assert flow.peek(number * PIECE_S) == DATA[:1990]
        flow.remove(1990)


@contextlib.contextmanager
def connected(mbit_per_s, latency_s=0.0):
    """Yields a link, the socket behind it, the socket of the other peer, and threads."""
    link = EmulatedLink(mbit_per_s=mbit_per_s, latency_s=latency_s)
    connection, remote = socket.socketpair()
    with ThreadPoolExecutor() as threads, link.relay(connection) as own, remote:
        running = threads.submit(link.run)
        own.settimeout(30)
        remote.settimeout(30)
        try:
            yield link, own, remote, threads
        finally:
            link._submit(sys.exit)
            assert isinstance(running.exception(30), SystemExit)
            for pipe in link._pipes.values():
                pipe.source.close()


def send_and_close(sender, data):
    with sender:
        sender.sendall(data)


def read_all(receiver):
    return b"".join(iter(lambda: receiver.recv(2**16), b""))


@pytest.mark.parametrize(
    ("is_outgoing", "mbit_per_s", "least_s"), [(True, 40, 0.3), (False, 40, 0.2), (True, math.inf, 0.1)]
)
def test_all_bytes_arrive_late_and_before_the_end_of_the_connection(is_outgoing, mbit_per_s, least_s):
    with connected(mbit_per_s, latency_s=0.1) as (_, own, remote, threads):
        sender, receiver = (own, remote) if is_outgoing else (remote, own)
        began = time.monotonic()
        threads.submit(send_and_close, sender, DATA)
        assert read_all(receiver) == DATA
        assert time.monotonic() - began >= least_s


def test_sender_waits_for_receiver_that_does_not_read():
    with connected(100) as (_, own, remote, threads):
        sending = threads.submit(send_and_close, own, 3 * DATA)
        cpu_s = time.process_time()
        time.sleep(0.5)
        assert not sending.done()
        assert time.process_time() - cpu_s < 0.25  # the link's thread does not spin
        assert read_all(remote) == 3 * DATA


def test_drained_link_loses_nothing_when_it_ends():
    with connected(8, latency_s=0.1) as (link, own, remote, _):
        own.sendall(DATA[:20_000])
        asyncio.run(link.drain(within_s=30))
        remote.setblocking(False)
        assert remote.recv(2**16) == DATA[:20_000]
