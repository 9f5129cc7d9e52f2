"""The blocks of a quantized round, and their layout."""

import pytest
import torch

from ray_gossip.config.gossip import MAX_FRAGMENTS
from ray_gossip.mixing.bit_budget import BIT_WIDTHS, MOMENT_PARTS
from ray_gossip.swarm.codec.quantization import (
    BLOCK,
    BlockLayout,
    BlockSketch,
    block_bytes,
    dequantize,
    has_finite_values,
    max_message_bytes,
    quantize,
)


def quantized(values, bits):
    blocks = torch.empty(*values.shape[:-1], block_bytes(bits), dtype=torch.uint8)
    quantize(values, bits, out=blocks)
    return blocks


def normal(*shape):
    return torch.randn(*shape, generator=torch.Generator().manual_seed(0))


@pytest.mark.parametrize("scale", [1e-12, 1.0, 1e12])
@pytest.mark.parametrize(("bits", "error"), [(2, 0.36), (4, 0.107), (8, 0.0065), (16, 2.5e-5), (32, 0.0)])
def test_relative_error_decreases_with_bit_width_at_any_scale(bits, error, scale):
    values = scale * normal(50, 3, BLOCK)
    found = (dequantize(quantized(values, bits), bits) - values).double().norm() / values.double().norm()
    assert 0.8 * error <= found <= error


class OnAccelerator(torch.Tensor):
    """Takes the branches for accelerators, although it is in host memory."""

    is_cpu = False


@pytest.mark.parametrize("bits", BIT_WIDTHS)
def test_operations_for_accelerators_give_the_same_bits(bits):
    values = normal(50, 3, BLOCK)
    blocks = quantized(values, bits)
    assert torch.equal(quantized(values.as_subclass(OnAccelerator), bits), blocks)
    assert torch.equal(dequantize(blocks.as_subclass(OnAccelerator), bits), dequantize(blocks, bits))


@pytest.mark.parametrize("sign", [1, -1])
def test_two_bits_have_four_evenly_spaced_levels(sign):
    values = sign * torch.tensor([-0.9, 0.3, 1.1, 2.0]).repeat(1, BLOCK // 4)
    assert dequantize(quantized(values, 2), 2).tolist() == [[-sign, 0, sign, 2 * sign] * (BLOCK // 4)]


def test_two_bit_quantization_never_increases_block_norm():
    values = (torch.arange(BLOCK) <= torch.arange(BLOCK)[:, None]).float()  # from one large value to all equal
    assert (dequantize(quantized(values, 2), 2).norm(dim=1) <= 1.004 * values.norm(dim=1)).all()


@pytest.mark.parametrize("bits", BIT_WIDTHS)
def test_block_of_zeros_stays_zero(bits):
    assert not dequantize(quantized(torch.zeros(2, BLOCK), bits), bits).any()


@pytest.mark.parametrize("bits", BIT_WIDTHS)
def test_zeros_among_other_values_stay_zero(bits):
    """Examples are unused rows of an embedding, and values that torch's `orthogonal` reads as integers."""
    values = normal(3, BLOCK)
    values[:, ::3] = 0.0
    assert not dequantize(quantized(values, bits), bits)[:, ::3].any()


@pytest.mark.parametrize("bits", BIT_WIDTHS)
def test_values_whose_squares_overflow_are_quantized(bits):
    values = 1e30 * normal(3, BLOCK)
    assert (dequantize(quantized(values, bits), bits) - values).double().norm() < 0.7 * values.double().norm()


@pytest.mark.usefixtures("each_arithmetic")
@pytest.mark.parametrize("value", [torch.nan, torch.inf])
@pytest.mark.parametrize("bits", BIT_WIDTHS)
def test_non_finite_value_is_detected_in_quantized_block(bits, value):
    values = normal(3, BLOCK)
    assert has_finite_values(quantized(values, bits).numpy())
    values[1, 7] = value
    assert not has_finite_values(quantized(values, bits).numpy())


def test_repeatedly_quantized_residual_converges_for_single_outlier():
    left = torch.zeros(1, BLOCK)
    left[0, 0] = 1.0
    for _ in range(70):
        left -= dequantize(quantized(left, 2), 2)
    assert left.norm() < 1e-4


@pytest.mark.parametrize("num_parameters", [1, 64, 65, 8191, 108_000, 131_073, 25_000_001])
def test_largest_message_fits_into_the_shared_memory(num_parameters):
    layout, fragmented = (BlockLayout(num_parameters + 10, num_parameters, each) for each in (1, MAX_FRAGMENTS))
    assert num_parameters <= layout.num_rows * layout.row_size <= max(1.02 * num_parameters, num_parameters + BLOCK)
    for each in (layout, fragmented):
        whole = each.whole_format(32)._replace(second_moments=(0, -(-num_parameters // MOMENT_PARTS)))
        assert each.message_bytes(whole) <= max_message_bytes(each.size)


@pytest.mark.parametrize("num_parameters", [100, 60_000, 3_000_000])
def test_sketch_estimates_the_norm(num_parameters):
    layout = BlockLayout(num_parameters, num_parameters)
    sketch, blocks = BlockSketch(layout, torch.device("cpu")), normal(layout.num_rows * layout.num_stripes, BLOCK)
    blocks *= torch.linspace(0, 1, len(blocks) + 1)[1:, None]  # layers differ in scale
    norm, values = sketch(blocks[:: sketch.stride])
    assert float(norm) == pytest.approx(float(blocks.norm()), rel=0.02)
    assert float(values.norm()) == pytest.approx(float(blocks.norm()), rel=0.15)
