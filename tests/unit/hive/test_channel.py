"""The encrypted channel between two peers."""

import contextlib
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from ray_gossip.hive.channel import MAX_MESSAGE_BYTES, Channel, MessageKind, accept, dial

KEY, WITHIN_S = b"k" * 16, 5.0


@pytest.fixture
def ends():
    """Yields the two ends of a channel, and their sockets."""
    sockets = socket.socketpair()
    channels = [Channel(each, KEY, is_dialer=index == 0) for index, each in enumerate(sockets)]
    yield channels, sockets
    for channel in channels:
        channel.close()


def test_messages_arrive_in_both_directions(ends):
    (one, other), _ = ends
    values = np.arange(10, dtype=np.float32)
    for sender, receiver in ((one, other), (other, one), (one, other)):
        sender.send(MessageKind.PART, values)
        kind, payload = receiver.receive()
        assert kind == MessageKind.PART
        assert np.array_equal(np.frombuffer(payload, np.float32), values)
    assert one.bytes_sent == 2 * other.bytes_sent


@pytest.mark.parametrize(
    "tamper",
    [
        lambda wire: [b"\x04" + wire[1:]],  # another kind
        lambda wire: [wire[:-1] + bytes([wire[-1] ^ 1])],
        lambda wire: [wire, wire],
        lambda wire: [wire[:1] + b"\xff" * 4],  # 4 GB are announced
    ],
    ids=["kind", "content", "repeated", "endless"],
)
def test_tampered_message_raises_connection_error(tamper):
    here, wire = socket.socketpair()
    with contextlib.closing(Channel(here, KEY, is_dialer=True)) as sender, wire:
        sender.send(MessageKind.PART, b"content")
        pieces = tamper(wire.recv(MAX_MESSAGE_BYTES))
    far, there = socket.socketpair()
    with contextlib.closing(Channel(there, KEY, is_dialer=False)) as receiver, far:
        for piece in pieces:
            far.sendall(piece)
        for _ in pieces[1:]:
            receiver.receive()
        with pytest.raises(ConnectionError):
            receiver.receive()


def test_long_message_counts_as_progress_while_it_arrives():
    here, wire = socket.socketpair()
    with contextlib.closing(Channel(here, KEY, is_dialer=True)) as sender, wire:
        sender.send(MessageKind.PART, bytes(range(200)))
        message = wire.recv(MAX_MESSAGE_BYTES)
    (far, there), into = socket.socketpair(), memoryview(bytearray(200))
    with contextlib.closing(Channel(there, KEY, is_dialer=False)) as receiver, far, ThreadPoolExecutor(1) as thread:
        receiving = thread.submit(receiver.receive, into)
        far.sendall(message[:100])
        deadline = time.monotonic() + WITHIN_S
        while receiver.bytes_received < 100 and time.monotonic() < deadline:
            time.sleep(0.05)
        num_bytes = receiver.bytes_received
        far.sendall(message[100:])
        assert receiving.result(WITHIN_S)[1] is into
    assert (num_bytes, bytes(into)) == (100, bytes(range(200)))


def test_abort_wakes_blocked_receiver(ends):
    (one, _), _ = ends
    threading.Timer(0.1, one.abort).start()
    with pytest.raises(OSError):  # noqa: PT011 - whatever the system calls it
        one.receive()


def test_listener_accepts_only_peer_with_correct_key():
    listening = socket.create_server(("127.0.0.1", 0))
    address, port = listening.getsockname()
    found = []
    accepting = threading.Thread(target=lambda: found.append(accept(listening, KEY, WITHIN_S)))
    accepting.start()
    with socket.create_connection((address, port)) as stranger:
        stranger.sendall(b"GET / HTTP/1.1\r\n\r\n" * 10)
    with pytest.raises(OSError):  # noqa: PT011
        dial(address, port, b"x" * 16, WITHIN_S)
    with contextlib.closing(dial(address, port, KEY, WITHIN_S)) as channel:
        accepting.join(WITHIN_S)
        with contextlib.closing(found[0]):
            channel.send(MessageKind.PART, b"content")
            assert bytes(found[0].receive()[1]) == b"content"
    with pytest.raises(OSError):  # noqa: PT011 - the port is closed by now
        dial(address, port, KEY, WITHIN_S)
