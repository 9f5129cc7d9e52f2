"""The handler of streaming RPCs, on in-memory streams."""

import asyncio
from types import SimpleNamespace

import pytest
from hivemind.p2p import P2P
from hivemind.proto.averaging_pb2 import AVERAGED_PART, CANCELLED, AveragingData

import ray_gossip.hive.streams  # noqa: F401

MANY = 50  # messages: more than the handler prefetches


class Written:
    """A stream writer that collects its content."""

    def __init__(self):
        self.content, self.is_closed = b"", False

    def write(self, content):
        self.content += content

    async def drain(self):
        pass

    def close(self):
        self.is_closed = True


async def answers_to(handler, *, num_messages=MANY, is_closed=False):
    """Returns the answers that a caller gets after sending `num_messages`. Raises TimeoutError if they never end."""
    registered = []

    async def add(name, handle, balanced):
        registered.append(handle)

    peer = SimpleNamespace(peer_id="here", add_binary_stream_handler=add)
    await P2P._add_protobuf_stream_handler(peer, "name", handler, AveragingData)
    sent, heard = Written(), Written()
    for number in range(num_messages):
        await P2P.send_protobuf(AveragingData(weight=number), sent)
    reader = asyncio.StreamReader()
    reader.feed_data(sent.content)
    if is_closed:
        reader.feed_eof()
    await asyncio.wait_for(registered[0](SimpleNamespace(peer_id="there"), reader, heard), 1.0)
    assert heard.is_closed
    answers = asyncio.StreamReader()
    answers.feed_data(heard.content)
    answers.feed_eof()
    found = []
    while not answers.at_eof():
        answer, error = await P2P.receive_protobuf(AveragingData, answers)
        found.append(error.message if answer is None else answer.code)
    return found


async def reads_one(stream, context):
    await anext(stream)
    await asyncio.sleep(0.05)  # the prefetch queue fills up meanwhile
    yield AveragingData(code=CANCELLED)


@pytest.mark.usefixtures("uvloop_policy")
def test_a_stream_ends_with_its_answer_despite_unread_requests():
    assert asyncio.run(answers_to(reads_one)) == [CANCELLED]


@pytest.mark.usefixtures("uvloop_policy")
def test_the_caller_gets_the_error_of_a_handler():
    async def fails(stream, context):
        yield AveragingData(code=AVERAGED_PART)
        raise ValueError("no such model")

    assert asyncio.run(answers_to(fails)) == [AVERAGED_PART, "no such model"]


@pytest.mark.usefixtures("uvloop_policy")
def test_a_handler_ends_when_the_caller_has_gone():
    ended = []

    async def waits(stream, context):
        try:
            yield AveragingData(code=AVERAGED_PART)
            await asyncio.Event().wait()
        finally:
            ended.append(True)

    assert asyncio.run(answers_to(waits, num_messages=1, is_closed=True)) == [AVERAGED_PART]
    assert ended == [True]
