"""Real donors and downloads in one process, joined by a stub in place of libp2p."""

import asyncio
import contextlib
import math
from collections import Counter
from concurrent.futures import Future

import torch
from hivemind.p2p import P2PHandlerError
from hivemind.proto.averaging_pb2 import DownloadData

from ray_gossip.errors import SwarmError
from ray_gossip.swarm.codec.quantization import BlockLayout
from ray_gossip.swarm.link.ipc import FailedDownload
from ray_gossip.swarm.network.donor import Donor
from ray_gossip.swarm.network.download_channels import DownloadChannels
from ray_gossip.swarm.network.downloader import Downloader
from ray_gossip.swarm.network.state_transfer import ModelDownload
from ray_gossip.swarm.protocol.answer_log import AnswerLog
from ray_gossip.swarm.protocol.messages import AnswersRequest, OfferRequest, PartRequest, from_wire
from tests.unit.fake_network import answered
from tests.unit.members import joined_peer, member

RECEIVER = "receiver"


class DonorStub:
    """Calls a real `Donor`. Its trainer gives `model`, which may be a future."""

    def __init__(self, model, layout=None, *, layout_digest=""):
        self.model = model
        self.layout = layout or BlockLayout(len(model.state), len(model.state))
        self.donor = Donor(
            joined_peer(member("donor")),
            AnswerLog(download_bytes=2**30, max_bytes=2**30),
            self.layout,
            layout_digest=layout_digest,
            request_model=lambda _: self.model if isinstance(self.model, Future) else answered(self.model),
        )
        self.donor.shares_state = True
        self.sent_bytes = Counter()  # by section

        # Faults:
        self.dies_after_bytes = math.inf
        self.delay_s = lambda chunk: 0.0
        self.alter = lambda chunk: chunk  # None ends the stream

    async def rpc_download_state(self, request):
        return self._stream(self.donor.offer(RECEIVER, from_wire(OfferRequest, request.gather)))

    async def rpc_list_answers(self, request):
        return self._stream(self.donor.list_answers(RECEIVER, from_wire(AnswersRequest, request.gather)))

    async def rpc_download_part(self, request):
        part = from_wire(PartRequest, request.gather)
        return self._stream(self.donor.send_part(RECEIVER, part), part.section)

    async def rpc_release_state(self, request, **_):
        self._check_alive()
        self.donor.release(RECEIVER)

    def _check_alive(self):
        if self.sent_bytes.total() >= self.dies_after_bytes:
            raise ConnectionError("nobody is there")

    async def _stream(self, messages, section=None):
        try:
            async with contextlib.aclosing(messages):
                async for message in messages:
                    self._check_alive()
                    if section is None:
                        yield DownloadData(metadata=message)
                        continue

                    await asyncio.sleep(self.delay_s(message))
                    chunk = self.alter(message)
                    if chunk is None:
                        return
                    self.sent_bytes[section] += len(chunk)
                    yield DownloadData(metadata=chunk)
        except SwarmError as error:
            raise P2PHandlerError(f"the call has failed: {error}") from None


class ScriptedStub:
    """Answers a request for an offer with these messages, and sends no part."""

    def __init__(self, messages):
        self.layout = BlockLayout(100, 100)
        self._messages = messages

    async def rpc_download_state(self, request):
        return (DownloadData(metadata=await asyncio.sleep(0, each)) for each in self._messages)

    async def rpc_download_part(self, request):
        raise ConnectionError("nobody is there")

    async def rpc_release_state(self, request, **_):
        pass


def downloader_for(*stubs, connect=lambda donor: asyncio.sleep(0)):
    """Returns a downloader for which the stubs have the peer ids "0", "1" and so on."""
    return Downloader(lambda peer_id: stubs[int(peer_id)], stubs[0].layout, DownloadChannels(connect))


def download(*stubs, axis=None, is_whole=True, downloader=None, **options):
    """Asks the stubs in their order. Returns a model, or the reason why none has arrived."""
    defaults = {"own_id": RECEIVER, "own_state": torch.full([stubs[0].layout.size], -7.0), "layout_digest": ""}
    running = ModelDownload(downloader or downloader_for(*stubs), OfferRequest(axis, is_whole), **defaults | options)
    model = asyncio.run(running.run([str(index) for index in range(len(stubs))]))
    return model.reason if isinstance(model, FailedDownload) else model
