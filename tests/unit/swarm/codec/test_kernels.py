"""The kernels compute what torch does, and the same bits wherever peers must agree."""

import contextlib
import random

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

from ray_gossip.config.gossip import GossipConfig
from ray_gossip.mixing.bit_budget import BIT_WIDTHS
from ray_gossip.state.loop_state import LoopState
from ray_gossip.state.tensors.model_state import ModelState
from ray_gossip.swarm.codec.codec import Codec
from ray_gossip.swarm.codec.fused import FusedCodec
from ray_gossip.swarm.codec.planning import RoundConditions
from ray_gossip.swarm.codec.quantization import (
    BLOCK,
    BlockLayout,
    block_bytes,
    dequantize,
    has_finite_values,
    max_message_bytes,
)
from ray_gossip.swarm.codec.round_result import RoundResult
from ray_gossip.swarm.codec.sketch import ChangeMeter
from ray_gossip.swarm.codec.slice_mean import MeanTask, average
from ray_gossip.swarm.protocol.round_plan import RoundPlan
from tests.unit.swarm.codec.conftest import without_kernels
from tests.unit.swarm.codec.test_quantization import quantized


class Peer:
    """Has taken one step of AdamW from its reference. Each tensor has another decay, and every fourth no gradient."""

    def __init__(self, codec_class, sizes, *, alpha=1.0, dtype=torch.float32):
        noise = torch.Generator().manual_seed(0)
        self.model = model = nn.ParameterList(torch.randn(size, generator=noise).to(dtype) for size in sizes)
        model.register_buffer("statistics", torch.randn(37, generator=noise))
        self.state = LoopState(model, ModelState(model, extra_tensors=["statistics"]))
        self.layout = BlockLayout(sum(sizes) + 37, sum(sizes), tensor_sizes=sizes)
        self.memory = torch.full((max_message_bytes(self.layout.size, len(sizes)),), 255, dtype=torch.uint8)
        self.codec = codec_class(GossipConfig(compression="4bit", alpha=alpha), self.layout)
        self.codec.start(self.read(), num_axes=1, is_shared=True)
        groups = [{"params": [each], "weight_decay": 0.1 * index} for index, each in enumerate(model)]
        self.optimizer = torch.optim.AdamW(groups, 0.1, eps=1.0)
        for index, each in enumerate(model):
            each.grad = None if index % 4 == 3 else torch.randn(each.shape, generator=noise).to(dtype)
        self.optimizer.step()
        self.state.optimizer_steps.record(self.optimizer)

    def read(self):
        values = torch.empty(self.layout.size)
        self.state.read_state(values)
        return values

    def encode(self, format):
        self.codec.planner.choose(0, RoundConditions())
        self.codec.planner.plan = RoundPlan(format, reference_id=1)
        self.codec.encode(self.state, self.memory)
        return self.layout.message(self.memory, format)

    def apply(self, answer, agreed):
        """Returns the bits of the new reference."""
        self.codec.end_round(RoundResult(round=0, outcome="averaged", plan=RoundPlan(agreed, 1)), self.state, answer)
        return self.codec.planner.references[0].values.view(torch.int32)


class RecordedOperations(TorchDispatchMode):
    def __init__(self):
        super().__init__()
        self.operations = []

    def __torch_dispatch__(self, operation, types, args=(), kwargs=None):
        self.operations.append(operation)
        return operation(*args, **kwargs or {})


def draw_formats(draw, layout):
    """Returns a member's format and its group's, which may have fewer bits and a smaller fragment."""
    agreed, format = (layout.whole_format(bits) for bits in sorted(draw.choices([2, 4, *BIT_WIDTHS], k=2)))
    if layout.num_stripes == 1 or draw.random() < 0.5:
        return format, agreed
    first = draw.randrange(layout.num_stripes)
    counts = sorted(draw.choices(range(1, layout.num_stripes + 1), k=2), reverse=True)
    return [
        each._replace(first_stripe=first if count < layout.num_stripes else 0, num_stripes=count)
        for each, count in zip((format, agreed), counts, strict=True)
    ]


def random_message(layout, format):
    memory = torch.zeros(layout.message_bytes(format), dtype=torch.uint8)
    message = layout.message(memory, format)
    message.blocks.copy_(quantized(torch.randn(layout.num_rows, format.num_stripes, BLOCK), format.bits))
    message.others.normal_()
    message.second_moments.uniform_()
    return memory


def as_received(tensor):
    """Returns read-only bytes that are aligned to two bytes only."""
    return memoryview(bytes(2) + tensor.view(torch.uint8).numpy().tobytes())[2:]


def assert_same_but_for_ties(found, expected, bits):
    found, expected = (dequantize(torch.as_tensor(each), bits) for each in (found, expected))
    assert ((found - expected).abs() > 1e-4 * expected.abs().max()).float().mean() < 0.01


@pytest.fixture(params=range(40))
def draw(request):
    torch.manual_seed(request.param)
    return random.Random(request.param)


@pytest.mark.thorough
def test_fused_peer_sends_and_applies_what_torch_peer_does(draw):
    sizes = [draw.choice([1, 64, 9000, 70_000]), *draw.choices([1, 5, 63, 64, 65, 128, 1000], k=draw.randrange(8))]
    options = {"alpha": draw.choice([1.0, 0.3]), "dtype": draw.choice([torch.float32] * 3 + [torch.bfloat16])}
    fused, plain = Peer(FusedCodec, sizes, **options), Peer(Codec, sizes, **options)
    for _ in range(3):
        span = draw.randrange(sum(sizes))
        moments = span, min(sum(sizes), span + sum(sizes) // 20)
        format, agreed = (each._replace(second_moments=moments) for each in draw_formats(draw, plain.layout))
        found, expected = fused.encode(format), plain.encode(format)
        assert_same_but_for_ties(found.blocks, expected.blocks, format.bits)
        torch.testing.assert_close(found.summary, expected.summary, rtol=1e-4, atol=1e-3)
        torch.testing.assert_close((found.others, found.second_moments), (expected.others, expected.second_moments))

        fused.memory.copy_(plain.memory)
        answer = random_message(plain.layout, agreed)
        assert torch.equal(fused.apply(answer, agreed), plain.apply(answer, agreed))
        torch.testing.assert_close(fused.read(), plain.read())
        torch.testing.assert_close(*(each.optimizer.state_dict()["state"] for each in (fused, plain)))


def test_usual_round_runs_no_operation_of_torch():
    peer = Peer(FusedCodec, [100, 1000])
    format = peer.layout.whole_format(4)
    peer.encode(format)
    with RecordedOperations() as recorded:
        peer.encode(format)
        peer.codec.end_round(
            RoundResult(round=0, outcome="averaged", plan=RoundPlan(format, 1)), peer.state, peer.memory
        )
    assert recorded.operations == []


@pytest.mark.parametrize("is_sampled", [False, True])
@pytest.mark.parametrize("value", [torch.nan, -torch.inf, 3e38])
@pytest.mark.parametrize("name", ["0", "1", "statistics"])
def test_summary_is_finite_exactly_if_state_is_also_outside_the_fragment(name, value, is_sampled):
    peer = Peer(FusedCodec, [12_800, 3])
    getattr(peer.model, name).data[-2:] = value
    message = peer.encode(peer.layout.whole_format(4)._replace(num_stripes=1, is_sampled=is_sampled))
    assert message.summary[0].isfinite() == np.isfinite(value)


def test_round_writes_to_tensors_that_were_replaced_during_it():
    peer = Peer(FusedCodec, [1000])
    format = peer.layout.whole_format(4)._replace(second_moments=(0, 50))
    peer.encode(format)
    parameter, state = peer.model[0], peer.optimizer.state[peer.model[0]]
    old = parameter.data, state["exp_avg_sq"]
    before = [each.clone() for each in old]
    parameter.data, state["exp_avg_sq"] = (each.clone() for each in old)
    peer.apply(random_message(peer.layout, format), format)
    assert all(map(torch.equal, old, before))
    assert not any(map(torch.equal, (parameter, state["exp_avg_sq"]), before))


def test_fused_mean_of_blocks_equals_that_of_torch(draw):
    layout, count, num_rows = BlockLayout(30_000, 30_000), draw.randint(1, 6), draw.randint(20, 40)
    format, agreed = draw_formats(draw, layout)
    shape, part_bits = (num_rows, agreed.num_stripes), draw.choices([format.bits, agreed.bits], k=count)
    trains = torch.rand(*shape, 1) < 0.9
    parts = [as_received(quantized((torch.randn(*shape, BLOCK) + 0.5) * trains, bits)) for bits in part_bits]
    task = MeanTask(
        "none",
        weights=draw.choices([1.0, 0.3, 32.0], k=count),
        part_bits=part_bits,
        bits=agreed.bits,
        stripe_ranges=[*layout.stripe_ranges(agreed)],
    )
    earlier, answers, exact = 0.1 * torch.randn(num_rows, layout.num_stripes, BLOCK), [], []
    for context in (contextlib.nullcontext(), without_kernels()):
        residual, answer = earlier.clone(), torch.empty(*shape, block_bytes(agreed.bits), dtype=torch.uint8)
        with context:
            average(task._replace(residual=residual.numpy() if agreed.bits < 32 else None), parts, answer.numpy())
        for stripes, positions in task.stripe_ranges:
            residual[:, stripes] += dequantize(answer, agreed.bits)[:, positions]
        answers.append(answer)
        exact.append(residual)
    assert_same_but_for_ties(*answers, agreed.bits)
    torch.testing.assert_close(*exact)


@pytest.mark.usefixtures("each_arithmetic")
@pytest.mark.parametrize("size", [1, 16, 1003])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_mean_of_floats_is_weighted_and_keeps_equal_values(dtype, size):
    values, weights = torch.randn(3, size).to(dtype), torch.tensor([0.1, 3.0, 7.0], dtype=torch.float64)
    values[:, ::2] = values[0, ::2].clone()
    answer = torch.empty(size, 1, dtype=dtype)
    average(MeanTask("none", weights.tolist()), [*map(as_received, values)], answer.view(torch.uint8).numpy())
    torch.testing.assert_close(answer[:, 0], (weights @ values.double() / weights.sum()).to(dtype))
    assert torch.equal(answer[::2, 0], values[0, ::2])


@pytest.mark.usefixtures("each_arithmetic")
@pytest.mark.parametrize("last_word", [0x7F80, 0xFF80, 0x7FC0, 0x7FFF, 0xFFFF], ids=hex)
@pytest.mark.parametrize("bits", BIT_WIDTHS)
def test_part_that_is_not_finite_gives_answer_that_is_not_finite(bits, last_word):
    parts = quantized(torch.randn(2, 5, 1, BLOCK), bits)
    parts.numpy().view(np.uint16)[1, 4, 0, -1] = last_word
    answer = np.zeros(parts.shape[1:], np.uint8)
    for weight in (1.0, 0.0):
        task = MeanTask("none", [1.0, weight], [bits] * 2, bits)
        average(task, [*map(as_received, parts)], answer)
        assert has_finite_values(answer[:4])
        assert not has_finite_values(answer)


def test_fused_measurement_of_change_equals_that_of_torch(draw):
    size = draw.choice([100, 20_000, 140_000])
    layout = BlockLayout(size, size)
    format, agreed = draw_formats(draw, layout)
    format = format._replace(is_sampled=draw.random() < 0.7)
    meter, arguments = (
        ChangeMeter(layout),
        (random_message(layout, format), format, random_message(layout, agreed), agreed),
    )
    found = meter.measure(*arguments)
    with without_kernels():
        expected = meter.measure(*arguments)
    torch.testing.assert_close(found, expected, rtol=1e-4, atol=1e-3)
    assert (found.sketch is not None) == format.is_sampled
    assert found.norm == pytest.approx((2 * layout.num_rows * agreed.num_stripes * BLOCK) ** 0.5, rel=0.25)
