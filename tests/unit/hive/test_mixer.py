"""The mixer and the codecs: compression, reference parameters and the outer step."""

import itertools
import math

import numpy as np
import pytest
import torch

from ray_gossip.config import GossipConfig
from ray_gossip.gossip.shared_memory import averaging_state_size
from ray_gossip.hive.compression import CODECS
from ray_gossip.hive.mixer import NO_REFERENCE, Mixer, compute_reference_id

NUM_PARAMETERS, NUM_OTHERS = 1000, 8
START = torch.linspace(-5, 5, NUM_PARAMETERS + NUM_OTHERS)
STATE = START + 0.01 * torch.sin(torch.arange(len(START), dtype=torch.float32))


def mixer(start=START, *, is_initial_peer=True, **gossip):
    made = Mixer(GossipConfig.model_validate(gossip), num_parameters=NUM_PARAMETERS)
    made.start(start, is_initial_peer=is_initial_peer)
    return made


def sent_by(made, state=STATE, *, exact=False):
    return made.segments_to_send(state, exact=exact, reference_ids=frozenset({made.reference_id}))


def through(codec, values):
    """Returns the values after encoding and decoding."""
    return torch.from_numpy(codec.decode(memoryview(codec.encode(values)).cast("B")).copy())


def changed(made, state, difference, **options):
    """Returns the update that the mixer makes of a difference."""
    change = difference.clone()
    made.convert_difference_to_update(state, change, **{"alpha": 1.0, "plain": False, **options})
    return change


def pair_mean(made, state):
    """Returns two identical peers after a round in which the first reduces and the second gets a difference."""
    ends = [[], []]
    for values, codec in sent_by(made, state):
        values, decoded = torch.from_numpy(values), through(codec, values)
        mean = (values + decoded) / 2
        ends[0].append(mean - values)
        ends[1].append(through(codec, (mean - decoded).numpy()))
    first, second = (state + torch.cat(end) for end in ends)
    return first, second


@pytest.mark.parametrize(("compression", "refuses"), [("none", False), ("fp16", True), ("int8", True)])
@pytest.mark.parametrize("value", [1e5, -1e5])
def test_codec_range_check_applies_to_parameters_but_not_statistics(compression, refuses, value):
    made, state = mixer(compression=compression), STATE.clone()
    assert made.fp16_overflow_cause(state) is None
    state[NUM_PARAMETERS:] = value
    assert made.fp16_overflow_cause(state) is None
    state[3] = value
    assert (made.fp16_overflow_cause(state) is not None) == refuses


def test_outer_momentum_does_not_pull_reloaded_parameters_toward_old_values():
    """After a download or an exact round, a peer must not move towards its previous parameters."""
    made = mixer(outer="nesterov")
    made.set_reference_parameters(STATE)
    still = changed(made, STATE, torch.zeros_like(STATE))
    assert not still.any()


def test_int8_compression_preserves_zeros_exactly():
    """Examples are unused rows of an embedding, and values that torch's `orthogonal` reads as integers."""
    difference = 0.01 * torch.randn(NUM_PARAMETERS, generator=torch.Generator().manual_seed(0))
    difference[::3] = 0.0
    decoded = through(CODECS["int8"], difference.numpy())
    assert not decoded[::3].any()
    assert (decoded - difference).abs().max() < 1e-3


@pytest.mark.parametrize("compression", ["int8", "fp16"])
def test_statistics_and_momentum_are_sent_uncompressed(compression):
    state = torch.cat((STATE[:NUM_PARAMETERS], torch.full((NUM_OTHERS,), 1e6)))  # more than 16 bits hold
    _, (sent, codec) = sent_by(mixer(compression=compression), state)
    assert through(codec, sent).equal(state[NUM_PARAMETERS:])
    for end in pair_mean(mixer(compression=compression), state):
        assert end[NUM_PARAMETERS:].equal(state[NUM_PARAMETERS:])


def test_int8_averaging_barely_changes_identical_peers():
    """With hivemind's own codec, which clips at three sigma, a value of 30 sigma ends at 16 or at 46."""
    state = STATE.clone()
    state[7] = START[7] + 0.3
    for end in pair_mean(mixer(compression="int8"), state):
        assert (end - state).norm() < 0.02 * (state - START).norm()
        assert (end - state).abs().max() < 0.01 * 0.3


@pytest.mark.parametrize("reference_ids", [{7}, {NO_REFERENCE}, {7, 0}])
def test_int8_falls_back_to_fp16_without_common_reference(reference_ids):
    made = mixer(compression="int8")
    for given in (reference_ids, {*reference_ids, made.reference_id}):
        (sent, codec), _ = made.segments_to_send(STATE, exact=False, reference_ids=frozenset(given))
        assert np.array_equal(sent, STATE[:NUM_PARAMETERS])
        assert codec is CODECS["fp16"]


@pytest.mark.parametrize("compression", ["none", "fp16", "int8"])
@pytest.mark.parametrize("cuts", [(0, 300, 700, 1008), (0, 1000, 1004, 1008), (0, 1, 1003, 1008)])
def test_fragments_are_encoded_like_whole_state(compression, cuts):
    made = mixer(compression=compression)
    whole = sent_by(made)
    pieces = [
        made.segments_to_send(STATE[begin:end], exact=False, reference_ids=frozenset({made.reference_id}), begin=begin)
        for begin, end in itertools.pairwise(cuts)
    ]
    assert np.array_equal(
        np.concatenate([values for piece in pieces for values, _ in piece]), np.concatenate([each for each, _ in whole])
    )
    for begin, piece in zip(cuts, pieces, strict=False):
        assert all(len(tensor) for tensor, _ in piece)
        is_parameters = begin < NUM_PARAMETERS
        assert piece[0][1].is_lossless == (compression == "none" or not is_parameters)


@pytest.mark.parametrize("cuts", [(0, 300, 700, 1008), (0, 1000, 1004, 1008)])
def test_outer_step_on_fragments_matches_step_on_whole_state(cuts):
    whole, by_pieces = (mixer(outer="nesterov") for _ in range(2))
    for turn in range(3):
        difference = torch.sin(torch.arange(len(STATE), dtype=torch.float32) + turn)
        change = changed(whole, STATE, difference)
        pieces = [
            changed(by_pieces, STATE[begin:end], difference[begin:end], begin=begin)
            for begin, end in itertools.pairwise(cuts)
        ]
        assert np.concatenate(pieces) == pytest.approx(change)


def test_parameters_differing_only_by_rounding_usually_get_same_reference_id():
    """After an exact round no two peers hold the same bits: each computes x + (mean - x) with another x."""
    generator, shared, distinct = torch.Generator().manual_seed(0), 0, set()
    for _ in range(100):
        base = torch.randn(2000, generator=generator)
        peers = [base + 0.01 * torch.randn(2000, generator=generator) for _ in range(3)]
        mean = torch.stack(peers).mean(0)
        ends = [peer + (mean - peer) for peer in peers]
        assert not ends[0].equal(ends[1])
        ids = set(map(compute_reference_id, ends))
        shared += len(ids) == 1
        distinct.add(min(ids))
        away = mean + 1e-3 * torch.randn(2000, generator=generator)
        assert compute_reference_id(away) not in ids
    assert shared >= 98
    assert len(distinct) == 100


def test_exact_round_is_lossless_and_later_deltas_are_relative_to_its_result():
    mixing = mixer(compression="int8")
    ((sent, codec),) = sent_by(mixing, exact=True)
    assert torch.equal(through(codec, sent), STATE)
    before = mixing.reference_id
    mixing.set_reference_parameters(STATE)
    assert mixing.reference_id != before
    (later, _), _ = sent_by(mixing, STATE + 1)
    np.testing.assert_allclose(later, 1.0, rtol=1e-5)


@pytest.mark.parametrize("is_initial_peer", [True, False])
@pytest.mark.parametrize("outer", ["none", "nesterov"])
@pytest.mark.parametrize("compression", ["none", "int8"])
def test_restarted_mixer_resumes_from_saved_state(compression, outer, is_initial_peer):
    gossip = GossipConfig.model_validate({"compression": compression, "outer": outer})
    first = mixer(is_initial_peer=is_initial_peer, **gossip.model_dump())
    kept = torch.full((averaging_state_size(gossip, NUM_PARAMETERS),), math.nan)
    for turn in range(3):
        changed(first, STATE + turn, torch.full_like(STATE, 0.1))
    first.save_averaging_state(kept)
    assert torch.isfinite(kept).all() or not is_initial_peer  # only initial peers start with a reference
    second = mixer(torch.zeros_like(START), is_initial_peer=False, **gossip.model_dump())
    second.load_averaging_state(kept)
    assert second.reference_id == first.reference_id
    for (sent, codec), (again, same_codec) in zip(sent_by(first), sent_by(second), strict=True):
        assert np.array_equal(sent, again)
        assert codec is same_codec
    for _ in range(2):
        one, other = (changed(each, STATE, torch.full_like(STATE, 0.2)) for each in (first, second))
        assert np.array_equal(one, other)


def test_outer_step_applies_only_to_parameters():
    mixing = mixer(outer="nesterov", outer_lr=1.0, outer_momentum=0.5)
    state = START.clone()
    state[NUM_PARAMETERS:] = 1.0  # running variances, which an outer step would make negative
    for _ in range(10):
        difference = torch.full_like(state, -0.05)
        change = changed(mixing, state, difference)
        assert (change[NUM_PARAMETERS:] == np.float32(-0.05)).all()
        state += change
    assert (state[:NUM_PARAMETERS] - START[:NUM_PARAMETERS]).max() < -0.6
    torch.testing.assert_close(state[NUM_PARAMETERS:], torch.full((NUM_OTHERS,), 0.5))


def test_outer_momentum_overshoots_mean_except_in_final_rounds():
    mixing = mixer(outer="nesterov", outer_lr=1.0, outer_momentum=0.5)
    mean = START + 1.0
    assert changed(mixing, START, mean - START, plain=True).numpy() == pytest.approx(1.0)
    moved = changed(mixing, START, mean - START)
    assert moved[:NUM_PARAMETERS] == pytest.approx(1.5)


def heavy_tailed(size):
    return torch.from_numpy(np.random.default_rng(0).standard_t(3, size)).float()


@pytest.mark.parametrize(
    "values",
    [
        heavy_tailed(2**16),
        torch.randn(5000, generator=torch.Generator().manual_seed(0)) + 3,
        torch.tensor([0.0, 0.0, 0.0, 1e30]),
        torch.tensor([-1e-40, 1e-40]),
        torch.full((300_000,), 0.1),
        torch.zeros(7),
        torch.tensor([2.5]),
    ],
    ids=["heavy tails", "away from zero", "one is huge", "subnormal", "constant", "zeros", "one"],
)
def test_int8_does_not_clip_and_preserves_sum(values):
    decoded = through(CODECS["int8"], values.numpy())
    assert decoded.shape == values.shape
    error = (decoded - values).double()
    assert error.norm() <= 0.02 * values.double().norm() + 1e-45
    assert (error.abs() <= 0.02 * values.double().abs() + 0.05 * values.double().std(correction=0).nan_to_num()).all()
    assert abs(error.sum().item()) <= 1e-6 * values.double().abs().sum().item()
