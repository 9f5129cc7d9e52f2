"""Each item of a stream goes to one process, and is read as few times as possible."""

import multiprocessing
import random
from collections import Counter

import numpy as np
import pytest
import torch
from torch.utils.data import ChainDataset, DataLoader, IterableDataset, get_worker_info

import ray_gossip
from ray_gossip.loop.session import use_session
from ray_gossip.loop.work.streams import PeerStream, StreamOrder, StreamOrders
from tests.unit.loop.test_integrations import session_of

pytestmark = pytest.mark.filterwarnings("ignore:This DataLoader will create", "ignore:.*multi-threaded, use of fork")

ITEMS = list(range(100))
SHUFFLES = {
    "random": lambda items: random.sample(items, len(items)),
    "numpy": lambda items: np.random.permutation(items).tolist(),
    "torch": lambda items: [items[index] for index in torch.randperm(len(items))],
}


class Stream(IterableDataset):
    """Counts the items that all processes read."""

    def __init__(self, shuffle=list, *, splits_itself=False, items=ITEMS):
        self.shuffle = shuffle
        self.splits_itself = splits_itself
        self.items = items
        self.num_read = multiprocessing.Value("i", 0)

    def __iter__(self):
        worker = get_worker_info() if self.splits_itself else None
        items = self.items if worker is None else self.items[worker.id :: worker.num_workers]
        return map(self.count, self.shuffle(items))

    def count(self, item):
        with self.num_read.get_lock():
            self.num_read.value += 1
        return item


def share(stream, own=0, members=(0,), order=None, **options):
    return PeerStream(stream, own=own, members=lambda: members, order=order or StreamOrder(0, 0), **options)


def load(stream, num_workers=0):
    loader = DataLoader(stream, batch_size=None, num_workers=num_workers)
    return [int(item["number"] if isinstance(item, dict) else item) for item in loader]


def hugging_face_stream(num_files):
    datasets = pytest.importorskip("datasets")
    return datasets.Dataset.from_dict({"number": ITEMS}).to_iterable_dataset(num_shards=num_files)


def share_before_joining(stream, own, members):
    with use_session(session_of(own, len(members))):
        return ray_gossip.shard_of(stream)


def test_each_of_n_peers_gets_every_nth_item():
    shares = [list(share(ITEMS, own, (0, 1, 4))) for own in (0, 1, 4)]
    assert shares == [ITEMS[start::3] for start in range(3)]


@pytest.mark.thorough
@pytest.mark.parametrize("shuffle", SHUFFLES)
@pytest.mark.parametrize(("splits_itself", "num_workers"), [(False, 0), (False, 2), (True, 2)])
def test_shuffled_stream_loses_no_item_although_peers_have_different_seeds(shuffle, splits_itself, num_workers):
    seen = []
    for own in (0, 1):
        random.seed(own)
        np.random.seed(own)
        torch.manual_seed(own)
        seen += load(share(Stream(SHUFFLES[shuffle], splits_itself=splits_itself), own, (0, 1)), num_workers)
    assert sorted(seen) == ITEMS


@pytest.mark.parametrize("splits_itself", [False, True])
def test_workers_of_one_peer_read_unseeded_stream_once(splits_itself):
    stream = Stream(lambda items: random.Random().sample(items, len(items)), splits_itself=splits_itself)
    assert sorted(load(share(stream), 3)) == ITEMS
    assert stream.num_read.value <= len(ITEMS) + 2  # an idle worker reads one item


@pytest.mark.parametrize("num_workers", [0, 2])
def test_each_pass_has_new_order_and_set_epoch_repeats_one(num_workers):
    stream = share(Stream(SHUFFLES["random"], splits_itself=True))
    first, second = load(stream, num_workers), load(stream, num_workers)
    stream.set_epoch(1)
    assert first != second == load(stream, num_workers)


def test_sharding_stream_again_gives_new_order():
    orders = StreamOrders()
    stream = Stream(SHUFFLES["random"])
    assert load(share(stream, order=orders.add(stream, seed=0))) != load(
        share(stream, order=orders.add(stream, seed=0))
    )


def test_stream_leaves_random_state_of_loop_unchanged():
    def draws(items):
        random.seed(0)
        np.random.seed(0)
        torch.manual_seed(0)
        return [(random.random(), np.random.rand(), torch.rand(()).item()) for _ in items]

    assert draws(share(ChainDataset([Stream(shuffle) for shuffle in SHUFFLES.values()]))) == draws(ITEMS * 3)


def test_chain_dataset_with_worker_aware_second_part_loses_no_items():
    chain = ChainDataset([Stream(items=ITEMS[:50]), Stream(splits_itself=True, items=ITEMS[50:])])
    assert sorted(load(share(chain), 2)) == ITEMS


def test_ranks_get_equal_item_counts_without_dropping_items():
    shares = [load(share(Stream(SHUFFLES["torch"]), rank=rank, num_ranks=3)) for rank in range(3)]
    assert [len(items) for items in shares] == [34] * 3
    assert sorted(Counter(item for items in shares for item in items)) == ITEMS


@pytest.mark.thorough
@pytest.mark.parametrize("split", [share, share_before_joining])
@pytest.mark.parametrize("num_workers", [0, 2])
def test_three_peers_tokenize_each_row_of_eight_hugging_face_files_once(split, num_workers):
    counter = Stream()
    stream = hugging_face_stream(8).map(counter.count).shuffle(seed=0, buffer_size=10)
    seen = [item for own in range(3) for item in load(split(stream, own, range(3)), num_workers)]
    assert sorted(seen) == ITEMS
    assert counter.num_read.value == len(ITEMS)


@pytest.mark.parametrize("split", [share, share_before_joining])
def test_hugging_face_stream_of_one_file_is_split_by_rows(split):
    assert [load(split(hugging_face_stream(1), own, range(2))) for own in range(2)] == [ITEMS[::2], ITEMS[1::2]]


def test_skipped_rows_of_hugging_face_stream_reach_no_peer():
    stream = hugging_face_stream(4).skip(20)
    assert sorted(item for own in range(2) for item in load(share(stream, own, range(2)))) == ITEMS[20:]


def test_set_epoch_is_forwarded_to_sharded_hugging_face_stream():
    stream = share(hugging_face_stream(4).shuffle(seed=0), 0, (0, 1))
    first = load(stream)
    stream.set_epoch(1)
    assert load(stream) != first


@pytest.mark.parametrize(
    ("make_stream", "workers", "agree"),
    [
        (lambda: Stream(SHUFFLES["numpy"]), (0, 2), True),
        (lambda: [(object(), torch.tensor([item])) for item in ITEMS], (0, 0), True),
        (lambda: hugging_face_stream(4).shuffle(seed=0), (0, 2), True),
        (lambda: hugging_face_stream(4).shuffle(), (0, 0), False),
        (lambda: Stream(lambda items: np.random.default_rng().permutation(items)), (0, 0), False),
        (lambda: Stream(splits_itself=True), (1, 2), False),
    ],
)
def test_stream_digests_differ_only_if_item_order_differs(make_stream, workers, agree):
    orders = [StreamOrder(0, 0), StreamOrder(0, 0)]
    for own, order in enumerate(orders):
        list(DataLoader(share(make_stream(), own, (0, 1), order=order), batch_size=None, num_workers=workers[own]))
    assert None not in [order.digest for order in orders]
    assert (orders[0].digest == orders[1].digest) == agree
