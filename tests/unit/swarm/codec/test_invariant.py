"""A round keeps the swarm's mean, and its noise is of the size of the updates, never of the weights."""

import pytest
import torch
from hypothesis import Phase, assume, given, settings
from hypothesis import strategies as st

from tests.unit.swarm.codec.local_swarm import LocalSwarm

pytestmark = pytest.mark.usefixtures("mixed_arithmetic")

SIZE = 8192  # two stripes
NUM_STEPS = 24
DRIFT = 0.3  # the part of an update that all peers and steps have in common, relative to its noise
# Each gives the options of a swarm. With `uncompressed_steps`, auto settles on 32, 16, 8, 4 and 2 bits.
WIDTHS = [
    *({"uncompressed_steps": steps} for steps in (0.1, 1.5, 3.0, 6.0, 12.0)),
    *({"compression": name} for name in ("none", "8bit", "4bit", "2bit")),
    *({"compression": name, "fragments": 2} for name in ("none", "8bit", "2bit")),
]
USUAL = {
    "width": {"uncompressed_steps": 1.5},
    "shape": (5, 16),
    "schedule": "grid",
    "alpha": 1.0,
    "dtype": torch.float32,
    "exponents": (-1, -1),
    "update": 5e-6,
    "mask": None,
    "is_shared": True,
}


def make_weights(exponents, mask, noise):
    """Returns weights whose sizes are spread over these powers of ten in every block, and which of them train."""
    low, high = sorted(exponents)
    sizes = 10 ** (low + (high - low) * torch.rand(SIZE, generator=noise, dtype=torch.float64))
    weights = sizes * torch.randn(SIZE, generator=noise).sign() * (1 + torch.rand(SIZE, generator=noise))
    trains = torch.arange(SIZE) % 50 != 0 if mask else torch.ones(SIZE, dtype=torch.bool)
    return torch.where(trains, weights, mask or 0.0), trains


def by_block(values):
    """Returns the norm of each block of 64 values."""
    return values.view(*values.shape[:-1], -1, 64).norm(dim=-1)


EXAMPLES = {
    "small updates in 16 bits": {},
    "the same in changing groups": {"schedule": "random", "shape": (6, 3)},
    "bfloat16": {"width": {"uncompressed_steps": 0.1}, "dtype": torch.bfloat16, "update": 2e-3},
    "a mask": {"width": {"compression": "4bit"}, "mask": -1e9, "update": 1e-3, "is_shared": False},
    "fragments on a ring": {"width": {"compression": "4bit"}, "schedule": "ring", "shape": (4, 2)},
}


@pytest.mark.thorough
@pytest.mark.parametrize("name", EXAMPLES)
def test_mean_moves_by_mean_of_updates_and_noise_is_bounded_by_their_size(name):
    check(**USUAL | EXAMPLES[name])


@pytest.mark.slow
@settings(deadline=None, max_examples=60, derandomize=True, database=None, phases=[Phase.generate])
@given(
    width=st.sampled_from(WIDTHS),
    shape=st.sampled_from([(2, 2), (3, 16), (5, 16), (4, 2), (5, 2), (6, 3), (7, 4)]),  # peers, and the group size
    schedule=st.sampled_from(["grid", "random", "ring", "all"]),
    alpha=st.sampled_from([1.0, 0.5]),
    dtype=st.sampled_from([torch.float32, torch.bfloat16]),
    exponents=st.tuples(st.integers(-8, 30), st.integers(-8, 30)),
    update=st.sampled_from([1e-7, 1e-6, 1e-5, 1e-4, 1e-3, 1e-2]),  # relative to each weight
    mask=st.sampled_from([None, -1e9, -1e30]),
    is_shared=st.booleans(),
)
def test_drawn_swarms_keep_the_mean_and_bound_the_noise(**swarm):
    assume(swarm["dtype"] == torch.float32 or swarm["update"] > 1e-3)  # a smaller update changes no bfloat16
    check(**swarm)


def check(width, shape, schedule, alpha, dtype, exponents, update, mask, is_shared):
    noise = torch.Generator().manual_seed(0)
    weights, trains = make_weights(exponents, mask, noise)
    num_peers, group_size = shape
    options = {"group_size": group_size, "schedule": schedule, "alpha": alpha, "is_shared": is_shared}
    swarm = LocalSwarm(num_peers, weights.to(dtype), **options, **width)
    start, downhill = swarm.values[0], torch.randn(SIZE, generator=noise).sign()
    progress, squares = torch.zeros(2, SIZE, dtype=torch.float64)
    # float32 rounds each sum by up to 6e-8 of that weight, as it does in a local step. These errors do add up.
    storage = by_block(start * trains) * 2**-24 * NUM_STEPS**0.5
    for _ in range(NUM_STEPS):
        for peer in swarm.peers:
            before = peer.weights.double()
            peer.weights += (
                update * weights * trains * (torch.randn(SIZE, generator=noise) + DRIFT * downhill)
            ).float()
            step = peer.weights.double() - before  # as the dtype has rounded it
            progress += step / num_peers
            squares += step.square() / num_peers
        assert {result.outcome for result in swarm.run_round()} == {"averaged"}
        assert (by_block(swarm.values - start - progress) <= 4 * by_block(squares.sqrt()) + storage).all()

    one_update = by_block((squares / NUM_STEPS).sqrt())
    scale = one_update.repeat_interleave(64).clamp(min=1e-300)  # gives each block the same say
    # Further rounds deliver what was held back: two bits send only an eighth of a block's single large value, and a
    # ring mixes slowly.
    for _ in range(20):
        for _ in range(8):
            swarm.run_round()
        moved = swarm.values - start
        kept = float((moved.mean(dim=0) / scale) @ (progress / scale) / (progress / scale).square().sum())
        have_mixed = (by_block(moved - progress) <= 4 * one_update + storage).all()
        if kept > 0.99 and have_mixed:
            break
    last_bit = 2**-23 / (NUM_STEPS * DRIFT * update)  # of a float32 weight, as a share of its progress
    assert kept == pytest.approx(1.0, abs=0.05 + last_bit)
    assert (by_block(moved.mean(dim=0) - progress) <= 2 * one_update + storage).all()
    assert have_mixed
