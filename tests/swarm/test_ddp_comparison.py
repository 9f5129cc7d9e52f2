"""One script with drawn habits runs under real DDP and under `GossipDataParallel`. Only the wrapper differs.

Each rank has its own kind of data, so a rank that runs ahead or ends alone spoils the model.
"""

import contextlib
import copy
import io
import random
import time
from functools import partial
from typing import NamedTuple

import pytest
import torch
from torch import distributed, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.parallel import DistributedDataParallel

from ray_gossip import GossipDataParallel
from tests.swarm.torch_jobs import run_job

NUM_EPOCHS, NUM_STEPS, STEP_S = 3, 60, 0.02
# Shares of the loss. They follow from the scenario alone, and never from what the run prints.
NOISE = 0.02
ADAMW_GAP = 0.07  # on ranks with different data, its steps are shorter than DDP's
CONSTANT_RATE_GAP = 0.05  # a model that is saved within the loop may lack a late mean, whose step is then large


class Habits(NamedTuple):
    machines: tuple[int, ...] = (3,)
    pause_s: float = 0.0  # of rank 0, after each epoch
    slowdown: float = 1.0  # of the last rank
    barrier: str = "none"  # or before, or after that pause
    reduces_every: int = 0  # steps
    accumulate: int = 1
    has_scheduler: bool = True
    has_ema: bool = False
    optimizers: str = "AdamW"  # or SGD, or both at once, or one after the other
    num_missing_steps: int = 0  # in each epoch of rank 1
    overflows: bool = False  # in two steps of the last rank, which a GradScaler skips
    seed: int = 0


def draw_habits(seed):
    choose = random.Random(seed).choice
    is_uneven = choose([False, False, True])  # DDP allows no collectives of the script within its join block
    return Habits(
        machines=choose([(2,), (3,), (4,), (2, 2)]),
        pause_s=choose([0.0, 3.0]),
        slowdown=choose([1.0, 1.5, 3.0]),
        barrier=choose(["none", "before", "after"]),
        reduces_every=0 if is_uneven else choose([0, 1, 7]),
        accumulate=choose([1, 2]),
        has_scheduler=choose([True, True, False]),
        has_ema=choose([False, True]),
        optimizers=choose(["AdamW", "SGD", "both", "stages"]),
        num_missing_steps=choose([1, 3]) * is_uneven,
        overflows=choose([False, True]),
        seed=seed,
    )


def loss_on_data_of(rank, model, size, generator):
    fixed = torch.Generator().manual_seed(0)
    teacher, preferences = torch.randn(32, 8, generator=fixed), torch.randn(4, 8, generator=fixed)
    inputs = torch.randn(size, 32, generator=generator)
    labels = torch.multinomial((0.6 * inputs @ teacher + 2 * preferences[rank]).softmax(1), 1, generator=generator)
    return nn.functional.cross_entropy(model(inputs), labels[:, 0])


def build_optimizers(kind, model, epoch):
    sgd, adamw = partial(torch.optim.SGD, lr=0.03, momentum=0.9), partial(torch.optim.AdamW, lr=2e-3)
    if kind == "both":
        return [adamw(model.module[0].parameters()), sgd(model.module[2].parameters())]
    return [(sgd if kind == "SGD" or epoch else adamw)(model.parameters())]


def train(rank, wrapper, habits, *, num_epochs=NUM_EPOCHS, num_steps=NUM_STEPS):
    """Returns the final model, and in rank 0 also the one that it has saved within its loop."""
    size, generator = distributed.get_world_size(), torch.Generator().manual_seed(100 * habits.seed + rank + 1)
    torch.manual_seed(rank)
    model = wrapper(nn.Sequential(nn.Linear(32, 128), nn.ReLU(), nn.Linear(128, 8)))
    saved = copy.deepcopy(model.module) if habits.has_ema else model.module
    scaler = torch.amp.GradScaler("cpu", enabled=habits.overflows)

    def take_step(step):
        time.sleep(STEP_S * (habits.slowdown if rank == size - 1 else 1))
        model.zero_grad()
        for part in range(1, habits.accumulate + 1):
            with model.no_sync() if part < habits.accumulate else contextlib.nullcontext():
                loss = loss_on_data_of(rank, model, 32, generator) / habits.accumulate
                overflows = habits.overflows and rank == size - 1 and step in (5, 30)
                scaler.scale(loss * (torch.inf if overflows else 1)).backward()
        for optimizer in optimizers:
            scaler.step(optimizer)
        scaler.update()
        for scheduler in schedulers if habits.has_scheduler else ():
            scheduler.step()
        for average, parameter in zip(saved.parameters(), model.parameters(), strict=True):
            average.data.lerp_(parameter.data, 0.1)
        if habits.reduces_every and step % habits.reduces_every == 0:
            distributed.all_reduce(loss.detach())

    for epoch in range(num_epochs):
        if epoch == 0 or (epoch == 1 and habits.optimizers == "stages"):
            optimizers = build_optimizers(habits.optimizers, model, epoch)
            num_left = (num_epochs - epoch) * num_steps
            schedulers = [torch.optim.lr_scheduler.CosineAnnealingLR(each, num_left) for each in optimizers]
        with model.join(enable=habits.num_missing_steps > 0):
            for step in range(num_steps - habits.num_missing_steps * (rank == 1)):
                take_step(step)

        if habits.barrier == "before":
            distributed.barrier()
        if rank == 0:
            torch.save(saved, file := io.BytesIO())
            time.sleep(habits.pause_s)
        if habits.barrier == "after":
            distributed.barrier()
    distributed.destroy_process_group()

    models = [model.module]
    if rank == 0:
        models.append(torch.load(io.BytesIO(file.getvalue()), weights_only=False))
    return models


def script(rank, wrapper, habits):
    """Returns the losses of the models."""
    size, generator = sum(habits.machines), torch.Generator().manual_seed(0)
    models = train(rank, wrapper, habits)
    return [sum(loss_on_data_of(each, one, 5000, generator).item() for each in range(size)) / size for one in models]


def compare_with_ddp(habits, **options):
    """Returns the ratios of the losses to DDP's, and what the ranks have printed."""
    ddp = run_job(script, DistributedDataParallel, habits._replace(pause_s=0, slowdown=1), machines=habits.machines)
    ours = run_job(script, partial(GossipDataParallel, **options), habits, machines=habits.machines)
    assert len({rank.result[0] for rank in ours}) == 1
    ratios = [own / other for own, other in zip(ours[0].result, ddp[0].result, strict=True)]
    printed = "".join(rank.stderr for rank in ours)
    print(habits, ddp[0].result, ratios, printed, sep="\n")
    return ratios, printed


def assert_loss_of_ddp(habits, **options):
    (final, saved), _ = compare_with_ddp(habits, **options)
    assert 1 - NOISE <= final <= 1 + (ADAMW_GAP if habits.optimizers == "AdamW" else NOISE)
    assert saved == pytest.approx(final, abs=NOISE if habits.has_scheduler else CONSTANT_RATE_GAP)


def test_script_with_pauses_slow_rank_and_skipped_steps_has_loss_of_ddp():
    habits = Habits(pause_s=2.5, slowdown=2, reduces_every=7, optimizers="both", overflows=True)
    assert_loss_of_ddp(habits)


@pytest.mark.slow
@pytest.mark.search(0)
def test_script_with_drawn_habits_has_loss_of_ddp(seed):
    assert_loss_of_ddp(draw_habits(seed))


@pytest.mark.slow
def test_script_with_collectives_has_loss_of_ddp_with_other_settings():
    gossip = {"group_size": 2, "schedule": "random", "delay": 0}
    habits = Habits(machines=(4,), pause_s=3, slowdown=2, barrier="before", reduces_every=1, overflows=True)
    assert_loss_of_ddp(habits, config={"gossip": gossip})


@pytest.mark.slow
def test_without_equal_steps_loss_is_worse_and_run_says_what_it_did():
    ratios, printed = compare_with_ddp(Habits(slowdown=5), config={"gossip": {"equal_steps": False}})
    assert ratios[0] > 1 + ADAMW_GAP
    assert "the final average leaves out peers 0, 1" in printed


def weights_after_20_steps(rank, wrapper, habits):
    models = train(rank, wrapper, habits, num_epochs=2, num_steps=10)
    return [nn.utils.parameters_to_vector(each.parameters()).tolist() for each in models]


@pytest.mark.slow
@pytest.mark.search(0)
def test_script_with_drawn_habits_and_averaged_gradients_has_weights_of_ddp(seed):
    habits = draw_habits(seed)
    wrapper = partial(GossipDataParallel, average="gradients", config={"gossip": {"compression": "none"}})
    ddp = run_job(weights_after_20_steps, DistributedDataParallel, habits._replace(pause_s=0), machines=habits.machines)
    ours = run_job(weights_after_20_steps, wrapper, habits, machines=habits.machines)
    own, other = (torch.tensor([each for rank in ranks for each in rank.result]) for ranks in (ours, ddp))
    print(habits, (own - other).abs().max(), *(rank.stderr for rank in ours), sep="\n")
    torch.testing.assert_close(own, other, atol=1e-5, rtol=0)


# ---- how a script calls its model, which matters only with averaged gradients ----------------------------------------

CALLS = {
    "call": ["wrapper", "forward", "both", "reducer"],
    "passes": ["one", "two forward", "two backward", "retained", "extra in one rank", "none in one rank"],
    "subclass": [False, True],
    "buffers": ["constant", "in forward", "by rank 0", "by all ranks"],
    "broadcast_buffers": [True, True, False],
    "compiled": ["no", "no", "no", "model", "step"],
    "hook": [False, False, True],
    "static_graph": [False, True],
}


def draw_calls(seed):
    choose = random.Random(seed).choice
    calls = {name: choose(values) for name, values in CALLS.items()}
    calls["static_graph"] &= calls["passes"] == "one" and calls["call"] != "reducer"  # DDP refuses the others
    return calls


class Normalized(nn.Module):
    def __init__(self, tracks_inputs):
        super().__init__()
        self.tracks_inputs = tracks_inputs
        self.register_buffer("mean", torch.zeros(6))
        self.body = nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Tanh(), nn.Linear(8, 3))

    def forward(self, inputs):
        if self.tracks_inputs and self.training:
            self.mean = self.mean.lerp(inputs.detach().mean(0), 0.3)
        return self.body((inputs - self.mean).sin()).square().mean(), inputs.sum()


def wrap_for_calls(base, calls, options):
    plain = Normalized(calls["buffers"] == "in forward")
    if calls["subclass"]:
        base = type("Subclass", (base,), {})
        base._set_params_and_buffers_to_ignore_for_model(plain, ["body.3.bias"])
    options |= {name: calls[name] for name in ("broadcast_buffers", "static_graph")}
    model = base(plain, find_unused_parameters=calls["passes"] == "none in one rank", **options)

    def halve(group, bucket):
        bucket.buffer().div_(2)
        return allreduce_hook(group, bucket)

    if calls["hook"]:
        model.register_comm_hook(model.process_group, halve)
    return model


def train_with_calls(rank, base, calls, **options):
    torch.manual_seed(rank)
    torch.compiler.reset()
    model = wrap_for_calls(base, calls, options)
    called = torch.compile(model, backend="eager") if calls["compiled"] == "model" else model
    optimizer, passes = torch.optim.SGD(model.parameters(), 0.1, momentum=0.5), calls["passes"]

    def forward(inputs, is_odd):
        if calls["call"] == "reducer" and passes != "none in one rank":  # as Lightning's manual_backward does
            outputs = model.module(inputs)
            model.reducer._rebuild_buckets()
            model.reducer.prepare_for_backward([])
            return outputs
        return (called.forward if calls["call"] == "forward" or (calls["call"] == "both" and is_odd) else called)(
            inputs
        )

    def step(inputs, is_odd):
        optimizer.zero_grad()
        if passes == "extra in one rank" and rank == 1:
            model.module(-inputs)[0].backward()
        if passes == "two backward":
            forward(-inputs, is_odd)[0].backward()
        loss, without_parameters = forward(inputs, is_odd)
        if passes == "two forward":
            loss = loss + forward(-inputs, is_odd)[0]
        if passes == "none in one rank" and rank == 1 and is_odd:
            loss = without_parameters
        loss.backward(retain_graph=passes == "retained")
        if passes == "retained":  # DDP reduces only the first
            (0 * loss).backward()
        optimizer.step()

    run_step = torch.compile(step, backend="eager") if calls["compiled"] == "step" else step
    for number in range(6):
        if number % 3 == 0 and (calls["buffers"] == "by all ranks" or (calls["buffers"], rank) == ("by rank 0", 0)):
            model.module.mean += 1 + rank
        run_step((torch.randn(8, 6) + rank).requires_grad_(), number % 2 == 1)

    with torch.no_grad():  # a validation, before which DDP broadcasts the latest statistics
        model.eval()(torch.zeros(2, 6))
    return model


def compare_calls(rank, seeds):
    for calls in map(draw_calls, seeds):
        expected = train_with_calls(rank, DistributedDataParallel, calls).state_dict()
        config = {"gossip": {"compression": "none"}}
        model = train_with_calls(rank, GossipDataParallel, calls, average="gradients", config=config)
        torch.testing.assert_close(model.state_dict(), expected, atol=1e-5, rtol=0, msg=partial("{}\n{}".format, calls))
        assert model.peer.rounds == {"averaged": 12 if calls["passes"] == "two backward" else 6}, calls
        model.peer.leave()


@pytest.mark.search(0)
@pytest.mark.parametrize("machines", [(2,), pytest.param((2, 2), marks=pytest.mark.slow)])
def test_script_with_drawn_calls_has_weights_and_buffers_of_ddp(seed, machines):
    first = 4 * (3 * seed + sum(machines) - 2)  # each job runs four scripts of its own
    ranks = run_job(compare_calls, range(first, first + 4), machines=machines)
    assert not any("[models_differ]" in rank.stderr for rank in ranks)
