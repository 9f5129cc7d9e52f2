"""A seeded comparison: a drawn script observes the same with `peer.loader` in one peer as with a `DataLoader`.

The draws leave out what must differ, which docs/loaders.md lists.
"""

import multiprocessing
import random
import traceback
from collections import Counter
from functools import partial
from itertools import combinations, islice
from types import SimpleNamespace

import pytest
import torch
from torch.utils.data import DataLoader, WeightedRandomSampler, default_collate, get_worker_info

import ray_gossip

pytestmark = pytest.mark.filterwarnings("ignore:This DataLoader will create", "ignore:.*fork")

NUM_EPOCHS = 3


@pytest.fixture(scope="module")
def peer():
    joined = ray_gossip.join(torch.nn.Linear(1, 1))
    yield joined
    joined.leave(agree=False)


class Samples:
    """Each sample tells its index, the stage that the script had set, and the worker that has loaded it."""

    def __init__(self, size, damaged=(), error=OSError):
        self.size = size
        self.damaged = damaged
        self.error = error
        self.stage = 0

    def __len__(self):
        return self.size

    def __getitem__(self, index):
        if index in self.damaged:
            raise self.error("truncated")
        return torch.tensor([index, self.stage, getattr(get_worker_info(), "id", -1)])


def collate_with_later_stage(samples):
    return default_collate(samples) + torch.tensor([0, 100, 0])


def draw_script(seed, has_workers):
    drawn = random.Random(seed)
    options = {"batch_size": drawn.choice([None, 1, 3, 4]), "shuffle": drawn.random() < 0.5}
    size = drawn.randint(5, 9) * (options["batch_size"] or 1)
    damaged = drawn.sample(range(size), drawn.choice([0, 1] if options["shuffle"] else [0, 1, 3]))
    leaves_after = None if damaged and options["shuffle"] else drawn.choice([None, None, 2])
    if options["batch_size"] and not options["shuffle"] and drawn.random() < 0.5:
        options["drop_last"] = True
        size += options["batch_size"] - 1
    script = SimpleNamespace(
        options=options,
        make_data=partial(Samples, size, damaged, drawn.choice([OSError, KeyError, RuntimeError])),
        leaves_after=leaves_after,
        peeks=not damaged and drawn.random() < 0.5,
        new_collate_at=drawn.choice([None, 1]) if options["batch_size"] else None,
    )
    if has_workers:
        options["num_workers"] = drawn.randint(1, 2)
        options["prefetch_factor"] = drawn.randint(1, 3)
        options["persistent_workers"] = drawn.random() < 0.5
    return script


def observe(batches, step=lambda: None):
    """Yields the samples of each batch, or the name of its error."""
    batches = iter(batches)
    while True:
        try:
            batch = next(batches)
        except StopIteration:
            return
        except (OSError, KeyError, RuntimeError) as error:
            traceback.clear_frames(error.__traceback__)  # workers that the garbage collector ends take 5 s each
            yield type(error).__name__
        else:
            step()
            yield batch.view(-1, 3).tolist()


def without_order(seen):
    samples = [sample for batch in seen if isinstance(batch, list) for sample in batch]
    kinds = Counter(batch if isinstance(batch, str) else len(batch) for batch in seen)
    return kinds, len({index for index, _, _ in samples}), {stage for _, stage, _ in samples}


def run_epochs(script, loader, epochs, step=lambda: None):
    trace = [len(loader), loader.batch_size, loader.drop_last]
    if script.peeks:
        trace.append(next(iter(loader)).shape)
    for epoch in epochs:
        loader.dataset.stage = epoch
        if epoch == script.new_collate_at:
            loader.collate_fn = collate_with_later_stage
        seen = list(islice(observe(loader, step), script.leaves_after))
        trace.append((epoch, without_order(seen) if script.options["shuffle"] else seen))
    return trace


@pytest.mark.parametrize("has_workers", [False, True])
@pytest.mark.search
def test_epochs_give_same_batches_and_errors_and_report_skipped_samples(peer, seed, has_workers, capsys):
    script = draw_script(seed, has_workers)
    expected = run_epochs(script, DataLoader(script.make_data(), **script.options), range(NUM_EPOCHS))
    loader, first_step = peer.loader(script.make_data(), **script.options), peer.local_step
    assert run_epochs(script, loader, loader.epochs(NUM_EPOCHS), peer.step) == expected

    notices = [line for line in capsys.readouterr().err.splitlines() if "has skipped" in line]
    by_cause = {"left a pass" in line: int(line.split()[5]) for line in notices}
    num_missing = NUM_EPOCHS * len(loader) - (peer.local_step - first_step)
    assert sum(by_cause.values()) == num_missing * (loader.batch_size or 1)


@pytest.mark.parametrize("has_workers", [False, True])
@pytest.mark.search
def test_steps_and_evaluation_give_same_batches_and_errors(peer, seed, has_workers):
    script = draw_script(seed, has_workers)
    data, options = script.make_data(), script.options | {"shuffle": False}
    loader = peer.loader(data, **options)
    assert list(observe(loader.steps(len(loader)), peer.step)) == list(observe(DataLoader(data, **options)))
    options["drop_last"] = False
    assert list(observe(peer.eval_loader(data, **options))) == list(observe(DataLoader(data, **options)))


@pytest.mark.parametrize("num_workers", [0, 1])
@pytest.mark.search(7, 8)
def test_same_orders_are_equal_and_different(peer, seed, num_workers):
    def find_equal_orders(is_shared):
        drawn, common, orders = random.Random(seed), torch.Generator().manual_seed(7), [list(range(40))]
        for _ in range(4):
            generator = drawn.choice([None, None, common, *(torch.Generator().manual_seed(each) for each in (1, 1, 2))])
            options = {"batch_size": 20, "num_workers": num_workers}
            if drawn.random() < 0.5 and generator is None and is_shared:
                source = peer.sampler(range(40))
                loader = DataLoader(range(40), sampler=source, **options)
            else:
                make = peer.loader if is_shared else DataLoader
                source = loader = make(range(40), shuffle=True, generator=generator, **options)
            orders += [torch.cat(list(loader)).tolist() for _ in (source.epochs(2) if is_shared else range(2))]
        return [first == second for first, second in combinations(orders, 2)]

    torch.manual_seed(100 + seed)
    assert find_equal_orders(is_shared=True) == find_equal_orders(is_shared=False)


@pytest.mark.parametrize("shuffle", [False, True])
def test_looks_at_first_batch_differ_if_loader_shuffles(peer, shuffle):
    torch.manual_seed(0)
    plain, shared = (
        len({tuple(next(iter(loader)).tolist()) for _ in range(3)})
        for loader in (DataLoader(range(99), 8, shuffle), peer.loader(range(99), 8, shuffle))
    )
    assert shared == plain


def test_persistent_workers_end_with_their_loader(peer):
    before = set(multiprocessing.active_children())
    list(peer.loader(range(2), num_workers=1, persistent_workers=True).steps(2))
    assert set(multiprocessing.active_children()) <= before


def test_weights_give_same_frequencies_and_repeats_as_weighted_sampler(peer):
    torch.manual_seed(0)
    data, weights = range(8000), [0, 1, 3, 6] * 2000
    plain = torch.cat(list(DataLoader(data, 100, sampler=WeightedRandomSampler(weights, len(data)))))
    shared = torch.cat(
        list(peer.loader(data, 100, weights=weights, generator=torch.Generator().manual_seed(0)).steps(80))
    )
    for drawn in (plain, shared):
        assert (drawn % 4).bincount().tolist() == pytest.approx([0, 800, 2400, 4800], rel=0.1)
    assert len(shared.unique()) == pytest.approx(len(plain.unique()), rel=0.03)
