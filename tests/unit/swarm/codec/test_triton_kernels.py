"""The Triton kernels compute what torch does, and the same bits wherever peers must agree.

Each `check_` function runs in another process: on a GPU if the machine has one, and otherwise in Triton's interpreter,
which must be chosen before Triton is imported.
"""

import copy
import functools
import importlib.util
import os
import random

import numpy as np
import pytest
import torch
from torch import nn

from ray_gossip.config.gossip import GossipConfig
from ray_gossip.mixing.bit_budget import BIT_WIDTHS
from ray_gossip.state.loop_state import LoopState
from ray_gossip.state.optimizers.optimizer_group import SecondMoment
from ray_gossip.state.tensors.host_link import DeviceLink, HostLink, HostLinkError
from ray_gossip.state.tensors.model_state import ModelState
from ray_gossip.state.training_state import StateShape
from ray_gossip.swarm.codec import device_kernels
from ray_gossip.swarm.codec.codec import Codec
from ray_gossip.swarm.codec.device_kernels import DeviceKernels
from ray_gossip.swarm.codec.device_rounds import DeviceRounds
from ray_gossip.swarm.codec.fused import FusedCodec
from ray_gossip.swarm.codec.gradient_codec import GradientCodec
from ray_gossip.swarm.codec.kernel_check import load_kernels
from ray_gossip.swarm.codec.planning import RoundConditions
from ray_gossip.swarm.codec.quantization import BlockLayout, BlockSketch, dequantize_gradients
from ray_gossip.swarm.codec.round_result import RoundResult
from ray_gossip.swarm.link.shared_memory import SharedBuffers
from ray_gossip.swarm.protocol.round_plan import RoundPlan
from tests import simulated_device
from tests.unit.swarm.codec.conftest import without_kernels
from tests.unit.swarm.codec.test_kernels import assert_same_but_for_ties, random_message

pytestmark = [pytest.mark.thorough, pytest.mark.skipif(not importlib.util.find_spec("triton"), reason="needs Triton")]

CPU = torch.device("cpu")
DEVICE = torch.device("cuda", 0) if torch.cuda.is_available() else CPU
DTYPES = [torch.float32, torch.bfloat16]


@pytest.fixture(scope="module")
def with_triton():
    def environment():
        interpreter = {"TRITON_INTERPRET": "1"} if DEVICE == CPU else {}
        return os.environ | interpreter | {"OMP_NUM_THREADS": "1"}

    with simulated_device.process(environment=environment) as call:
        yield functools.partial(call, run_check)


def run_check(check, *arguments):
    """The CPU's kernels must not stand in for those of Triton, or for torch."""
    torch.manual_seed(0)
    with without_kernels(), np.errstate(all="ignore"), torch.no_grad():
        check(*arguments)


def make_model(dtype):
    """Its tensors end within a block and within a tile. One is not aligned, and two are stored with channels last."""
    model = nn.Sequential(nn.Conv2d(7, 11, (3, 5)), nn.BatchNorm2d(11), nn.Conv3d(2, 3, 2), nn.Linear(75, 17))
    model.register_parameter("scalar", nn.Parameter(torch.randn(())))
    model.register_parameter("shifted", nn.Parameter(torch.randn(1100)))
    model[1].running_mean.normal_()
    return model.to(dtype)


def place(model, device):
    model = copy.deepcopy(model).to(device)
    model[0].to(memory_format=torch.channels_last)
    model[2].to(memory_format=torch.channels_last_3d)
    model.shifted.data = torch.cat([model.shifted[:1], model.shifted])[1:]
    return model


def open_link(memory, device):
    return HostLink() if device == CPU else DeviceLink(device, memory.whole, trial=memory.trial)


def bits_of(tensor):
    return tensor.cpu().contiguous().view(-1).view(torch.uint8)


class Peer:
    """Has taken two steps of AdamW from its reference. One tensor has no gradient, and so no second moment."""

    def __init__(self, model, *, has_kernels, alpha=1.0, has_reference=True, **options):
        device = DEVICE if has_kernels else CPU
        self.model = model = place(model, device)
        self.state = LoopState(model, ModelState(model))
        shape = StateShape.from_model_state(self.state.averaged)
        self.layout, self.memory = BlockLayout.from_shape(shape, 3), SharedBuffers.from_shape(shape)
        self.codec = (FusedCodec if has_kernels else Codec)(GossipConfig(compression="4bit", alpha=alpha), self.layout)
        self.codec.start(self.read(), num_axes=1, is_shared=has_reference)
        self.link = open_link(self.memory, device)
        self.codec.move_to(self.link)
        if has_kernels:
            kernels = DeviceKernels(self.layout, self.link, self.layout.max_message_bytes(32) + 2 * self.layout.size)
            kernels.sent.fill_(255)
            self.codec.device_rounds = DeviceRounds(kernels)

        # The steps only create the optimizer's state. They would round differently on a GPU.
        self.optimizer = torch.optim.AdamW(model.parameters(), 0.0, **options)
        for parameter in [*model.parameters()][:-1]:
            parameter.grad = torch.zeros_like(parameter)
        self.optimizer.step()
        self.optimizer.step()
        self.state.optimizer_steps.record(self.optimizer)
        self.train(seed=0)

    def train(self, seed):
        noise = torch.Generator().manual_seed(seed)
        for parameter in self.model.parameters():
            parameter.copy_(parameter.cpu() + 0.001 * torch.randn(parameter.shape, generator=noise))
        for moment in self.second_moments():
            moment.copy_(0.001 * torch.rand(moment.shape, generator=noise))

    def second_moments(self):
        return [each["exp_avg_sq"] for each in self.optimizer.state.values() if each]

    def read(self):
        values = torch.empty(self.layout.size)
        self.state.read_state(values)
        return values

    def encode(self, format):
        self.codec.planner.choose(0, RoundConditions())
        self.codec.planner.plan = RoundPlan(format, reference_id=1)
        self.memory.message.fill_(255)
        self.codec.encode(self.state, self.memory.message)
        self.link.mark_queued_work()()
        return self.layout.message(self.memory.message, format)

    def apply(self, answer, agreed):
        self.memory.answer[: len(answer)] = answer
        result = RoundResult(round=0, outcome="averaged", plan=RoundPlan(agreed, 1))
        self.codec.end_round(result, self.state, self.memory.answer)


def compare_round(fused, plain, format, agreed, *, uses_kernels=True):
    found, expected = fused.encode(format), plain.encode(format)
    assert_same_but_for_ties(found.blocks, expected.blocks, format.bits)
    num_written = None if format.is_sampled else 1
    torch.testing.assert_close(found.summary[:num_written], expected.summary[:num_written], rtol=1e-4, atol=1e-3)
    torch.testing.assert_close(found.others, expected.others, rtol=0, atol=0)
    torch.testing.assert_close(found.second_moments, expected.second_moments)

    plain.memory.message.copy_(fused.memory.message)
    if uses_kernels:  # torch would read the message from the host
        fused.memory.message.fill_(255)
    answer = random_message(plain.layout, agreed)
    fused.apply(answer, agreed)
    plain.apply(answer, agreed)
    assert torch.equal(*(bits_of(each.codec.planner.references[0].values) for each in (fused, plain)))
    torch.testing.assert_close(fused.read(), plain.read(), rtol=0, atol=0)
    rtol = 0.01 if fused.model.scalar.dtype == torch.bfloat16 else 1e-4
    torch.testing.assert_close(
        [each.cpu() for each in fused.second_moments()], plain.second_moments(), rtol=rtol, atol=1e-6
    )


def make_pair(dtype, **options):
    model = make_model(dtype)
    return Peer(model, has_kernels=True, **options), Peer(model, has_kernels=False, **options)


def check_weights(bits, dtype):
    draw, alpha = random.Random(bits), 0.3 if bits in (2, 16) else 1.0
    fused, plain = make_pair(dtype, alpha=alpha, fused=bits in (4, 16))
    layout = plain.layout
    whole = layout.whole_format(bits)._replace(second_moments=(draw.randrange(1200), layout.num_parameters - 7))
    compare_round(fused, plain, whole, whole)
    assert all(map(torch.equal, (each.cpu() for each in fused.model.parameters()), plain.model.parameters()))
    if alpha == 1:
        assert 0 < (fused.model[1].running_var == 1).sum() < 11, "only those that would be negative keep their value"

    # A fragment that wraps around, of which the group takes less, and with fewer bits.
    fused.train(seed=1)
    plain.train(seed=1)
    fragment = layout.whole_format(bits)._replace(first_stripe=2, num_stripes=2, is_sampled=False)
    fewer_bits = draw.choice([each for each in BIT_WIDTHS if each <= bits])
    agreed = fragment._replace(bits=fewer_bits, num_stripes=2 if bits in (4, 16) else 1)
    compare_round(fused, plain, fragment, agreed)


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
@pytest.mark.parametrize("bits", BIT_WIDTHS)
def test_peer_with_kernels_sends_and_applies_what_torch_does(with_triton, bits, dtype):
    with_triton(check_weights, bits, dtype)


def check_round_without_reference():
    fused, plain = make_pair(torch.float32, has_reference=False)
    whole = plain.layout.whole_format(32)
    compare_round(fused, plain, whole, whole._replace(first_stripe=1, num_stripes=1))


def check_sketch_of_a_sample_of_the_blocks():
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(BlockSketch.__init__.__kwdefaults__, "max_blocks", 20)  # as if the model were large
        fused, plain = make_pair(torch.float32)
    assert plain.codec.rows.sketch.stride > 1
    format = plain.layout.whole_format(4)
    torch.testing.assert_close(fused.encode(format).summary, plain.encode(format).summary, rtol=1e-4, atol=1e-3)


def check_amsgrad_takes_torch_for_second_moments():
    fused, plain = make_pair(torch.float32, amsgrad=True)
    format = plain.layout.whole_format(4)._replace(second_moments=(1000, 3500))
    compare_round(fused, plain, format, format)


def check_steps_that_the_device_counts():
    fused, plain = make_pair(torch.float32, fused=True)
    format = plain.layout.whole_format(4)._replace(second_moments=(1000, 3500))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(SecondMoment, "is_counted_on_host", False)  # also in the interpreter
        compare_round(fused, plain, format, format)


def check_other_strides_take_torch_and_new_memory_is_found():
    fused, plain = make_pair(torch.bfloat16)
    format, weight = plain.layout.whole_format(4), fused.model[3].weight
    compare_round(fused, plain, format, format)
    weight.data = weight.t().contiguous().t()
    compare_round(fused, plain, format, format, uses_kernels=False)
    weight.data = weight.contiguous()
    compare_round(fused, plain, format, format)
    for peer in (fused, plain):
        peer.state.write_state(peer.read())  # drops the remainders
    compare_round(fused, plain, format, format)


def check_summary_is_finite_exactly_if_state_is():
    peer = Peer(make_model(torch.float32), has_kernels=True)
    format = peer.layout.whole_format(4)._replace(num_stripes=1)
    weight, mean = peer.model[3].bias, peer.model[1].running_mean
    for tensor, value, is_sampled in [(weight, torch.nan, False), (mean, -torch.inf, True), (weight, 3e38, True)]:
        tensor[-2:] = value
        assert peer.encode(format._replace(is_sampled=is_sampled)).summary[0].isfinite() == np.isfinite(value)
        tensor.zero_()


@pytest.mark.parametrize(
    "check",
    [
        check_round_without_reference,
        check_sketch_of_a_sample_of_the_blocks,
        check_amsgrad_takes_torch_for_second_moments,
        check_steps_that_the_device_counts,
        check_other_strides_take_torch_and_new_memory_is_found,
        check_summary_is_finite_exactly_if_state_is,
    ],
)
def test_rarer_rounds(with_triton, check):
    with_triton(check)


class GradientPeer:
    def __init__(self, model, *, has_kernels):
        device = DEVICE if has_kernels else CPU
        self.model = place(model, device)
        state = LoopState(self.model, ModelState(self.model))
        shape = StateShape.from_model_state(state.averaged, has_gradients=True)
        self.layout, self.memory = BlockLayout.from_shape(shape), SharedBuffers.from_shape(shape)
        self.codec = GradientCodec(state.gradients, self.layout)
        if has_kernels:
            link = open_link(self.memory, device)
            self.kernels = DeviceKernels(self.layout, link, self.layout.max_message_bytes(32))
            self.codec.move_to(link, self.kernels)

    def encode(self, format, *, seed):
        """Each step has new tensors. One gradient is missing, some values are 0, and the first step has a spike."""
        noise = torch.Generator().manual_seed(seed)
        for index, parameter in enumerate(self.model.parameters()):
            values = torch.randn(parameter.shape, generator=noise).relu() - 0.5 * (index % 2)
            values *= 1e4 if (seed, index) == (0, 2) else 1
            parameter.grad = None if index == 3 + seed else torch.empty_like(parameter).copy_(values)
        self.codec.encode(format, self.memory.message)
        self.codec.link.mark_queued_work()()
        self.codec.keep_residual()
        return self.layout.message(self.memory.message, format)

    def decode(self, format, answer):
        self.memory.answer.copy_(answer)
        self.codec.decode(format, self.memory.answer)
        return [bits_of(each.grad) for each in self.model.parameters() if each.grad is not None]


def check_gradients(bits, dtype):
    model = make_model(dtype)
    fused, plain = GradientPeer(model, has_kernels=True), GradientPeer(model, has_kernels=False)
    format = plain.layout.whole_format(bits, "gradients")
    for seed in range(2):
        found, expected = fused.encode(format, seed=seed), plain.encode(format, seed=seed)
        assert (found.blocks != expected.blocks).float().mean() < 0.01
        if bits < 32:
            exact = [
                peer.codec._residual.cpu() + dequantize_gradients(each.blocks, bits)
                for peer, each in ((fused, found), (plain, expected))
            ]
            torch.testing.assert_close(*exact, rtol=1e-5, atol=1e-2 if seed == 0 else 1e-5)
            plain.codec._residual.copy_(fused.codec._residual)

    decoded = [peer.decode(format, plain.memory.message) for peer in (fused, plain)]
    torch.testing.assert_close(*decoded, rtol=0, atol=0)
    for on_device, blocks in ((fused.kernels.sent, found.blocks), (fused.kernels.answer, expected.blocks)):
        assert torch.equal(on_device[fused.kernels.blocks_offset :][: blocks.numel()].cpu(), blocks.view(-1))


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
@pytest.mark.parametrize("bits", BIT_WIDTHS)
def test_kernels_encode_and_decode_gradients_as_torch_does(with_triton, bits, dtype):
    with_triton(check_gradients, bits, dtype)


def check_comparison(has_gradients):
    layout = BlockLayout(100, 100)
    link = open_link(SharedBuffers(100), DEVICE)
    assert load_kernels(layout, link, 4096, has_gradients=has_gradients).covers(layout.whole_format(4))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(device_kernels, "HEADROOM", 1.1)
        with pytest.raises(HostLinkError, match="differ from torch in encoding"):
            load_kernels(layout, link, 4096, has_gradients=has_gradients)


@pytest.mark.parametrize("has_gradients", [False, True])
def test_comparison_before_first_round_accepts_only_right_kernels(with_triton, has_gradients):
    with_triton(check_comparison, has_gradients)


@pytest.mark.parametrize("capability", [75, 80, 86, 89, 90, 100])
def test_kernels_compile_without_fused_multiply_add(capability):
    import triton
    from triton.backends.compiler import GPUTarget

    from ray_gossip.swarm.codec import triton_kernels

    names = [name for name, each in vars(triton_kernels).items() if isinstance(each, triton.JITFunction)]
    kernels = [getattr(triton_kernels, name) for name in names if not name.startswith("_")]
    assert len(kernels) == 7
    for kernel in kernels:
        source = triton.compiler.ASTSource(kernel, {each.name: each.annotation_type for each in kernel.params})
        compiled = triton.compile(source, GPUTarget("cuda", capability, 32), triton_kernels.OPTIONS)
        assert compiled.asm["cubin"]
        assert "fma." not in compiled.asm["ptx"]
        assert "div.full" not in compiled.asm["ptx"]
