"""The parts of a download travel over a direct channel, and go back to libp2p if that ends."""

import asyncio
import socket

import pytest
import torch

from ray_gossip.swarm.link.ipc import StateTransfer
from ray_gossip.swarm.network import downloader
from ray_gossip.swarm.network.channel import Channel
from ray_gossip.swarm.network.download_channels import serve_parts
from tests.unit.swarm.network.local_donors import RECEIVER, DonorStub, download, downloader_for

SIZE = 1_000_000


@pytest.mark.parametrize("breaks_after_chunks", [None, 0, 5])
def test_each_byte_travels_once_whether_or_not_the_channel_breaks(breaks_after_chunks, monkeypatch):
    monkeypatch.setattr(downloader, "_PART_S", 0.0)  # small parts, as on a slow link
    monkeypatch.setattr(downloader, "_FAR_PART_S", 0.0)
    donor = DonorStub(StateTransfer(local_step=3, state=torch.randn(SIZE)))
    direct_bytes, serving = [], []

    async def connect(_):
        ends = socket.socketpair()
        for each in ends:
            each.setblocking(False)
        here, there = (Channel(each, b"k" * 16, is_dialer=each is ends[0]) for each in ends)

        async def send_part(request):
            async for chunk in donor.donor.send_part(RECEIVER, request):
                if len(serving) == 1 and len(direct_bytes) == breaks_after_chunks:
                    there.abort()
                    return
                direct_bytes.append(len(chunk))
                yield chunk

        serving.append(asyncio.create_task(serve_parts(there, send_part)))
        channels.append(here)
        return here

    channels = []
    arrived = download(donor, downloader=downloader_for(donor, connect=connect))
    for each in channels:
        each.close()

    assert torch.equal(arrived.state, donor.model.state)
    assert sum(direct_bytes) + donor.sent_bytes["parameters"] == 4 * SIZE
    assert sum(direct_bytes) > 0.9 * 4 * SIZE
    assert len(serving) == (1 if breaks_after_chunks is None else 2)
