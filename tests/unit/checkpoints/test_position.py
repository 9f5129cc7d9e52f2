"""Positions, compared with plain sets of samples."""

from hypothesis import given
from hypothesis import strategies as st

from ray_gossip.checkpoints.position import BlockSet, EpochLayout, Position, SavedPosition, merge_positions

LAYOUT = EpochLayout(10, 0, True, 10, 3)  # blocks of 3, 3, 3 and 1 samples
PARTS = st.lists(st.integers(0, 39), max_size=30)  # each sample is done, with those before it in its block


def position_after(samples):
    position = Position(LAYOUT)
    for sample in samples:
        position.add(0, BlockSet(), [(LAYOUT.block_of(sample), sample + 1)])
    return position


def done_samples(position):
    return {sample for sample in range(40) if sample < position.next_sample(LAYOUT.block_of(sample))}


def expected_samples(samples):
    return {each for sample in samples for each in range(LAYOUT.block_start(LAYOUT.block_of(sample)), sample + 1)}


@given(st.integers(1, 20_000), st.integers(0, 50), st.integers(0, 10**6))
def test_each_sample_lies_in_its_block(size, block_size, sample):
    layout = EpochLayout(size, 0, True, size, block_size)
    block = layout.block_of(sample)
    assert layout.block_start(block) <= sample < layout.block_start(block + 1)


@given(PARTS, st.integers(0, 40))
def test_position_knows_what_is_left_also_after_saving(samples, stop):
    position = SavedPosition.from_state_dict(SavedPosition(position_after(samples)).to_state_dict()).swarm
    left = set(range(stop)) - expected_samples(samples)
    assert done_samples(position) == expected_samples(samples)
    assert set(position.remaining(0, stop).ascending()) == set(map(LAYOUT.block_of, left))
    assert (position.count(stop) == stop) == (not left)


@given(st.lists(st.tuples(PARTS, PARTS), min_size=1, max_size=3))
def test_merged_position_holds_own_samples_and_those_that_all_know(peers):
    states = []
    for own, heard in peers:
        mine = position_after(own)
        blocks = BlockSet.between(0, mine.first) | mine.done
        states.append(SavedPosition(position_after(own + heard), blocks, mine.reached).to_state_dict())
    known_to_all = set.intersection(*(expected_samples(own + heard) for own, heard in peers))
    merged = SavedPosition.from_state_dict(merge_positions(states)).swarm
    assert done_samples(merged) == known_to_all.union(*(expected_samples(own) for own, _ in peers))
