"""The encrypted channel between two peers."""

import contextlib
import select
import socket
import threading

import numpy as np
import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from ray_gossip.swarm.network.channel import MAX_MESSAGE_BYTES, Channel, MessageKind, accept, dial

KEY, WITHIN_S = b"k" * 16, 5.0


def next_message(channel):
    assert select.select([channel], [], [], WITHIN_S)[0]
    (message,) = channel.receive()
    return message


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
        sender.send(MessageKind.PART, values.tobytes())
        ((kind, payload),) = receiver.receive()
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
        for piece in pieces[:-1]:
            far.sendall(piece)
            receiver.receive()
        far.sendall(pieces[-1])
        with pytest.raises(ConnectionError):
            receiver.receive()


@pytest.mark.parametrize("piece_bytes", [1, 4, 100, 230])
def test_messages_arrive_and_count_as_progress_however_the_stream_is_cut(piece_bytes):
    payloads, received = [bytes(range(200)), b"", b"last"], []
    (here, wire), (far, there) = socket.socketpair(), socket.socketpair()
    with here, wire, far, there:
        sender, receiver = Channel(here, KEY, is_dialer=True), Channel(there, KEY, is_dialer=False)
        for payload in payloads:
            sender.send(MessageKind.PART, payload)
        stream = wire.recv(MAX_MESSAGE_BYTES)
        there.setblocking(False)
        for begin in range(0, len(stream), piece_bytes):
            far.sendall(stream[begin : begin + piece_bytes])
            received += receiver.receive() + receiver.receive()
            assert receiver.bytes_received == min(len(stream), begin + piece_bytes)
    assert [bytes(payload) for _, payload in received] == payloads


def test_each_direction_changes_its_key_before_the_limit(ends, monkeypatch):
    monkeypatch.setattr("ray_gossip.swarm.network.channel._MESSAGES_PER_KEY", 2)
    keys = set()
    monkeypatch.setattr("ray_gossip.swarm.network.channel.AESGCM", lambda key: keys.add(key) or AESGCM(key))
    for sender, receiver in (ends[0], ends[0][::-1]):
        for number in range(10):
            sender.send(MessageKind.PART, bytes([number]) * 400)
            assert next_message(receiver)[1] == bytes([number]) * 400
    assert len(keys) == 2 * 5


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
            assert bytes(next_message(found[0])[1]) == b"content"
    with pytest.raises(OSError):  # noqa: PT011 - the port is closed by now
        dial(address, port, KEY, WITHIN_S)
