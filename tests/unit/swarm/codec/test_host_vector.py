"""The network process computes the same bits on a plain vector as the trainer's codec does on its blocks."""

import pytest
import torch

from ray_gossip.config.gossip import GossipConfig
from ray_gossip.swarm.codec import rank_rows
from ray_gossip.swarm.codec.host_vector import add_answer, write_blocks
from ray_gossip.swarm.codec.quantization import BLOCK, quantize
from ray_gossip.swarm.codec.reference import BasisSource
from ray_gossip.swarm.codec.round_result import MissedRound, RoundResult
from ray_gossip.swarm.protocol.round_plan import NO_REFERENCE, RoundPlan
from tests.unit.swarm.codec.local_swarm import LocalPeer

pytestmark = pytest.mark.usefixtures("each_arithmetic")


@pytest.fixture(params=[(1,), (20_001,), (3, BLOCK, 9_999, 1, BLOCK + 1, 12_345)], ids=str)
def peer(request, monkeypatch):
    monkeypatch.setattr(rank_rows, "values_at_a_time", lambda device: 3000)  # several chunks
    torch.manual_seed(0)
    weights = [torch.randn(size) for size in request.param]
    weights[-1][::7] = -0.0
    return LocalPeer(GossipConfig(compression="4bit"), weights, num_peers=2, is_shared=True)


def reference_of(peer):
    values = torch.empty(peer.layout.num_parameters)
    peer.codec.read_blocks(peer.references[0].values, out=values)
    return values


def apply_answer(peer, reference_id, format):
    result = RoundResult(round=0, outcome="averaged", is_fetched=True, plan=RoundPlan(format, reference_id=5))
    peer.codec.apply_missed_round(MissedRound(0, reference_id, result, 0), peer.answer)


@pytest.mark.parametrize("bits", [2, 4, 8, 16, 32])
def test_answer_moves_a_vector_to_the_bits_of_the_codec(peer, bits):
    layout = peer.layout
    last = layout.num_stripes - 1
    for first, count in [(last, max(1, last)), (last // 2, 1), (0, last + 1)]:  # the first wraps around
        format = layout.whole_format(bits)._replace(first_stripe=first, num_stripes=count)
        quantize(torch.randn(layout.num_rows, count, BLOCK), bits, out=layout.split_message(peer.answer, format).blocks)
        before = reference_of(peer)
        apply_answer(peer, peer.references[0].id, format)
        after = reference_of(peer)
        assert not torch.equal(before, after)
        add_answer(layout, before, BasisSource(), format, peer.answer)
        assert torch.equal(before.view(torch.int32), after.view(torch.int32))


def test_downloaded_reference_reaches_the_codec_with_all_its_bits(peer):
    layout, format, values = peer.layout, peer.layout.whole_format(32), 3 * reference_of(peer)
    write_blocks(layout, values, 32, out=layout.split_message(peer.answer, format).blocks)
    apply_answer(peer, NO_REFERENCE, format)
    assert torch.equal(reference_of(peer).view(torch.int32), values.view(torch.int32))
