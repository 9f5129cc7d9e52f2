"""What peers tell each other of the samples that they have begun."""

import json
import zlib

import numpy as np
import pytest
import torch

from ray_gossip.data import dealing as blocks
from ray_gossip.data.dealing import BlockTracker, EpochLayout, decode_progress, encode_progress, encode_within
from ray_gossip.errors import UserError


def test_the_order_does_not_depend_on_the_default_device():
    layouts = [EpochLayout(10, num_initial_peers=2, seed=0, shuffle=shuffle) for shuffle in (True, False)]
    orders = [layout.order(1).tolist() for layout in layouts]
    with torch.device("meta"):  # stands in for "cuda"
        assert [layout.order(1).tolist() for layout in layouts] == orders


def test_progress_of_another_layout_and_malformed_progress_are_ignored():
    ours, theirs = (BlockTracker(EpochLayout(num, num_initial_peers=2, seed=0), own=0) for num in (10, 11))
    theirs.begin((0, 3))
    ours.merge(theirs.progress())
    assert ours.next(last=0) == (0, 0)
    (progress,) = decode_progress(encode_progress([ours.progress()]))
    assert progress == ours.progress()
    for wire in (b"", b"x", zlib.compress(b"{}"), zlib.compress(b"[1]"), zlib.compress(b'[{"deck": {}}]')):
        assert decode_progress(wire) == []
    text = json.dumps([{**progress.to_dict(), "first": -1}])
    assert decode_progress(zlib.compress(text.encode())) == []
    assert decode_progress(zlib.compress(b" " * (blocks._MAX_BYTES + 1))) == []


def test_a_peer_that_is_far_ahead_publishes_as_many_epochs_as_fit():
    """One initial peer is missing, so its blocks are assigned at random and compress badly."""
    layout = EpochLayout(10_000, num_initial_peers=3, seed=0)
    ahead = BlockTracker(layout, own=0, members=[1])
    for epoch in range(300):
        for number in np.flatnonzero(layout.owners(epoch, [0, 1]) == 0):
            ahead.begin((epoch, int(number)))
    few = encode_within([ahead, BlockTracker(layout, own=0)], max_bytes=4_000)
    assert 2_000 < len(few) <= 4_000
    published, other = decode_progress(few)
    assert 4 <= len(published.begun) == max(published.begun) + 1, "the earliest epochs, in which the others are"
    assert other == BlockTracker(layout, own=0).progress()
    assert all(ahead.progress().begun[epoch] == bits for epoch, bits in published.begun.items())
    with pytest.raises(UserError, match="too many to coordinate"):
        encode_within([ahead], max_bytes=50)


class CountingTracker(BlockTracker):
    """Counts the epochs that it examines and that it publishes."""

    num_looked_at = num_published = 0

    def _unbegun(self, epoch):
        self.num_looked_at += 1
        return super()._unbegun(epoch)

    def progress(self, *, max_epochs=None):
        progress = super().progress(max_epochs=max_epochs)
        self.num_published += len(progress.begun)
        return progress


def test_the_cost_per_block_does_not_grow_with_a_peers_lead():
    """The other peer has not begun anything."""
    ahead = CountingTracker(EpochLayout(1_000, num_initial_peers=3, seed=0), own=0, members=[1])
    looked_at, published = [], []
    for epoch in range(200):
        before, num_begun = ahead.num_looked_at, 0
        while (block := ahead.next(last=epoch)) is not None:
            ahead.begin(block)
            num_begun += 1
        looked_at.append((ahead.num_looked_at - before) // num_begun)
        ahead.num_published = 0
        encode_within([ahead], max_bytes=2_000)
        published.append(ahead.num_published)
    assert ahead.first_open_epoch == 0
    assert max(looked_at) == looked_at[0]
    assert max(published) == max(published[:50])
    ahead.set_members([])
    inherited = int(np.flatnonzero(ahead.layout.owners(0, [0, 1]) == 1)[0])
    assert ahead.next(last=200) == (0, inherited)
