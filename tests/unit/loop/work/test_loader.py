"""`peer.loader` and `peer.eval_loader` with real DataLoaders, on simulated peers."""

import io
import threading
import tracemalloc
from collections import Counter
from functools import partial
from itertools import islice

import pytest
import torch
from torch.nn.utils.rnn import pack_sequence
from torch.utils.data import DataLoader, IterableDataset

from ray_gossip.errors import UserError
from ray_gossip.loop.work.loader import EvalLoader, PeerLoader
from ray_gossip.state.ranks.rank_group import RankGroup
from tests.unit.loop.work.simulated_sharing import World


def make_loader(peer, dataset, batch_size=4, *, shuffle=True, sort_key=None, accumulate=1, drop_last=False, **options):
    loader = PeerLoader(
        dataset,
        batch_size=batch_size,
        accumulate=accumulate,
        drop_last=drop_last,
        shuffle=shuffle,
        seed=0,
        order=options.pop("order", 0),
        weights=options.pop("weights", None),
        sort_key=sort_key,
        device=options.pop("device", None),
        options=options,
        num_peers=peer.world.num_initial_peers,
        ranks=RankGroup(),
        call=lambda _, action: action(),
    )
    loader.join_work(peer.work)
    return loader


def lone_loader(dataset, *args, **options):
    return make_loader(World(1, 1).peers[0], dataset, *args, **options)


def train_on(loader, batches):
    """Takes a step for each batch, and returns them as lists."""
    trained = []
    for batch in batches:
        loader.queue.count_step()
        trained.append(batch.tolist())
    return trained


def flatten(batches):
    return [sample for batch in batches for sample in batch]


def train_swarm(loops, **network):
    """Runs one function of a peer for each peer, and returns their results."""
    world, results = World(len(loops), 1, **network), [None] * len(loops)
    for index, (peer, loop) in enumerate(zip(world.peers, loops, strict=True)):
        world.start(lambda index=index, peer=peer, loop=loop: results.__setitem__(index, loop(peer)))
    world.run()
    return results


def train_epochs(peer, *, step_s, batch_size=6, num_samples=600, num_epochs=3):
    loader, seen = make_loader(peer, range(num_samples), batch_size), []
    for epoch in loader.epochs(num_epochs):
        for batch in loader:
            peer.sleep(step_s)
            seen += [(epoch, trained) for trained in train_on(loader, [batch])]
    return seen


def test_peers_of_different_speed_get_full_batches_and_each_sample_once_per_epoch():
    fast, slow = train_swarm([partial(train_epochs, step_s=0.1), partial(train_epochs, step_s=0.5)])
    assert {len(batch) for _, batch in fast + slow} == {6}
    assert sorted((epoch, sample) for epoch, batch in fast + slow for sample in batch) == [
        (epoch, sample) for epoch in range(3) for sample in range(600)
    ]
    assert len(fast) > 4 * len(slow)


def test_peers_with_different_batch_sizes_share_work():
    small, large = train_swarm([partial(train_epochs, step_s=0.1), partial(train_epochs, step_s=0.1, batch_size=16)])
    assert {len(batch) for _, batch in large} == {16}
    counts = Counter(flatten(batch for _, batch in small + large))
    assert min(counts[sample] for sample in range(600)) >= 3
    assert counts.total() < 3 * (600 + 16 + 6)


@pytest.mark.parametrize(("drop_last", "num_batches", "num_different"), [(False, 3, 10), (True, 2, 8)])
def test_last_batch_is_filled_up_or_dropped(drop_last, num_batches, num_different):
    loader = lone_loader(range(10), drop_last=drop_last)
    for _ in loader.epochs(2):
        batches = train_on(loader, loader)
        assert [len(batch) for batch in batches] == [4] * num_batches == [4] * len(loader)
        assert len(set(flatten(batches))) == num_different


@pytest.mark.parametrize("accumulate", [1, 3])
def test_steps_give_work_of_all_initial_peers(accumulate):
    def train(peer, step_s):
        loader, num_steps = make_loader(peer, range(50), accumulate=accumulate), 0
        for number, _ in enumerate(loader.steps(40), start=1):
            peer.sleep(step_s)
            if number % accumulate == 0:
                loader.queue.count_step()
                num_steps += 1
        assert (number, peer.work.progress) == (accumulate * num_steps, 1)
        return num_steps

    fast, slow = train_swarm([partial(train, step_s=0.1), partial(train, step_s=0.3)])
    assert fast + slow == 80
    assert fast > 2 * slow


def test_fractions_of_epoch_follow_each_other():
    loader = lone_loader(range(1000), 10)
    parts = [flatten(batch for _ in loader.epochs(each) for batch in train_on(loader, loader)) for each in (0.25, 0.75)]
    assert [len(part) for part in parts] == [250, 750]
    assert sorted(flatten(parts)) == list(range(1000))


@pytest.mark.parametrize("num_samples", [1600, 10**9])
def test_loop_that_leaves_each_epoch_early_runs_each_epoch_once_also_in_second_stage(num_samples):
    def train(peer):
        loader, passes = make_loader(peer, range(num_samples), 16), []
        for _ in range(2):
            for epoch in loader.epochs(3):
                passes.append((epoch, len(train_on(loader, islice(loader, 5)))))
        return passes

    peers = [train] * (2 if num_samples == 1600 else 1)
    assert train_swarm(peers) == [[(epoch, 5) for epoch in range(6)]] * len(peers)


def test_skipped_samples_are_counted():
    peer = World(1, 1).peers[0]
    loader = make_loader(peer, range(100), 10)
    for _ in loader.epochs(2):
        train_on(loader, islice(loader, 3))
    assert peer.work.counts == (200, 200, 60, 140)
    assert [text.partition(" so far, because its loop left a pass")[0] for text in peer.notices] == [
        "it has skipped 70 samples",
        "it has skipped 140 samples",
    ]


@pytest.mark.thorough
@pytest.mark.parametrize("steps_s", [(0.02, 0.06), (0.02, 0.022), (0.02, 0.03, 0.05, 0.1)])
@pytest.mark.parametrize("validation_s", [0, 5])
@pytest.mark.parametrize("num_workers", [0, pytest.param(1, marks=pytest.mark.slow)])
@pytest.mark.parametrize("owns_equally", [True, False])
def test_zip_with_plain_loader_of_same_length_trains_on_every_sample(owns_equally, steps_s, validation_s, num_workers):
    def train(peer, step_s):
        loader, seen = make_loader(peer, range(320), num_workers=num_workers), []
        for _ in loader.epochs(3):
            for batch, _ in zip(loader, range(len(loader)), strict=False):
                peer.sleep(step_s)
                seen += flatten(train_on(loader, [batch]))
            peer.sleep(validation_s)
        assert peer.notices == []
        return seen

    seen = train_swarm([partial(train, step_s=step_s) for step_s in steps_s], owns_equally=owns_equally)
    assert Counter(flatten(seen)) == dict.fromkeys(range(320), 3)


@pytest.mark.thorough
@pytest.mark.search
def test_returned_batches_are_trained_on_once_or_counted_as_skipped_if_notes_are_lost_or_late(seed):
    def train(peer, step_s):
        loader = make_loader(peer, range(360))
        for _ in loader.epochs(3):
            for batch in islice(loader, len(loader) + 2):
                peer.sleep(step_s)
                train_on(loader, [batch])
        peer.sleep(60)
        return peer.work.counts

    counts = train_swarm(
        [partial(train, step_s=each) for each in (0.05, 0.1, 0.2)],
        seed=seed,
        owns_equally=seed % 2 == 0,
        loss=0.2,
        delay_s=1.5,
    )
    assert sum(each.trained + each.skipped for each in counts) == 3 * 360


@pytest.mark.thorough
@pytest.mark.search
@pytest.mark.parametrize("unit", ["steps", "epochs"])
def test_zipped_loaders_train_on_all_samples_without_waiting_for_each_other(unit, seed):
    def train(peer, step_s):
        first, second = (make_loader(peer, range(240), order=order) for order in range(2))
        if unit == "steps":
            pairs = zip(first.steps(60), second.steps(60), strict=False)
        else:
            epochs = zip(first.epochs(3), second.epochs(3), strict=False)
            pairs = (pair for _ in epochs for pair in zip(first, second, strict=False))
        seen = []
        for pair in pairs:
            peer.sleep(step_s * peer.world.random.uniform(0.5, 1.5))
            peer.work.count_step()
            seen += torch.stack(pair, dim=1).tolist()
        assert peer.world.now < 8, "a lease lasts 10 s"
        return seen

    seen = flatten(train_swarm([partial(train, step_s=each) for each in (0.02, 0.03, 0.1)], seed=seed))
    assert [Counter(samples) for samples in zip(*seen, strict=True)] == [dict.fromkeys(range(240), 3)] * 2


class Damaged:
    """Calls `fail` for sample 5."""

    def __init__(self, fail=lambda: 1 / 0):
        self.fail = fail

    def __len__(self):
        return 16

    def __getitem__(self, index):
        return self.fail() if index == 5 else index


def test_new_iteration_after_error_skips_only_that_batch():
    peer = World(1, 1).peers[0]
    loader = make_loader(peer, Damaged(), shuffle=False)
    for _ in loader.epochs(1):
        with pytest.raises(ZeroDivisionError):
            train_on(loader, loader)
        assert flatten(train_on(loader, loader)) == list(range(8, 16))
    assert (peer.work.counts, peer.work.num_yielded) == ((16, 16, 12, 4), 12)
    cause = "their batches could not be loaded (ZeroDivisionError: division by zero)"
    assert peer.notices == [f"it has skipped 4 samples so far, because {cause}"]


def test_run_that_ends_with_error_resumes_with_that_batch():
    loader, repaired = lone_loader(Damaged(), shuffle=False), lone_loader(range(16), shuffle=False)
    with pytest.raises(ZeroDivisionError):
        train_on(loader, loader.steps(4))
    repaired.load_state_dict(loader.state_dict())
    assert flatten(train_on(repaired, repaired.steps(4))) == list(range(4, 16))


@pytest.mark.slow
@pytest.mark.parametrize("is_persistent", [False, True])
def test_loop_goes_on_with_new_workers_after_timeout(is_persistent):
    options = {"num_workers": 1, "persistent_workers": is_persistent, "timeout": 5}
    loader = lone_loader(Damaged(threading.Event().wait), shuffle=False, **options)
    batches = loader.steps(4)
    with pytest.raises(RuntimeError, match="timed out"):
        train_on(loader, batches)
    assert flatten(train_on(loader, batches)) == list(range(8, 16))


def test_data_set_that_grows_gets_one_notice():
    peer, data = World(1, 1).peers[0], list(range(8))
    loader = make_loader(peer, data)
    for _ in loader.epochs(3):
        train_on(loader, loader)
        data.append(0)
    (notice,) = peer.notices
    assert "has 9 samples now, but the peers go on sharing the first 8" in notice


@pytest.mark.parametrize("weights", [None, range(40)])
def test_resumed_loader_keeps_its_order_whatever_its_generator_is(weights):
    straight, first, second = (
        lone_loader(range(40), weights=weights, generator=torch.Generator().manual_seed(seed)) for seed in (1, 1, 2)
    )
    before = train_on(first, islice(first.steps(20), 7))
    second.load_state_dict(first.state_dict())
    assert before + train_on(second, second.steps(20)) == train_on(straight, straight.steps(20))


def test_peers_with_different_generators_agree_on_one_order():
    def train(peer):
        loader = make_loader(peer, range(80), generator=torch.Generator().manual_seed(peer.member.peer_index))
        return flatten(train_on(loader, loader.steps(10)))

    assert sorted(flatten(train_swarm([train, train]))) == list(range(80))


def test_sorting_within_blocks_makes_batches_of_similar_samples_and_keeps_progress():
    peer = World(1, 1).peers[0]
    loader = make_loader(peer, range(1600), 16, sort_key=lambda index: index * 37 % 101)
    seen, spreads, progress = [], [], []
    for _ in loader.epochs(1):
        for batch in loader:
            progress.append(peer.work.progress)
            seen += flatten(train_on(loader, [batch]))
            spreads.append(int((batch * 37 % 101).max() - (batch * 37 % 101).min()))
    assert sorted(seen) == list(range(1600))
    assert progress == pytest.approx([step / 100 for step in range(100)])
    assert max(spreads) < 12


@pytest.mark.thorough
@pytest.mark.parametrize("options", [{}, {"num_workers": 2}, {"num_workers": 1, "persistent_workers": True}])
@pytest.mark.parametrize("cut", [7, 25])
def test_saved_position_counts_trained_batches_whatever_is_prefetched(options, cut):
    def batches(loader):
        return (batch for _ in loader.epochs(2) for batch in loader)

    straight, first, second = lone_loader(range(100)), *(lone_loader(range(100), **options) for _ in range(2))
    upcoming = batches(first)
    before = train_on(first, islice(upcoming, cut))
    next(upcoming)  # received, but no step has trained on it
    torch.save(first.state_dict(), file := io.BytesIO())
    second.load_state_dict(torch.load(io.BytesIO(file.getvalue()), weights_only=True))
    assert before + train_on(second, batches(second)) == train_on(straight, batches(straight))


def test_script_that_resumes_by_itself_names_its_start():
    loader = lone_loader(range(100), 10)
    passes = [
        (epoch, loader.queue.share.progress, len(train_on(loader, loader))) for epoch in loader.epochs(5, start=3)
    ]
    assert passes == [(3, 0.6, 10), (4, 0.8, 10)]
    loader = lone_loader(range(100), 10, shuffle=False)
    assert flatten(train_on(loader, loader.steps(5, start=3))) == list(range(30, 50))


def test_loader_continues_position_of_earlier_version():
    loader = lone_loader(range(10), 2, shuffle=False)
    deck = {"num_samples": 10, "seed": 0, "shuffle": False}
    loader.load_state_dict({"deck": deck, "first": 2, "begun": {"2": "a880"}, "offsets": [[2, 4, 0]]})
    assert [(epoch, sorted(flatten(train_on(loader, loader)))) for epoch in loader.epochs(3)] == [
        (2, [0, 1, 3, 4, 5, 6, 7, 9])  # the last batch is filled up
    ]


@pytest.mark.parametrize(
    ("size", "rest"),
    [(12, [7, 10, 6, 3, 0, 9, 7, 2]), (2**21, [686808, 1199031, 2016241, 1459237, 2048871, 1651173, 1588432, 2088569])],
)
@pytest.mark.parametrize("options", [{}, {"order": 1}, {"generator": torch.Generator().manual_seed(1)}])
def test_position_of_version_with_one_order_for_all_loaders_resumes_in_that_order(size, rest, options):
    """That version has saved these positions after two steps, and then trained on `rest`."""
    position = f'[[{size}, 0, true, {size}, 4, 4], 2, [2, "eJwDAAAAAAE="], [], [0, "eJxjBgAABAAE"], [], []]'
    loader = lone_loader(range(size), **options)
    loader.load_state_dict({"position": position})
    assert flatten(train_on(loader, loader.steps(4))) == rest


def test_peeking_at_batch_loses_no_samples():
    loader = lone_loader(range(20))
    assert len(next(iter(loader))) == 4
    for _ in loader.epochs(2):
        next(iter(loader))
        assert sorted(flatten(train_on(loader, loader))) == list(range(20))


@pytest.mark.thorough
@pytest.mark.parametrize("num_workers", [0, 2])
def test_peer_that_pauses_passes_over_loaded_batches_that_others_have_trained_on(num_workers):
    def train(peer, pause_s):
        loader, seen = make_loader(peer, range(400), num_workers=num_workers if pause_s else 0), []
        for _ in loader.epochs(4):
            for batch in loader:
                peer.sleep(0.2)
                seen += flatten(train_on(loader, [batch]))
                peer.sleep(pause_s if len(seen) == 20 else 0)
        return seen

    pausing, other = train_swarm([partial(train, pause_s=30), partial(train, pause_s=0)])
    assert Counter(pausing + other) == dict.fromkeys(range(400), 4)
    assert 20 < len(pausing) < len(other)


def test_first_batch_of_huge_data_set_needs_little_memory():
    tracemalloc.start()
    loader = lone_loader(range(10**9), 32)
    batch = next(loader.steps(1000))
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert batch.max() > 10**8
    assert peak < 5e6


def test_loader_without_batch_size_yields_items_on_device():
    loader = lone_loader([{"text": "a", "tokens": torch.ones(3)}] * 5, None, device="meta")
    assert [(item["text"], item["tokens"].device.type) for item in loader.steps(5)] == [("a", "meta")] * 5


class Encoding(dict):
    def to(self, device, *, non_blocking=False):
        return device.type, non_blocking


class Graph:
    def to(self, device):
        self.device = device


def test_parts_of_batch_move_themselves():
    batch = [pack_sequence([torch.ones(2), torch.ones(1)]), Encoding(), Graph()]
    packed, encoding, graph = next(lone_loader(range(4), collate_fn=lambda _: batch, device="meta").steps(1))
    assert (packed.data.device.type, packed.batch_sizes.tolist()) == ("meta", [2, 1])
    assert (encoding, graph.device.type) == (("meta", True), "meta")


def test_iteration_that_cannot_be_counted_is_rejected():
    loader = lone_loader(range(20))
    with pytest.raises(UserError, match=r"iterate it within `for epoch in loader.epochs\(n\):`"):
        list(loader)
    epochs = loader.epochs(2)
    next(epochs)
    with pytest.raises(UserError, match="iterated again within its own loop"):
        [next(iter(loader)) for _ in loader]
    train_on(loader, loader)
    with pytest.raises(UserError, match=r"no more batches in this epoch.*peer\.eval_loader"):
        iter(loader)


class Stream(IterableDataset):
    def __iter__(self):
        return iter(range(3))


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: lone_loader([]), "has no samples"),
        (lambda: lone_loader(Stream()), r"use peer.shard_of\(...\)"),
        (lambda: lone_loader(DataLoader(range(9))), "this is a DataLoader"),
        (lambda: lone_loader(range(9), 0), r"batch_size=0\): give a whole number, 1 or more"),
        (lambda: lone_loader(range(9), "8"), r"batch_size='8'\)"),
        (lambda: lone_loader(range(9), accumulate=0.5), r"accumulate=0.5\)"),
        (lambda: lone_loader(range(3), drop_last=True), "fewer than the 4 of a step"),
        (lambda: lone_loader(range(9), num_worker=2), "did you mean num_workers"),
        (lambda: lone_loader(range(9), num_workers=-1), "num_workers option should be non-negative"),
        (lambda: lone_loader(range(9), sampler=range(9)), r"build yours on peer\.sampler"),
        (lambda: lone_loader(range(9), weights=[1] * 8), "give 9 finite numbers"),
        (lambda: lone_loader(range(2), weights=[2, -1]), "none negative"),
        (lambda: lone_loader(range(2), weights=[0, 0]), "not all 0"),
        (lambda: lone_loader(range(2), weights=[1, float("nan")]), "finite numbers"),
        (lambda: lone_loader(range(2), weights="balanced"), "finite numbers"),
        (lambda: lone_loader(range(2), weights=[1, 1], shuffle=False), "leave shuffle out"),
        (lambda: lone_loader(range(9), generator=1), r"give a torch\.Generator"),
        (lambda: lone_loader(range(9), in_order=False), "must know which batch"),
        (lambda: lone_loader(range(9), device="gpu"), "device string: gpu"),
        (lambda: lone_loader(range(9)).epochs(float("nan")), r"epochs\(nan\): give a number"),
        (lambda: lone_loader(range(9)).steps(1.5), r"steps\(1.5\): give a whole number"),
        (lambda: next(lone_loader(range(9)).epochs(1e30)), "ask for less"),
    ],
)
def test_bad_argument_gets_one_line_at_call(make, message):
    with pytest.raises(UserError, match=message) as raised:
        make()
    assert "\n" not in str(raised.value)


def test_eval_loaders_yield_equal_shares_in_order():
    options = {"batch_size": 2, "device": None, "ranks": RankGroup()}
    loaders = [
        EvalLoader(range(7), options={}, own_place=lambda place=place: (place, 2), **options) for place in (0, 1)
    ]
    for _ in range(2):
        assert [[batch.tolist() for batch in loader] for loader in loaders] == [[[0, 2], [4, 6]], [[1, 3], [5]]]
    assert [len(loader) for loader in loaders] == [2, 2]
