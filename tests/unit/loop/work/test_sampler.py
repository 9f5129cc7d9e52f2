"""`peer.sampler`: simulated swarms with slow, joining and dying peers on a bad network; passes; saved positions."""

import json
import random
import zlib
from functools import partial
from itertools import islice

import msgpack
import pytest
import torch
from torch.utils.data import BatchSampler, DataLoader

from ray_gossip.checkpoints.position import merge_positions
from ray_gossip.errors import UserError
from ray_gossip.events.notifier import Notifier
from ray_gossip.loop.work.ledger import OWNER_PERIOD, blocks_by_owner
from ray_gossip.loop.work.peer_work import PeerWork
from ray_gossip.loop.work.sample_order import sample_indices
from ray_gossip.loop.work.sampler import PeerSampler, sampler_layout
from ray_gossip.loop.work.share import Share
from tests.unit.loop.work.simulated_sharing import World

NUM_EPOCHS = 5
LATER_ORDER = [5, 2, 6, 8, 7, 4, 1, 3, 0, 9]  # of ten samples with seed 0 in epoch 77; stored runs depend on it


def random_world(seed):
    """Returns peers of different speeds that train for about a minute, and a function that trains a further one."""
    drawn = random.Random(seed)
    num_peers = drawn.randint(1, 5)
    num_samples = drawn.randint(20, 150) if seed % 10 else 9000  # blocks of one sample, or of several
    network = {"loss": drawn.choice([0, 0.05, 0.2]), "delay_s": drawn.choice([0, 1.5]), "lag_s": drawn.choice([0, 1])}
    world = World(num_peers, num_samples, seed=seed, **network)
    batch_size = drawn.choice([1, 3]) if seed % 10 else 100

    def train(peer):
        step_s = 10 * num_peers * batch_size / num_samples * drawn.choice([0.7, 1, 1, 3, 10])
        # Until it has timed a step, a loop keeps its blocks for 10 s. Then it counts as stuck.
        peer.num_doubtful_samples = 2 * batch_size if 1.2 * step_s > 10 else 0
        peer.train(num_epochs=NUM_EPOCHS, step_s=step_s, batch_size=batch_size)

    for peer in world.peers:
        world.start(partial(train, peer), at=drawn.uniform(0, 3))
    return world, train


@pytest.mark.thorough
@pytest.mark.search
def test_each_epoch_covers_every_sample_once_despite_membership_changes(seed):
    world, train = random_world(seed)
    num_peers = len(world.peers)
    for peer in world.random.sample(world.peers, world.random.randint(0, num_peers - 1)):
        world.at(world.random.uniform(1, 40), partial(setattr, peer, "should_leave", True))
    for index in range(num_peers, num_peers + world.random.randint(0, 3)):
        world.start(lambda index=index: train(world.join(index)), at=world.random.uniform(0, 60))
    world.run()
    seen, wanted = world.count_seen(), world.every_sample_once(NUM_EPOCHS)
    assert set(seen - wanted) <= {each[1:] for peer in world.peers for each in peer.seen[: peer.num_doubtful_samples]}
    assert not wanted - seen


@pytest.mark.thorough
@pytest.mark.search
def test_killing_peer_repeats_only_its_recently_seen_samples(seed):
    world, train = random_world(seed)
    killed_at = {}
    for peer in world.random.sample(world.peers, world.random.randint(0, len(world.peers) - 1)):
        killed_at[peer] = world.random.uniform(5, 40)
        world.at(killed_at[peer], peer.kill)
        if world.random.random() < 0.5:
            index = peer.member.peer_index
            world.start(lambda index=index: train(world.join(index, incarnation=1)), at=killed_at[peer] + 5)
    world.run()
    seen, wanted = world.count_seen(), world.every_sample_once(NUM_EPOCHS)
    recent = {(epoch, sample) for peer, at in killed_at.items() for when, epoch, sample in peer.seen if when > at - 3}
    doubtful = {each[1:] for peer in world.peers for each in peer.seen[: peer.num_doubtful_samples]}
    assert set(seen - wanted) <= recent | doubtful
    assert not wanted - seen


def train_four_peers(slowness, *, kill_at=None):
    world = World(4, 400)
    for peer, factor in zip(world.peers, [1, 1, 1, slowness], strict=True):
        world.start(partial(peer.train, num_epochs=24, step_s=0.05 * factor, batch_size=4))
    if kill_at is not None:
        world.at(kill_at, world.peers[1].kill)
    world.run()
    return world


@pytest.mark.thorough
@pytest.mark.parametrize("slowness", [1, 3, 10])
def test_slow_peer_does_not_delay_other_peers(slowness):
    world = train_four_peers(slowness)
    ideal_s = 24 * 100 * 0.05 / (3 + 1 / slowness)
    assert max(peer.ended_at for peer in world.peers) < 1.1 * ideal_s
    assert world.count_seen() == world.every_sample_once(24)
    assert all(peer.sampler.progress == 1.0 for peer in world.peers)
    for peer in world.peers:
        epochs = [epoch for _, epoch, _ in peer.seen]
        assert epochs == sorted(epochs)


@pytest.mark.thorough
def test_dead_peer_does_not_delay_other_peers():
    world = train_four_peers(1, kill_at=10.0)
    ideal_s = 10 + (24 * 100 * 0.05 - 4 * 10) / 3
    assert max(peer.ended_at or 0 for peer in world.peers) < 1.1 * ideal_s


@pytest.mark.thorough
def test_peer_that_hangs_or_has_no_sampler_lends_its_blocks():
    world = World(2, 100)
    world.peers[0].train(num_epochs=100, step_s=0.01, batch_size=50)
    assert world.count_seen() == world.every_sample_once(100)


def test_loop_with_set_epoch_shares_work_with_slow_and_joining_peers():
    world = World(2, 200)

    def train(peer, step_s):
        for epoch in range(3):
            peer.sampler.set_epoch(epoch)
            for sample in peer.sampler:
                peer.seen.append((world.now, 0, sample))
                peer.sampler.count_step()
                peer.sleep(step_s)

    world.start(partial(train, world.peers[0], 0.05))
    world.start(partial(train, world.peers[1], 0.5))
    world.start(lambda: train(world.join(2), 0.05), at=3)
    world.run()
    assert set(world.count_seen().values()) == {3}
    assert len(world.peers[0].seen) > 5 * len(world.peers[1].seen)


@pytest.mark.thorough
@pytest.mark.parametrize("num_peers", [40, pytest.param(160, marks=pytest.mark.slow)])
def test_traffic_per_peer_does_not_grow_with_swarm_size(num_peers):
    """Each peer has the same work in both swarms. One is ten times slower, so that all want its blocks."""

    def busiest_peer(num_peers):
        world = World(num_peers, 40 * num_peers)
        for peer in world.peers:
            step_s = 5.0 if peer is world.peers[0] else 0.5
            world.start(partial(peer.train, num_epochs=3, step_s=step_s, batch_size=4))
        world.run()
        assert world.count_seen() == world.every_sample_once(3)
        return max(world.num_notes.values()) / world.now, max(world.num_bytes.values()) / world.now

    notes_per_s, bytes_per_s = busiest_peer(num_peers)
    assert notes_per_s < 2 * busiest_peer(10)[0]
    assert bytes_per_s < 50_000


def test_block_owners_are_balanced_and_change_minimally_with_membership():
    three, four, five = (blocks_by_owner(members, 4) for members in [(0, 1, 3), (0, 1, 2, 3), (0, 1, 2, 3, 4)])
    assert [blocks.bit_count() for blocks in four.values()] == [1024] * 4
    assert all(four[index] & ~three[index] == 0 for index in three)
    assert all(five[index] & ~four[index] == 0 for index in four)
    for owners in (three, five):
        assert sum(owners.values()) == 2**OWNER_PERIOD - 1
        assert all(abs(blocks.bit_count() - OWNER_PERIOD / len(owners)) < 100 for blocks in owners.values())


def test_work_sharing_ignores_malformed_notes_and_unknown_senders():
    world = World(2, 10)
    peer = world.peers[0]
    all_done = [0, list(world.layout), False, True, False, 70, [0, b""], []]
    peer.sharing.receive("stranger", zlib.compress(msgpack.packb(all_done)))
    damages = [(1, [0, 0, True, 0]), (5, -1), (5, "x"), (6, [70, b"x" * 20_000]), (6, None), (7, [[1]])]
    for position, value in damages:
        peer.sharing.receive(
            "1.0", zlib.compress(msgpack.packb([*all_done[:position], value, *all_done[position + 1 :]]))
        )
    for payload in (b"", b"\xc1", b"\x91" * 5000, msgpack.packb({}), b"\x81\x80\x00"):
        peer.sharing.receive("1.0", payload)
        peer.sharing.receive("1.0", zlib.compress(payload))
    assert peer.sampler.share.first_open_sample == 0
    peer.sharing.receive("1.0", zlib.compress(msgpack.packb(all_done)))
    assert peer.sampler.share.first_open_sample == 70


def test_peer_with_different_dataset_size_is_rejected_without_stopping_others():
    world = World(1, 100)
    world.start(partial(world.peers[0].train, num_epochs=1, step_s=0.2))
    world.sleep(6)
    world.layout = sampler_layout(60, seed=0, shuffle=True)
    with pytest.raises(UserError, match=r"peer-00 .*num_samples=100.*num_samples=60"):
        world.join(1).train(num_epochs=1, step_s=0.2)
    world.run()
    assert len(world.peers[0].seen) == 100


def test_sampler_raises_after_peer_has_left():
    (peer,) = World(1, 10).peers
    peer.stop()
    with pytest.raises(UserError, match="this peer has left"):
        list(peer.sampler)


# Passes


def single_peer_sampler(num_samples, *, seed=0, shuffle=True, **options):
    layout = sampler_layout(num_samples, seed=seed, shuffle=shuffle)
    return PeerSampler(Share(layout, World(1, 1).peers[0].sharing, number=1), **options)


def train_on(sampler, samples):
    """Takes a local step for each sample, and returns them."""
    trained = []
    for sample in samples:
        sampler.count_step()
        trained.append(sample)
    return trained


@pytest.mark.thorough
@pytest.mark.parametrize("num_samples", [1, 7, 5000, 9001])
def test_single_peer_sees_every_sample_once_per_epoch_in_new_order(num_samples):
    sampler = single_peer_sampler(num_samples)
    assert len(sampler) == num_samples
    epochs = [list(sampler) for _ in range(3)]
    assert all(sorted(epoch) == list(range(num_samples)) for epoch in epochs)
    assert num_samples == 1 or epochs[0] != epochs[1]
    assert list(single_peer_sampler(num_samples, shuffle=False)) == list(range(num_samples))
    assert list(single_peer_sampler(num_samples, seed=1)) != epochs[0] or num_samples == 1


def test_samples_that_loop_with_set_epoch_never_reaches_are_reported_at_its_end():
    peer = World(1, 1).peers[0]
    sampler = peer.work.add(sampler_layout(10, seed=0, shuffle=True), partial(PeerSampler, notifier=peer.notifier))
    for _ in with_set_epoch(sampler, 3):
        train_on(sampler, islice(sampler, 6))
    peer.work.report_skipped()
    (notice,) = peer.notices
    assert "has skipped 12 samples" in notice


def with_set_epoch(sampler, num_epochs):
    for epoch in range(num_epochs):
        sampler.set_epoch(epoch)
        yield epoch


@pytest.mark.parametrize("has_gradients", [False, True])
@pytest.mark.parametrize("epochs", [PeerSampler.epochs, with_set_epoch])
def test_second_pass_within_epoch_repeats_samples_without_advancing(epochs, has_gradients):
    sampler, plain, trained_epochs = single_peer_sampler(10), single_peer_sampler(10), []
    for epoch in epochs(sampler, 6):
        trained_epochs.append(epoch)
        with torch.set_grad_enabled(has_gradients):
            before = list(sampler)
        trained = train_on(sampler, sampler)
        with torch.set_grad_enabled(has_gradients):
            assert before == trained == list(sampler) == list(plain)
    assert trained_epochs == list(range(6))
    assert sampler.num_yielded == 60
    assert list(sampler) == trained


def test_pass_under_no_grad_does_not_advance_sampler():
    sampler, plain = single_peer_sampler(10), single_peer_sampler(10)
    with torch.no_grad():
        assert sorted(sampler) == list(range(10))
    for _ in range(3):
        trained = []
        for sample in sampler:
            trained += train_on(sampler, [sample])
            with torch.no_grad():  # in the middle of the epoch
                assert list(sampler) == trained
        with torch.no_grad():
            repeated = list(sampler)
        assert trained == repeated == list(plain)


def test_evaluation_pass_splits_samples_equally_among_peers():
    first, second = World(2, 10).peers
    with torch.no_grad():
        shares = [list(first.sampler), list(second.sampler)]
    assert [len(share) for share in shares] == [5, 5]
    assert sorted(shares[0] + shares[1]) == list(range(10))


def test_peeking_at_first_batch_loses_no_samples():
    sampler, plain = single_peer_sampler(10), single_peer_sampler(10)
    loader = DataLoader(range(10), batch_size=4, sampler=sampler)
    assert len(loader) == 3
    next(iter(loader))
    for _ in sampler.epochs(2):
        next(iter(loader))
        assert torch.cat(train_on(sampler, loader)).tolist() == list(plain)


def test_sampler_continues_interrupted_epoch_and_skips_finished_epochs():
    sampler = single_peer_sampler(10)
    first = train_on(sampler, islice(sampler, 4))
    assert sampler.epoch == 0
    assert sorted(first + train_on(sampler, sampler)) == list(range(10))
    assert list(sampler.epochs(1)) == []
    chunks = [(epoch, len(train_on(sampler, islice(sampler, 6)))) for epoch in sampler.epochs(3)]
    assert chunks == [(1, 6), (1, 4), (2, 6), (2, 4)]


def test_epochs_ignores_set_epoch_of_wrapping_loader():
    sampler, plain = single_peer_sampler(10), single_peer_sampler(10)
    for _ in sampler.epochs(3):
        sampler.set_epoch(0)
        assert train_on(sampler, sampler) == list(plain)


def test_invalid_use_of_epochs_and_set_epoch_is_rejected():
    with pytest.raises(UserError, match="iterate the sampler in every epoch"):
        list(single_peer_sampler(10).epochs(2))
    with pytest.raises(UserError, match=r"epochs\(-1\): give a number, 0 or more"):
        list(single_peer_sampler(10).epochs(-1))
    with pytest.raises(UserError, match="number of an epoch"):
        single_peer_sampler(10).set_epoch(-1)


def test_sampler_length_is_unchanged_when_peers_join_or_leave():
    world = World(3, 100)
    world.peers[2].leave()
    world.join(3)
    world.sleep(1)
    assert [len(peer.sampler) for peer in world.peers] == [34] * 4


def test_progress_counts_trained_samples_of_whole_swarm():
    world = World(2, 100)
    for peer in world.peers:
        assert peer.sampler.progress is None
        epochs = peer.sampler.epochs(2)
        next(epochs)
        train_on(peer.sampler, islice(peer.sampler, 20))
    world.sleep(1)
    assert [peer.sampler.progress for peer in world.peers] == [0.2, 0.2]


def test_sample_order_does_not_depend_on_default_device():
    layout = sampler_layout(10, seed=0, shuffle=True)
    with torch.device("meta"):  # stands in for "cuda"
        assert sample_indices(layout, 770, 780) == LATER_ORDER


@pytest.mark.thorough
@pytest.mark.parametrize("num_samples", [2**20 + 1, 3_000_000])
def test_large_data_set_is_shuffled_without_table(num_samples):
    layout = sampler_layout(num_samples, seed=0, shuffle=True)
    order = torch.tensor(sample_indices(layout, 0, num_samples))
    assert torch.equal(order.sort().values, torch.arange(num_samples))
    first = order[:100_000].double() / num_samples
    assert (first.histc(10, 0, 1) - 10_000).abs().max() < 400
    later = torch.tensor(sample_indices(layout, num_samples, num_samples + 100_000)).double()
    assert torch.stack([first[:-1], first[1:], later[1:]]).corrcoef().triu(1).abs().max() < 0.015


def test_fraction_of_epoch_ends_after_its_samples():
    sampler = single_peer_sampler(10_000)
    assert len({sample for _ in sampler.epochs(0.2501) for sample in train_on(sampler, sampler)}) == 2501
    assert sampler.progress == 1


def test_first_set_epoch_resumes_at_that_epoch():
    sampler = single_peer_sampler(100)
    for epoch in (3, 4):
        sampler.set_epoch(epoch)
        assert sorted(train_on(sampler, sampler)) == list(range(100))


def test_peer_with_empty_first_pass_does_not_end_that_epoch_for_others():
    first, second = World(2, 1).peers
    second.sampler.set_epoch(0)
    assert list(second.sampler) == []
    second.sampler.set_epoch(1)
    list(second.sampler)
    first.sleep(1)
    first.sampler.set_epoch(0)
    assert list(first.sampler) == [0]


# What the sampler cannot know


def read_ahead(sampler):
    for _ in sampler.epochs(2):
        train_on(sampler, list(sampler))


def leave_each_pass_early(sampler):
    for _ in sampler.epochs(1):
        train_on(sampler, islice(sampler, 5))


def train_two_stages(sampler):
    for _ in range(2):
        for _ in sampler.epochs(1):
            train_on(sampler, sampler)


def validate_with_gradients(sampler):
    list(sampler), list(sampler)


def train_on_batches_of_seven(sampler):
    for _ in sampler.epochs(2):
        train_on(sampler, BatchSampler(sampler, 7, drop_last=False))


@pytest.mark.parametrize(
    ("loop", "advice"),
    [
        (read_ahead, "peer.loader(dataset, sort_key=...)"),
        (leave_each_pass_early, "limit the steps of each epoch, use peer.loader"),
        (train_two_stages, "which adds n epochs"),
        (validate_with_gradients, "peer.eval_loader"),
        (train_on_batches_of_seven, "drop_last=True"),
    ],
)
def test_sampler_warns_once_and_names_loader(loop, advice):
    world, warnings = World(2, 100), []
    world.sleep(10)
    share = Share(world.layout, world.peers[0].sharing)
    loop(
        PeerSampler(
            share,
            is_only_source=lambda: False,
            needs_full_batches=True,
            notifier=Notifier(lambda notice: warnings.append(notice.text)),
        )
    )
    (warning,) = warnings
    assert advice in warning


def test_reported_samples_count_for_sampler_that_loop_reads_ahead_beside_another():
    work, num_reported = PeerWork(World(1, 1).peers[0].sharing), 0
    make = partial(PeerSampler, num_reported=lambda: num_reported)
    sampler, _ = (work.add(sampler_layout(100, seed=0, shuffle=True), make) for _ in range(2))
    for _ in sampler.epochs(1):
        for _ in list(sampler):
            num_reported += 1
            work.count_step(is_reported=True)
            assert work.progress == num_reported / 100


# Saved positions


@pytest.mark.parametrize("num_samples", [50, 10_000])  # blocks of one sample, and of several
@pytest.mark.parametrize("cut", [0, 1, 31, 49, 50, 75])
def test_loaded_sampler_resumes_at_next_sample(num_samples, cut):
    def taken(sampler, num):
        endless = (index for _ in iter(int, 1) for index in sampler)
        return list(islice(endless, num))

    straight, first, second = (
        single_peer_sampler(num_samples),
        single_peer_sampler(num_samples),
        single_peer_sampler(num_samples),
    )
    everything = taken(straight, 130)
    before = taken(first, cut)
    state = json.loads(json.dumps(first.state_dict()))
    second.load_state_dict(state)
    assert before + taken(second, 130 - cut) == everything
    ahead = single_peer_sampler(num_samples)
    assert taken(ahead, cut + 20)[:cut] == before
    third = single_peer_sampler(num_samples)
    third.load_state_dict(ahead.state_dict(seen=cut))
    assert before + taken(third, 130 - cut) == everything


@pytest.mark.parametrize("is_first", [True, False])
def test_prefetched_samples_are_not_lost_when_merging_sampler_states(is_first):
    ahead, other, later = (single_peer_sampler(100) for _ in range(3))
    taken = train_on(ahead, islice(ahead, 10))  # the steps count the prefetched samples too
    other.load_state_dict(ahead.state_dict())
    for state in (ahead.state_dict(seen=5), other.state_dict())[:: 1 if is_first else -1]:
        later.load_state_dict(state)
    saved = later.state_dict()
    seen = [sample for _ in later.epochs(1) for sample in later]
    assert sorted(taken[:5] + seen) == list(range(100))
    again = single_peer_sampler(100)
    again.load_state_dict(saved)
    assert list(again) == seen


def test_sampler_state_dict_format_is_stable():
    sampler = single_peer_sampler(10, shuffle=False)
    sampler.load_state_dict(
        {"position": '[[10, 0, false, 10, 2, 0], 1, [1, "eJxjAgAAAwAD"], [[3, 7]], [0, "eJwDAAAAAAE="], [], []]'}
    )
    assert list(sampler) == [2, 3, 7, 8, 9]


def test_sampler_loads_state_dict_of_earlier_version():
    sampler = single_peer_sampler(10, shuffle=False)
    layout = {"num_samples": 10, "founders": 2, "seed": 0, "shuffle": False}
    sampler.load_state_dict(
        {"deck": layout, "members": [0, 1], "first": 1, "begun": {"1": "ffc0", "2": "a880"}, "offsets": [[2, 6, 0]]}
    )
    assert [(epoch, sorted(sampler)) for epoch in sampler.epochs(3)] == [(2, [1, 3, 5, 6, 7, 9])]


@pytest.mark.filterwarnings("ignore:.*single process")
def test_sampler_loads_distributed_checkpoint_of_earlier_version(tmp_path):
    import torch.distributed.checkpoint as dcp

    layout = {"num_samples": 10, "founders": 2, "seed": 0, "shuffle": False}
    earlier = {"deck": layout, "first": 2, "begun": {"2": "a880"}, "offsets": [[2, 6, 0]]}
    dcp.save({"sampler": earlier}, checkpoint_id=tmp_path)
    sampler = single_peer_sampler(10, shuffle=False)
    dcp.load({"sampler": sampler}, checkpoint_id=tmp_path)
    assert [(epoch, sorted(sampler)) for epoch in sampler.epochs(3)] == [(2, list(range(10)))]


EARLIER_STATE = {"deck": {"num_samples": 10, "seed": 0, "shuffle": True}, "first": 0, "begun": {}, "offsets": []}
DAMAGES = [{"deck": None}, {"begun": []}, {"begun": {"0": "xyz"}}, {"first": -5}]
OFFSETS = [[[1]], [["a", 1, 2]], [[0, 4, 99]], [[0, 11, 0]], [[-1, 0, 0]]]
POSITIONS = [None, "[", "[]", '[[10, 0, true, 10, 1, 0], 0, [0, "x"], [], [0, ""], [], []]']


@pytest.mark.parametrize(
    "damage", [*DAMAGES, *({"offsets": each} for each in OFFSETS), *({"position": each} for each in POSITIONS)]
)
def test_corrupt_or_mismatched_sampler_state_is_rejected(damage):
    sampler = single_peer_sampler(10)
    for state in (EARLIER_STATE | damage, {}, None):
        with pytest.raises(UserError, match="damaged"):
            sampler.load_state_dict(state)
    next(iter(sampler))
    with pytest.raises(UserError, match=r"num_samples=10.*num_samples=11"):
        single_peer_sampler(11).load_state_dict(sampler.state_dict())


@pytest.mark.parametrize("num_peers", [1, 2, 5])
def test_samples_seen_after_checkpoint_are_repeated_after_crash(num_peers):
    """A slower peer, which saves later, knows of those samples, and of those of a third peer that has left."""
    world = World(3, 100)
    fast, slow, gone = (peer.sampler for peer in world.peers)
    seen = train_on(gone, islice(gone, 10))
    world.peers[2].leave()
    world.sleep(10)
    seen += train_on(fast, islice(fast, 10))
    saved = [fast.state_dict()]
    train_on(fast, islice(fast, 20))
    world.sleep(1)
    seen += train_on(slow, islice(slow, 20))
    saved.append(slow.state_dict())

    again = World(num_peers, 100, is_first_start=False)
    for peer in again.peers:
        peer.sampler.load_state_dict(merge_positions(saved))
        again.start(partial(peer.train, num_epochs=1, step_s=0.1))
    again.run()
    assert sorted(seen + [sample for _, sample in again.count_seen().elements()]) == list(range(100))


def test_leaving_peer_hands_over_rest_of_its_block():
    world = World(2, 10 * OWNER_PERIOD)
    leaving, staying = world.peers
    seen = train_on(leaving.sampler, islice(leaving.sampler, 3))
    leaving.leave()
    staying.train(num_epochs=1, step_s=0.1, batch_size=1000)
    assert sorted(seen + [sample for *_, sample in staying.seen]) == list(range(10 * OWNER_PERIOD))


def test_unseen_samples_at_epoch_end_survive_second_resume():
    def resumed(state):
        sampler = single_peer_sampler(100)
        sampler.load_state_dict(state)
        return sampler

    sampler = single_peer_sampler(100)
    seen = list(sampler)
    again = resumed(sampler.state_dict(seen=90))
    assert next(iter(again)) == seen[-10]
    assert list(resumed(again.state_dict(seen=0))) == seen[-10:]
