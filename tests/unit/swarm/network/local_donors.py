"""Real donors and downloads in one process, joined by channels on socket pairs."""

import asyncio
import contextlib
import math
import socket
from collections import Counter
from concurrent.futures import Future

import torch

from ray_gossip.swarm.codec.quantization import BlockLayout
from ray_gossip.swarm.link.ipc import FailedDownload
from ray_gossip.swarm.network.channel import Channel
from ray_gossip.swarm.network.donor import Donor
from ray_gossip.swarm.network.download_channels import answer_requests
from ray_gossip.swarm.network.downloader import Downloader
from ray_gossip.swarm.network.state_transfer import ModelDownload
from ray_gossip.swarm.protocol.answer_log import AnswerLog
from ray_gossip.swarm.protocol.messages import OfferRequest, PartRequest
from tests.unit.fake_network import answered
from tests.unit.members import joined_peer, member

RECEIVER = "receiver"


class Stub:
    def __init__(self):
        self.serving = []  # a task for each channel
        self.channels = []

    async def connect(self):
        ends = socket.socketpair()
        for each in ends:
            each.setblocking(False)
        here, there = (Channel(each, b"k" * 16, is_dialer=each is ends[0]) for each in ends)
        self.serving.append(asyncio.create_task(self._serve(there)))
        self.channels += here, there
        return here


class DonorStub(Stub):
    """Runs a real `Donor`. Its trainer gives `model`, which may be a future."""

    def __init__(self, model, layout=None, *, layout_digest=""):
        super().__init__()
        self.model = model
        self.layout = layout or BlockLayout(len(model.state), len(model.state))
        self.donor = Donor(
            joined_peer(member("donor")),
            AnswerLog(download_bytes=2**30, max_bytes=2**30),
            self.layout,
            layout_digest=layout_digest,
            request_model=lambda _: self.model if isinstance(self.model, Future) else answered(self.model),
        )
        self._reply, self.donor._reply = self.donor._reply, self._reply_with_faults
        self.sent_bytes = Counter()  # by section
        # Faults:
        self.dies_after_bytes = math.inf
        self.delay_s = lambda chunk: 0.0
        self.alter = lambda chunk: chunk  # None ends the reply

    async def _serve(self, channel):
        await self.donor.serve(RECEIVER, channel)

    async def _reply_with_faults(self, receiver, request):
        async with contextlib.aclosing(self._reply(receiver, request)) as messages:
            async for message in messages:
                if self.sent_bytes.total() >= self.dies_after_bytes:
                    raise ConnectionError("nobody is there")
                if not isinstance(request, PartRequest):
                    yield message
                    continue
                await asyncio.sleep(self.delay_s(message))
                if (chunk := self.alter(message)) is None:
                    return
                self.sent_bytes[request.section] += len(chunk)
                yield chunk


class ScriptedStub(Stub):
    """Answers a request for an offer with these messages, and sends no part."""

    def __init__(self, messages):
        super().__init__()
        self.layout = BlockLayout(100, 100)
        self._messages = messages

    async def _serve(self, channel):
        await answer_requests(channel, self._reply)

    async def _reply(self, request):
        if not isinstance(request, OfferRequest):
            raise ConnectionError("nobody is there")
        for each in self._messages:
            yield await asyncio.sleep(0, each)


def downloader_for(*stubs):
    """Returns a downloader for which the stubs have the peer ids "0", "1" and so on."""
    return Downloader(lambda peer_id: stubs[int(peer_id)].connect(), stubs[0].layout)


def run(coroutine, stubs):
    """Runs a coroutine in an event loop of its own, with which all channels end."""
    try:
        return asyncio.run(coroutine)
    finally:
        for stub in stubs:
            while stub.channels:
                stub.channels.pop().close()


def download(*stubs, axis=None, is_whole=True, downloader=None, **options):
    """Asks the stubs in their order. Returns a model, or the reason why none has arrived."""
    defaults = {"own_id": RECEIVER, "own_state": torch.full([stubs[0].layout.size], -7.0), "layout_digest": ""}
    running = ModelDownload(downloader or downloader_for(*stubs), OfferRequest(axis, is_whole), **defaults | options)
    model = run(running.run([str(index) for index in range(len(stubs))]), stubs)
    return model.reason if isinstance(model, FailedDownload) else model
