"""`peer.sampler`: simulated swarms with delays, joins and deaths; saved positions; and the block tracker."""

import json
import random
import threading
import zlib
from collections import Counter
from concurrent.futures import Future
from dataclasses import replace
from functools import partial
from itertools import count, islice
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

from ray_gossip.data import sample_blocks
from ray_gossip.data.sample_blocks import (
    BlockTracker,
    EpochLayout,
    decode_progress,
    encode_progress,
    encode_progress_within_max_bytes,
)
from ray_gossip.errors import SwarmError, UserError
from ray_gossip.gossip.members import Member, MembershipView
from ray_gossip.loop import sampler_coordinator
from ray_gossip.loop.sampler import PeerSampler, PeerStream
from ray_gossip.loop.sampler_coordinator import SamplerCoordinator

EXPIRES_S = 15.0  # a dead peer stays in the member list for this long


class Peer:
    """A simulated peer that trains on one sample at a time."""

    def __init__(self, world, index, *, step_s, num_epochs, num_initial_peers):
        self.world, self.index, self.step_s = world, index, step_s
        self.declared = world.declared.setdefault(index, [])
        self.heard = {}  # by peer: how many of its declarations this one has seen
        self.seen = []
        self.is_killed = self.has_left = False
        self._declare(Member(peer_id=str(index), peer_index=index))
        world.sleep(world.lag_s)  # joining takes at least this long
        present = {member.peer_index for member in self._view().present}
        self.shares = SamplerCoordinator(self._publish, own=index, present=present)
        self.sampler = PeerSampler(EpochLayout(world.num_samples, num_initial_peers, seed=world.seed), self.shares)
        self._samples = (sample for _ in self.sampler.epochs(num_epochs) for sample in self.sampler)

    def step(self):
        """Trains on one sample. Returns False when there is none left."""
        sample = next(self._samples, None)
        if sample is None:
            self.leave()
            return False
        self.seen.append((self.world.now, sample))
        self.shares.exchange_progress_if_due()
        return True

    def leave(self):
        self.has_left = True
        self.shares.publish_final_progress()
        self._declare(replace(self.declared[-1][1], left=True))

    def _declare(self, member):
        self.declared.append((self.world.now, member))

    def _publish(self, note):
        if self.world.random.random() < 0.02:  # the network process has died
            return failed()
        self._declare(replace(self.declared[-1][1], note=note))
        return done(self._view())

    def _view(self):
        """Returns a member list that lags by a random time, but never goes backwards."""
        found = [self.declared[-1][1]]
        for other, declared in self.world.declared.items():
            if other == self.index:
                continue
            until = self.world.now - self.world.random.uniform(0, self.world.lag_s)
            known = max(self.heard.get(other, 0), sum(at <= until for at, _ in declared))
            self.heard[other] = known
            is_renewed = not any(peer.is_killed or peer.has_left for peer in self.world.peers if peer.index == other)
            if known and (is_renewed or self.world.now - declared[known - 1][0] < EXPIRES_S):
                found.append(declared[known - 1][1])
        return MembershipView(tuple(sorted(found, key=lambda member: member.peer_index)))


class World:
    """A discrete-event simulation. Each peer is a thread, and only one runs at a time, until it sleeps."""

    def __init__(self, seed, *, num_samples):
        self.random, self.seed, self.num_samples = random.Random(seed), seed, num_samples
        self.now, self.lag_s = 0.0, self.random.choice([0.0, 0.5, 1.5])
        self.peers = []
        self.declared = {}  # by peer: (time, declaration) pairs
        self._events = []
        self._number = count()
        self._turns = {}
        self._has_slept = threading.Semaphore(0)
        self._errors = []

    def at(self, when, what):
        """Schedules a call in a new thread."""
        self._events.append(
            (when, next(self._number), lambda: self._resume(threading.Thread(target=self._do, args=[what])))
        )

    def run(self):
        while self._events:
            event = min(self._events)
            self._events.remove(event)
            self.now = max(self.now, event[0])
            event[2]()
        if self._errors:
            raise self._errors[0]

    def sleep(self, seconds):
        """Suspends the calling peer, and lets the others run."""
        turn = self._turns.setdefault(threading.get_ident(), threading.Semaphore(0))
        self._events.append((self.now + seconds, next(self._number), lambda: self._resume(turn)))
        self._has_slept.release()
        turn.acquire()

    def start(self, index, **arguments):
        peer = Peer(self, index, **arguments)
        self.peers.append(peer)
        while not peer.is_killed and not peer.has_left and peer.step():
            self.sleep(peer.step_s * self.random.uniform(0.5, 1.5))

    def _resume(self, what):
        what.start() if isinstance(what, threading.Thread) else what.release()
        self._has_slept.acquire()

    def _do(self, what):
        try:
            what()
        except BaseException as error:
            self._errors.append(error)
        finally:
            self._turns.pop(threading.get_ident(), None)
            self._has_slept.release()


def done(view):
    future = Future[MembershipView]()
    future.set_result(view)
    return future


def failed():
    future = Future[MembershipView]()
    future.set_exception(SwarmError("gone"))
    return future


@pytest.fixture
def world(request, monkeypatch):
    seed = request.param
    drawn = random.Random(seed)
    world = World(seed, num_samples=drawn.randint(20, 150))
    clock = SimpleNamespace(monotonic=lambda: world.now, sleep=world.sleep)
    monkeypatch.setattr(sampler_coordinator, "time", clock)
    return world


def start(world, *, num_epochs):
    """Starts initial peers of different speeds, which take about a minute per epoch. Returns their number."""
    num_initial_peers = world.random.randint(1, 5)
    step_s = 40 * num_initial_peers / world.num_samples
    for index in range(num_initial_peers):
        # The initial peers know each other before the first one samples.
        world.declared[index] = [(-10.0, Member(peer_id=str(index), peer_index=index))]
        own_step_s = step_s * world.random.uniform(0.7, 1.5)
        arguments = {"step_s": own_step_s, "num_epochs": num_epochs, "num_initial_peers": num_initial_peers}
        world.at(world.random.uniform(0, 3), partial(world.start, index, **arguments))
    return num_initial_peers


SEEDS = range(30)


def leave(world, index):
    for peer in world.peers:
        if peer.index == index and not peer.has_left:
            peer.leave()


@pytest.mark.parametrize("world", SEEDS, indirect=True)
def test_each_epoch_covers_every_sample_once_despite_membership_changes(world):
    num_epochs = 5
    num_initial_peers = start(world, num_epochs=num_epochs)
    for index in world.random.sample(range(num_initial_peers), world.random.randint(0, num_initial_peers - 1)):
        world.at(world.random.uniform(5, 100), partial(leave, world, index))
    step_s = 40 * num_initial_peers / world.num_samples
    arguments = {"step_s": step_s, "num_epochs": num_epochs, "num_initial_peers": num_initial_peers}
    for number in range(world.random.randint(0, 3)):
        world.at(world.random.uniform(5, 100), partial(world.start, num_initial_peers + number, **arguments))
    world.run()
    seen = Counter(sample for peer in world.peers for _, sample in peer.seen)
    assert seen == dict.fromkeys(range(world.num_samples), num_epochs)


@pytest.mark.parametrize("world", SEEDS, indirect=True)
def test_killing_peer_repeats_only_its_recently_seen_samples(world):
    num_epochs, again = 5, 0
    num_initial_peers = start(world, num_epochs=num_epochs)

    def kill(index):
        nonlocal again
        peer = next(peer for peer in world.peers if peer.index == index)
        peer.is_killed = True
        heard_s = 2 * sampler_coordinator._EVERY_S + world.lag_s + 2 * peer.step_s  # one exchange may fail
        again += sum(at >= world.now - heard_s for at, _ in peer.seen)

    # A peer that loses sight of several others at once would assume that it is cut off.
    most = min(num_initial_peers - 1, max(1, num_initial_peers - 2))
    for index in world.random.sample(range(num_initial_peers), world.random.randint(0, most)):
        world.at(world.random.uniform(5, 60), partial(kill, index))
    world.run()
    seen = Counter(sample for peer in world.peers for _, sample in peer.seen)
    assert all(seen[sample] >= num_epochs for sample in range(world.num_samples))
    assert seen.total() - num_epochs * world.num_samples <= again


def alone(num_samples, *, seed=0, shuffle=True):
    own = Member(peer_id="0", peer_index=0)
    layout = EpochLayout(num_samples, num_initial_peers=1, seed=seed, shuffle=shuffle)
    return PeerSampler(
        layout, SamplerCoordinator(lambda note: done(MembershipView((replace(own, note=note),))), own=0, present=[0])
    )


@pytest.mark.parametrize("num_samples", [1, 7, 5000, 9001])
def test_single_peer_sees_every_sample_once_per_epoch_in_new_order(num_samples):
    sampler = alone(num_samples)
    assert len(sampler) == num_samples
    epochs = [list(sampler) for _ in range(3)]
    assert all(sorted(epoch) == list(range(num_samples)) for epoch in epochs)
    assert num_samples == 1 or epochs[0] != epochs[1]
    assert list(alone(num_samples, shuffle=False)) == list(range(num_samples))
    assert list(alone(num_samples, seed=1)) != epochs[0] or num_samples == 1


def test_block_assignment_is_balanced_and_changes_minimally_with_membership():
    layout = EpochLayout(4096, num_initial_peers=4, seed=0)
    for epoch in range(3):
        four = layout.block_owners(epoch, [0, 1, 2, 3])
        assert np.bincount(four).tolist() == [1024] * 4
        three, five = layout.block_owners(epoch, [0, 1, 3]), layout.block_owners(epoch, [0, 1, 2, 3, 4])
        assert ((three == four) | (four == 2)).all()
        assert ((five == four) | (five == 4)).all()
        assert all(abs((three == index).sum() - 4096 / 3) < 100 for index in (0, 1, 3))
        assert all(abs((five == index).sum() - 4096 / 5) < 100 for index in range(5))


@pytest.mark.parametrize("num_samples", [50, 10_000])  # blocks of one sample, and of several
@pytest.mark.parametrize("cut", [0, 1, 31, 49, 50, 75])
def test_loaded_sampler_resumes_at_next_sample(num_samples, cut):
    def taken(sampler, num):
        endless = (index for _ in iter(int, 1) for index in sampler)
        return list(islice(endless, num))

    straight, first, second = alone(num_samples), alone(num_samples), alone(num_samples)
    everything = taken(straight, 130)
    before = taken(first, cut)
    state = json.loads(json.dumps(first.state_dict()))
    second.load_state_dict(state)
    assert before + taken(second, 130 - cut) == everything
    ahead = alone(num_samples)
    assert taken(ahead, cut + 20)[:cut] == before
    third = alone(num_samples)
    third.load_state_dict(ahead.state_dict(seen=cut))
    assert before + taken(third, 130 - cut) == everything


@pytest.mark.parametrize("is_first", [True, False])
def test_prefetched_samples_are_not_lost_when_merging_sampler_states(is_first):
    ahead, other, later = (alone(100) for _ in range(3))
    taken = list(islice(ahead, 10))
    other.load_state_dict(ahead.state_dict())
    for state in (ahead.state_dict(seen=5), other.state_dict())[:: 1 if is_first else -1]:
        later.load_state_dict(state)
    saved = later.state_dict()
    seen = [sample for _ in later.epochs(1) for sample in later]
    assert sorted(taken[:5] + seen) == list(range(100))
    again = alone(100)
    again.load_state_dict(saved)
    assert list(again) == seen


def test_sampler_state_dict_format_is_stable():
    sampler = alone(10, shuffle=False)
    list(islice(sampler, 3))
    layout = {"num_samples": 10, "founders": 1, "seed": 0, "shuffle": False}
    assert sampler.state_dict() == {"deck": layout, "members": (0,), "first": 0, "begun": {0: "e000"}, "offsets": []}


DAMAGES = [{"deck": None}, {"begun": []}, {"begun": {"0": "xyz"}}, {"first": -5}, {"members": "zz"}]
OFFSETS = [[[1]], [["a", 1, 2]], [[0, 4, 99]], [[0, 11, 0]], [[-1, 0, 0]]]


@pytest.mark.parametrize("damage", [*DAMAGES, *({"offsets": each} for each in OFFSETS)])
def test_corrupt_or_mismatched_sampler_state_is_rejected(damage):
    sampler = alone(10)
    for state in ({**sampler.state_dict(), **damage}, {}, None):
        with pytest.raises(UserError, match="damaged"):
            sampler.load_state_dict(state)
    with pytest.raises(UserError, match=r"num_samples=10.*num_samples=11"):
        alone(11).load_state_dict(sampler.state_dict())


def test_peers_with_different_dataset_sizes_are_rejected():
    swarm = Swarm(2)
    other = BlockTracker(EpochLayout(60, num_initial_peers=2, seed=0), own=1)
    swarm.change(1, note=encode_progress([other.progress_to_publish()]))
    with pytest.raises(UserError, match=r"peer-01 .*num_samples=60.*num_samples=100"):
        list(swarm.samplers[0])


def test_resumed_sampler_waits_for_progress_of_other_peers():
    """Each peer has loaded only its own progress."""
    own = Member(peer_id="0", peer_index=0)
    before = BlockTracker(EpochLayout(100, num_initial_peers=2, seed=0), own=1, members=[0, 1])
    for number in range(0, 100, 3):
        before.mark_block_begun((0, number))
    notes = (b"", encode_progress([before.progress_to_publish()]))
    views = [Member(peer_id="1", peer_index=1, note=note) for note in notes]

    def publish(note):
        return done(MembershipView((replace(own, note=note), views.pop(0) if len(views) > 1 else views[0])))

    sampler = PeerSampler(before.layout, SamplerCoordinator(publish, own=0, present=[0, 1], goes_on=True))
    sampler.set_epoch(0)
    begun = {sample for number in range(0, 100, 3) for sample in before.sample_indices((0, number)).tolist()}
    assert not begun & set(sampler)
    assert len(views) == 1


def test_sampler_raises_after_peer_has_left():
    swarm = Swarm(1)
    swarm.shares[0].publish_final_progress()
    with pytest.raises(UserError, match="this peer has left"):
        list(swarm.samplers[0])


def test_sampler_continues_interrupted_epoch_and_skips_finished_epochs():
    sampler = alone(10)
    first = [index for _, index in zip(range(4), sampler, strict=False)]
    assert sampler.epoch == 0
    assert sorted([*first, *sampler]) == list(range(10))
    assert list(sampler.epochs(1)) == []
    assert [(epoch, len(list(sampler))) for epoch in sampler.epochs(3)] == [(1, 10), (2, 10)]
    with pytest.raises(UserError, match="iterate the sampler in every epoch"):
        list(alone(10).epochs(2))


def test_set_epoch_selects_epoch_without_repeating_seen_samples():
    sampler, other = alone(10), alone(10)
    sampler.set_epoch(0)
    assert list(sampler) == list(other)
    sampler.set_epoch(0)
    assert list(sampler) == []  # seen already
    with pytest.raises(UserError, match="number of an epoch"):
        sampler.set_epoch(-1)


def test_sampler_works_with_data_loader():
    data = torch.utils.data.TensorDataset(torch.arange(10.0))
    loader = DataLoader(data, sampler=alone(10), batch_size=4)
    assert len(loader) == 3
    assert sorted(torch.cat([batch for (batch,) in loader]).tolist()) == list(range(10))


class Numbers(IterableDataset[int]):
    def __iter__(self):
        return iter(range(20))


def test_iterable_dataset_is_split_among_peers_and_loader_workers():
    streams = [PeerStream(Numbers(), own=index, members=lambda: (0, 1, 4)) for index in (0, 1, 4)]
    assert [list(stream) for stream in streams] == [list(range(start, 20, 3)) for start in range(3)]
    loaded = [DataLoader(stream, batch_size=None, num_workers=2) for stream in streams]
    assert sorted(int(item) for loader in loaded for item in loader) == list(range(20))


NUM_SAMPLES = 100


class Swarm:
    """Peers that see each other's progress without delay."""

    def __init__(self, num_peers):
        self._members = {index: Member(peer_id=str(index), peer_index=index) for index in range(num_peers)}
        layout = EpochLayout(NUM_SAMPLES, num_initial_peers=num_peers, seed=0)
        self.shares = [
            SamplerCoordinator(partial(self._publish, index), own=index, present=self._members)
            for index in self._members
        ]
        self.samplers = [PeerSampler(layout, shares) for shares in self.shares]

    def change(self, index, **changes):
        """Changes a peer's declaration."""
        self._members[index] = replace(self._members[index], **changes)

    def _publish(self, index, note):
        self.change(index, note=note)
        return done(MembershipView(tuple(self._members.values())))


@pytest.mark.parametrize("has_finished", [False, True])
def test_samples_seen_after_checkpoint_are_repeated_after_crash(has_finished):
    """A slower peer, which saves later, knows of those samples, and of those of a third peer that has left."""
    swarm = Swarm(3)
    fast, slow, gone = swarm.samplers
    seen = list(islice(gone, 10))
    swarm.shares[2].exchange_progress_now()
    swarm.change(2, left=True)
    seen += islice(fast, 10)
    saved = [fast.state_dict()]
    assert len(list(islice(fast, None if has_finished else 20))) >= 20
    swarm.shares[0].exchange_progress_now()
    swarm.change(0, is_done=has_finished)
    seen += islice(slow, 20)
    saved.append(slow.state_dict())

    again = Swarm(2)
    for sampler, state, shared in zip(again.samplers, saved, again.shares, strict=True):
        sampler.load_state_dict(state)
        shared.exchange_progress_now()
    for sampler in again.samplers:
        sampler.set_epoch(0)
        seen += sampler
    assert sorted(seen) == list(range(NUM_SAMPLES))


def test_unseen_samples_at_epoch_end_survive_second_resume():
    def resumed(state):
        (sampler,) = Swarm(1).samplers
        sampler.load_state_dict(state)
        return sampler

    (sampler,) = Swarm(1).samplers
    seen = list(sampler)
    again = resumed(sampler.state_dict(seen=NUM_SAMPLES - 10))
    assert next(iter(again)) == seen[-10]
    assert list(resumed(again.state_dict(seen=0))) == seen[-10:]


def test_sample_order_does_not_depend_on_default_device():
    layouts = [EpochLayout(10, num_initial_peers=2, seed=0, shuffle=shuffle) for shuffle in (True, False)]
    orders = [layout.sample_order(1).tolist() for layout in layouts]
    with torch.device("meta"):  # stands in for "cuda"
        assert [layout.sample_order(1).tolist() for layout in layouts] == orders


def test_malformed_or_mismatched_progress_is_ignored():
    ours, theirs = (BlockTracker(EpochLayout(num, num_initial_peers=2, seed=0), own=0) for num in (10, 11))
    theirs.mark_block_begun((0, 3))
    ours.merge_progress(theirs.progress_to_publish())
    assert ours.next_block(last=0) == (0, 0)
    (progress,) = decode_progress(encode_progress([ours.progress_to_publish()]))
    assert progress == ours.progress_to_publish()
    for wire in (b"", b"x", zlib.compress(b"{}"), zlib.compress(b"[1]"), zlib.compress(b'[{"deck": {}}]')):
        assert decode_progress(wire) == []
    text = json.dumps([{**progress.to_dict(), "first": -1}])
    assert decode_progress(zlib.compress(text.encode())) == []
    assert decode_progress(zlib.compress(b" " * (sample_blocks._MAX_BYTES + 1))) == []


def test_oversized_progress_is_truncated_to_earliest_epochs():
    """One initial peer is missing, so its blocks are assigned at random and compress badly."""
    layout = EpochLayout(10_000, num_initial_peers=3, seed=0)
    ahead = BlockTracker(layout, own=0, members=[1])
    for epoch in range(300):
        for number in np.flatnonzero(layout.block_owners(epoch, [0, 1]) == 0):
            ahead.mark_block_begun((epoch, int(number)))
    few = encode_progress_within_max_bytes([ahead, BlockTracker(layout, own=0)], max_bytes=4_000)
    assert 2_000 < len(few) <= 4_000
    published, other = decode_progress(few)
    assert 4 <= len(published.begun) == max(published.begun) + 1, "the earliest epochs, in which the others are"
    assert other == BlockTracker(layout, own=0).progress_to_publish()
    assert all(ahead.progress_to_publish().begun[epoch] == bits for epoch, bits in published.begun.items())
    with pytest.raises(UserError, match="too many to coordinate"):
        encode_progress_within_max_bytes([ahead], max_bytes=50)


class CountingTracker(BlockTracker):
    """Counts the epochs that it examines and that it publishes."""

    num_looked_at = num_published = 0

    def _pending_block_mask(self, epoch):
        self.num_looked_at += 1
        return super()._pending_block_mask(epoch)

    def progress_to_publish(self, *, max_epochs=None):
        progress = super().progress_to_publish(max_epochs=max_epochs)
        self.num_published += len(progress.begun)
        return progress


def test_finding_next_sample_block_does_not_slow_down_when_peer_is_many_epochs_ahead():
    """The other peer has not begun anything."""
    ahead = CountingTracker(EpochLayout(1_000, num_initial_peers=3, seed=0), own=0, members=[1])
    looked_at, published = [], []
    for epoch in range(200):
        before, num_begun = ahead.num_looked_at, 0
        while (block := ahead.next_block(last=epoch)) is not None:
            ahead.mark_block_begun(block)
            num_begun += 1
        looked_at.append((ahead.num_looked_at - before) // num_begun)
        ahead.num_published = 0
        encode_progress_within_max_bytes([ahead], max_bytes=2_000)
        published.append(ahead.num_published)
    assert ahead.first_open_epoch == 0
    assert max(looked_at) == looked_at[0]
    assert max(published) == max(published[:50])
    ahead.set_members([])
    inherited = int(np.flatnonzero(ahead.layout.block_owners(0, [0, 1]) == 1)[0])
    assert ahead.next_block(last=200) == (0, inherited)
