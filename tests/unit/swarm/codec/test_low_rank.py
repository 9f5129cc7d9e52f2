"""Low-rank rounds, with the real arithmetic of both processes."""

import math
import random

import pytest
import torch

from ray_gossip.config.loading import load
from ray_gossip.config.schema import parse
from ray_gossip.errors import ConfigError
from ray_gossip.events.causes import Code, cause_codes
from ray_gossip.state.tensors.host_link import HostLink
from ray_gossip.swarm.codec.host_vector import add_answer
from ray_gossip.swarm.codec.layouts import low_rank, tile_batches
from ray_gossip.swarm.codec.planning import RoundConditions
from ray_gossip.swarm.codec.reference import BasisSource
from ray_gossip.swarm.codec.tiles import TileLayout
from tests.unit.swarm.codec.local_swarm import LocalSwarm

SHAPES = [(128, 64), (64,), (64, 300), (32, 16, 3, 3), (5, 64)]
SLOW_LINK = 100  # steps for an all-reduce of 32 bits


def make_swarm(num_peers=3, shapes=SHAPES, *, convert=lambda tensor: tensor, **settings):
    torch.manual_seed(0)
    settings = settings if "uncompressed_steps" in settings else {"low_rank": 4, **settings}
    return LocalSwarm(num_peers, [convert(torch.randn(shape)) for shape in shapes], **settings)


def step(swarm, draw=torch.randn_like):
    for peer in swarm.peers:
        for parameter in peer.state.parameters:
            parameter.data += draw(parameter)


def spread(swarm):
    return float((swarm.values - swarm.values.mean(0)).norm())


def reference_of(peer):
    values = torch.empty(peer.layout.num_parameters)
    peer.codec.read_blocks(peer.references[0].values, out=values)
    return values


def draw_shapes(seed):
    rng = random.Random(seed)
    lengths = [1, 3, 15, 16, 17, 40, 65]
    drawn = [(*rng.choices(lengths, k=rng.randint(0, 2)), *rng.choices([1, 2], k=rng.randint(0, 2))) for _ in range(5)]
    return [rng.choice([(20, 513), (513, 20), (64, 64)]), *drawn, (0, 20)]


@pytest.mark.parametrize("seed", range(10))
def test_tiles_and_vectors_cover_each_value_once(seed):
    shapes = draw_shapes(seed)
    layout, counts = TileLayout(shapes), [torch.zeros(math.prod(shape)) for shape in shapes]
    for tile in layout.tiles:
        tile.view(counts).add_(1)
    for index in layout.vector_indices:
        counts[index] += 1
    assert (torch.cat(counts) == 1).all()


def test_both_sides_of_a_tall_embedding_give_equally_long_messages():
    layout = TileLayout([(50257, 768)])
    assert layout.num_rows(0) == pytest.approx(layout.num_rows(1), rel=0.1)


@pytest.mark.thorough
@pytest.mark.parametrize("settings", [{}, {"group_size": 2}, {"alpha": 0.5}], ids=str)
def test_rounds_keep_the_mean(settings):
    """Rounding at random leaves noise, but no bias: it averages out while a drift adds up."""
    swarm = make_swarm(4, **settings)
    by_rounds, start = 0, swarm.values.mean(0)
    for number in range(100):
        step(swarm, lambda parameter: 1 + torch.randn_like(parameter))
        before = swarm.values.mean(0)
        results = swarm.run_round(listening=[3] * (number % 3 == 0))
        assert {each.plan.format.rank for each in results} == {4}
        by_rounds += swarm.values.mean(0) - before

    assert by_rounds.norm() < 0.04 * (swarm.values.mean(0) - start).norm()
    assert by_rounds.mean().abs() < 0.2  # steps


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(6))
def test_tensors_of_any_shape_converge(seed, monkeypatch):
    if seed % 2:
        monkeypatch.setattr(tile_batches, "values_at_a_time", lambda device: 3000)
    if seed >= 2:
        monkeypatch.setattr(tile_batches, "max_padding", lambda device: 5000)
    swarm = make_swarm(2, draw_shapes(seed), low_rank=[6, 1000, 17][seed % 3])
    step(swarm)
    before = spread(swarm)
    for _ in range(150):
        swarm.run_round()
    assert spread(swarm) < 0.02 * before


def test_difference_of_rank_one_needs_few_rounds():
    swarm = make_swarm(2, [(256, 128)], low_rank=2)
    swarm.peers[0].weights += torch.randn(256, 1) * torch.randn(128)
    before = spread(swarm)
    for _ in range(6):
        swarm.run_round()
    assert spread(swarm) < 0.05 * before


def test_differences_that_cancel_in_the_mean_converge_too():
    swarm = make_swarm(2, [(64, 64)], convert=torch.zeros_like, low_rank=8)
    swarm.peers[0].weights.normal_()
    swarm.peers[1].weights -= swarm.peers[0].weights
    before = spread(swarm)
    for _ in range(100):
        swarm.run_round()
    assert spread(swarm) < 0.02 * before


@pytest.mark.parametrize("convert", [torch.clone, torch.zeros_like])
def test_frozen_tensors_keep_their_values(convert):
    swarm = make_swarm(convert=convert)
    before = swarm.values
    for _ in range(10):
        swarm.peers[0].weights += torch.randn(SHAPES[0])
        swarm.run_round()
    frozen = slice(math.prod(SHAPES[0]), None)
    assert torch.equal(swarm.values[:, frozen], before[:, frozen])


@pytest.mark.parametrize("form", [{"dtype": torch.bfloat16}, {"memory_format": torch.channels_last}], ids=str)
def test_other_types_and_formats_converge(form):
    swarm = make_swarm(2, [(64, 16, 2, 2)] * 2, convert=lambda tensor: tensor.to(**form), low_rank=16)
    step(swarm)
    before = spread(swarm)
    for _ in range(50):
        swarm.run_round()
    assert spread(swarm) < 0.02 * before


def test_statistics_that_would_fill_the_message_take_turns():
    swarm = make_swarm(2, [(64, 64)], low_rank=4)
    swarm.peers[0].statistics += 2
    swarm.run_round()
    assert {*swarm.peers[1].statistics.tolist()} == {1, 2}
    for _ in range(6):
        swarm.run_round()
    assert all((peer.statistics == 2).all() for peer in swarm.peers)


@pytest.mark.parametrize("value", [math.nan, math.inf])
@pytest.mark.parametrize("index", range(len(SHAPES)))
def test_value_that_is_not_finite_stops_its_message(index, value):
    peer = make_swarm().peers[0]
    peer.state.parameters[index].data.view(-1)[-1] = value
    format = peer.codec.planner.choose(0, RoundConditions(is_sampled=False)).format
    peer.codec.encode(peer.state, peer.message)
    assert format.rank
    assert peer.layout.message(peer.message, format).summary[0].isnan()


def test_any_bytes_give_an_orthonormal_basis():
    layout = TileLayout([(128, 128)])
    blocks = torch.randint(256, (2, 8, 34), dtype=torch.uint8, generator=torch.Generator().manual_seed(0))
    blocks[0, :3, -2:] = torch.tensor([[math.nan], [math.inf], [3e38]], dtype=torch.bfloat16).view(torch.uint8)
    blocks[:, 5] = blocks[:, 4]
    ((_, basis),) = low_rank.LowRankCodec(layout, HostLink())._compute_bases(BasisSource(0, 8, blocks), 12)
    torch.testing.assert_close(basis[0] @ basis[0].T, torch.eye(12), atol=3e-3, rtol=0)


def train(swarm, num_rounds):
    for _ in range(num_rounds):
        step(swarm)
        results = swarm.run_round()
    return results


def test_fixed_rank_repeats_bit_for_bit_also_under_autocast():
    train(first := make_swarm(), 10)
    with torch.autocast("cpu"):
        train(second := make_swarm(), 10)
    assert torch.equal(first.values, second.values)


def test_senders_of_any_rank_and_listeners_and_the_host_get_one_reference():
    swarm = make_swarm()
    first = swarm.peers[0]
    first.codec.planner._gossip = swarm.gossip.model_copy(update={"low_rank": 7})
    on_host, basis = reference_of(first), BasisSource()
    for _ in range(10):
        step(swarm)
        (result,) = swarm.run_round(listening=[2])
        basis = add_answer(first.layout, on_host, BasisSource.unpack(basis.pack()), result.plan.format, first.answer)
    assert all(torch.equal(reference_of(peer), on_host) for peer in swarm.peers)


@pytest.mark.parametrize(("rank", "max_padding"), [(12, 0), (12, 5000), (40, 10**6)])
def test_reference_depends_neither_on_batches_nor_on_the_order_of_sums_nor_on_tf32(rank, max_padding, monkeypatch):
    def multiply_otherwise(left, right, out=None):
        left, right = ((each.view(torch.int32) & -(2**13)).view(torch.float32) for each in (left, right))
        return torch.sum((left[..., None] * right[:, None]).flip(2), 2, out=out)

    swarm = make_swarm(low_rank=rank)
    first = swarm.peers[0]
    on_host, basis = reference_of(first), BasisSource()
    for _ in range(10):
        (result,) = train(swarm, 1)
        with monkeypatch.context() as patch:
            patch.setattr(torch, "bmm", multiply_otherwise)
            patch.setattr(tile_batches, "max_padding", lambda device: max_padding)
            basis = add_answer(first.layout, on_host, basis, result.plan.format, first.answer)
    assert torch.equal(reference_of(first), on_host)


@pytest.mark.thorough
@pytest.mark.parametrize("num_rounds", [300, pytest.param(3_000, marks=pytest.mark.slow)])
def test_members_whose_products_differ_stay_together(num_rounds, monkeypatch):
    def multiply_badly(left, right, out=None):
        product = left @ right
        return torch.mul(product, 1 + 1e-3 * torch.randn_like(product), out=out)

    swarm = make_swarm(2, [(64, 64)] * 2, low_rank=8)
    train(swarm, 100)
    usual = spread(swarm)
    monkeypatch.setattr(torch, "bmm", multiply_badly)
    train(swarm, num_rounds)
    assert not torch.equal(*map(reference_of, swarm.peers))
    assert spread(swarm) < 1.2 * usual


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("settings", "is_low_rank"),
    [
        ({}, True),
        ({"group_size": 2}, True),
        ({"is_shared": False}, True),
        ({"low_rank": False}, False),
        ({"uncompressed_steps": 12}, False),
        ({"compression": "2bit", "fragments": 8}, False),
        ({"schedule": "random", "group_size": 2}, False),
        ({"shapes": [(8, 8192), (64, 64)]}, False),
    ],
    ids=str,
)
def test_default_uses_low_rank_where_two_bits_do_not_fit(settings, is_low_rank):
    swarm = make_swarm(4, **{"shapes": [(256, 512)], "uncompressed_steps": SLOW_LINK} | settings)
    format = train(swarm, 60 if "is_shared" in settings else 24)[0].plan.format
    assert bool(format.rank) == is_low_rank
    if is_low_rank:
        assert format.bits_per_parameter == pytest.approx(0.9 * 32 / SLOW_LINK, rel=0.1)


def test_probe_keeps_the_basis():
    swarm = make_swarm(2, [(256, 512)], uncompressed_steps=SLOW_LINK)
    train(swarm, 33)
    basis = swarm.peers[0].references[0].basis
    assert train(swarm, 1)[0].plan.format.rank == 1
    assert swarm.peers[0].references[0].basis is basis


def test_member_that_expects_fragments_costs_one_round_and_no_reference():
    swarm = make_swarm(2, [(256, 512)], uncompressed_steps=SLOW_LINK)
    train(swarm, 12)
    swarm.peers[0].codec.planner._wants_low_rank.clear()
    assert cause_codes(train(swarm, 1)[0].causes) == {Code.OTHER_LAYOUT}
    (result,) = train(swarm, 1)
    assert (result.outcome, result.plan.format.is_low_rank) == ("averaged", True)


@pytest.mark.parametrize("value", [True, -1, 1001, 2.5, "many", None])
def test_bad_rank_is_refused(value):
    with pytest.raises(ConfigError, match="expected auto, false, or a rank from 1 to 1000"):
        parse({"gossip": {"low_rank": value}})


@pytest.mark.parametrize("other", ["fragments=2", "compression=8bit", "outer=nesterov", "schedule=random"])
def test_fixed_rank_refuses_keys_that_need_fragments(other):
    with pytest.raises(ConfigError, match=f"low_rank=4 does not work with gossip.{other}"):
        load(overrides=["gossip.low_rank=4", f"gossip.{other}"])
