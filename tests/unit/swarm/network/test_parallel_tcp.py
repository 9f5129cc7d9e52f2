"""A channel over several TCP connections. The tests count 127.0.0.1 as far."""

import contextlib
import random
import select
import socket
import struct
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest

from ray_gossip.swarm.network import parallel_tcp
from ray_gossip.swarm.network.channel import MessageKind, accept, dial
from ray_gossip.swarm.network.parallel_tcp import ParallelTcp, count_connections

KEY, WITHIN_S = b"k" * 16, 20.0


@pytest.fixture
def far(monkeypatch):
    monkeypatch.setattr(parallel_tcp, "FAR_S", 0.0)
    monkeypatch.setattr(parallel_tcp, "_NO_QUEUE", float("inf"))
    monkeypatch.setattr("ray_gossip.swarm.network.channel._DIAL_ROUND_TRIPS", 10**6)


def wait_until(condition):
    deadline = time.monotonic() + WITHIN_S
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


@contextlib.contextmanager
def open_channels(max_connections):
    listening = socket.create_server(("127.0.0.1", 0), backlog=32)
    address, port = listening.getsockname()
    with ThreadPoolExecutor() as threads:
        accepting = threads.submit(accept, listening, KEY, WITHIN_S, max_connections)
        dialer = dial(address, port, KEY, WITHIN_S, max_connections)
    with contextlib.closing(dialer), contextlib.closing(accepting.result()) as acceptor:
        yield dialer, acceptor, port


def count_connections_to(port):
    return sum(bool(each.raddr) and each.raddr.port == port for each in psutil.Process().net_connections("tcp"))


def connect_pairs(count):
    with socket.create_server(("127.0.0.1", 0)) as server:
        pairs = [(socket.create_connection(server.getsockname()), server.accept()[0]) for _ in range(count)]
    return [*map(list, zip(*pairs, strict=True))]


def read_to_end(stream):
    stream.settimeout(WITHIN_S)
    with stream:
        return b"".join(iter(lambda: stream.recv(2**16), b""))


def test_near_channel_has_one_connection_and_no_thread():
    with open_channels(16) as (dialer, acceptor, port):
        assert (dialer.parallel, acceptor.parallel, count_connections_to(port)) == (None, None, 1)


def test_far_channel_keeps_the_order_of_its_messages_on_one_port(far):
    rng = random.Random(0)
    payloads = [rng.randbytes(rng.choice([0, 1, 5000, 2**16, 2**21])) for _ in range(40)]
    with open_channels(16) as (*ends, port):
        assert count_connections_to(port) == 16
        received = {each: [] for each in ends}
        for each in ends:
            for payload in payloads:
                each.send(MessageKind.PART, payload)

        while any(len(messages) < len(payloads) for messages in received.values()):
            assert any(select.select(ends, [each for each in ends if each.unsent], [], WITHIN_S))
            for each in ends:
                each.flush()
                received[each] += [bytes(payload) for _, payload in each.receive()]
        assert [*received.values()] == [payloads, payloads]
        assert all(each.parallel.num_used > 1 and not each.parallel.has_unsent_bytes for each in ends)
    wait_until(lambda: count_connections_to(port) == 0)


@pytest.mark.thorough
def test_further_connection_without_its_token_is_refused(far):
    listening = socket.create_server(("127.0.0.1", 0))
    with ThreadPoolExecutor() as threads:
        accepting = threads.submit(accept, listening, KEY, 1.0, 2)
        dialer = dial(*listening.getsockname(), KEY, WITHIN_S, 3)  # its second token is unknown to the listener
    with contextlib.closing(dialer), pytest.raises(TimeoutError):
        accepting.result()


def test_bytes_that_were_sent_before_a_close_arrive(far):
    sender, receiver = map(ParallelTcp, connect_pairs(4))
    content = random.Random(0).randbytes(2**24)
    with ThreadPoolExecutor() as threads:
        reading = threads.submit(read_to_end, receiver.socket)
        with sender.socket:
            sender.socket.settimeout(WITHIN_S)
            sender.socket.sendall(content)
    assert reading.result() == content


def test_one_broken_connection_ends_the_stream_at_both_ends(far):
    here, there = connect_pairs(4)
    broken = here.pop()
    one, other = ParallelTcp(here), ParallelTcp(there)
    broken.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    broken.close()
    assert (read_to_end(one.socket), read_to_end(other.socket)) == (b"", b"")


def test_pieces_that_overtake_a_late_one_take_bounded_memory(far):
    (stalled, fast), there = connect_pairs(2)
    receiver, piece = ParallelTcp(there), bytes(2**17)
    fast.settimeout(0.5)
    with contextlib.suppress(TimeoutError):
        for number in range(1, 1024):
            fast.sendall(struct.pack("!QI", number, len(piece)) + piece)
    assert number < 512

    with stalled, fast:
        stalled.sendall(struct.pack("!QI", 0, 5) + b"first")
    assert read_to_end(receiver.socket) == b"first" + (number - 1) * piece


def test_thread_ends_although_the_other_end_never_answers(far, monkeypatch):
    monkeypatch.setattr(parallel_tcp, "_LINGER_S", 0.1)
    here, there = connect_pairs(2)
    earlier = set(threading.enumerate())
    ParallelTcp(here).socket.close()
    wait_until(lambda: set(threading.enumerate()) <= earlier)
    assert [each.fileno() for each in here] == [-1, -1]
    for each in there:
        each.close()


@pytest.mark.parametrize("num_peers", [2, 4, 8, 16, 17, 32, 64])
def test_peer_that_meets_and_serves_all_others_stays_below_the_usual_limit_of_files(num_peers):
    count = count_connections(group_size=2, num_peers=num_peers)
    files_of_a_channel = count + 2  # the socket pair
    assert 2 * (num_peers - 1) * files_of_a_channel < 800
