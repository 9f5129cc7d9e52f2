"""A seeded comparison of the real arithmetic of rounds with one process that averages all gradients, as DDP does."""

import copy
from types import SimpleNamespace

import pytest
import torch

from ray_gossip.state.mean_reasons import MeanReasons
from ray_gossip.swarm.gossip.mean_notices import MeanNotices
from ray_gossip.swarm.protocol.members import Member
from tests.unit.swarm.codec.local_swarm import LocalSwarm
from tests.unit.swarm.codec.recipes import ARGUMENTS, DECLARATIONS, HEADS, OPTIMIZERS, SHAPES, Loop, Recipe

SIZES = [rows * columns for rows, columns in SHAPES]


def load_earlier_run(loop, peers):
    """Gives a loop's optimizers their state after 300 steps on the mean gradient of these peers."""
    noise = torch.Generator().manual_seed(1)
    earlier = Loop(loop.recipe, copy.deepcopy(loop.parameters), peers)
    for step in range(300):
        earlier.step([torch.randn(loop.recipe.num_peers, *shape, generator=noise) for shape in SHAPES], step)
    for optimizer, saved in zip(loop.optimizers, earlier.optimizers, strict=True):
        optimizer.load_state_dict(saved.state_dict())


def compare(recipe):
    """Returns each tensor's steps and final norm over DDP's, the first peer's state, and what that peer has said."""
    noise, peers = torch.Generator().manual_seed(0), [*range(recipe.num_peers)]
    scale = 0.5 if recipe.dtype == torch.float32 else 0.1  # bfloat16 would round the steps of large weights away
    start = [(scale * torch.randn(shape, generator=noise)).to(recipe.dtype) for shape in SHAPES]
    declared = {"normalized_optimizers": DECLARATIONS} if recipe.is_declared else {}
    swarm = LocalSwarm(
        len(peers),
        start,
        waiting_bits=recipe.bits,
        group_size=recipe.group_size,
        compression=f"{recipe.bits}bit",
        **declared,
    )
    ddp, first = Loop(recipe, [each.clone().requires_grad_() for each in start], peers), swarm.peers[0]
    states = [each.state for each in swarm.peers]
    loops = [Loop(recipe, each.parameters, [index], each.optimizer_steps.record) for index, each in enumerate(states)]
    members = [Member(peer_id=str(index), peer_index=index) for index in peers]
    network = SimpleNamespace(view=SimpleNamespace(training=members), notices=[])
    notices, trace = MeanNotices(swarm.gossip, network, first.gain_control), []

    if recipe.loads_from:
        for loop in (ddp, *loops):
            load_earlier_run(loop, peers if recipe.loads_from == "DDP" else loop.peers)

    def take_steps():
        for _ in range(recipe.steps_per_round):
            noises = [torch.randn(len(peers), *shape, generator=noise) for shape in SHAPES]
            for loop in (ddp, *loops):
                loop.step(noises, swarm.round)

    for round in range(recipe.num_rounds):
        if recipe.is_late:
            result, *_ = swarm.run_round(meanwhile=take_steps)
        else:
            take_steps()
            result, *_ = swarm.run_round()
        report = result.to_report(
            peer_index=0,
            began_at=round,
            ended_at=round,
            interval_steps=1,
            blocked_s=0.0,
            gain=first.gain_control.mean_gain,
        )
        notices.record_round(report, first.state)
        if round >= recipe.num_rounds // 2:
            expected = torch.cat([each.detach().double().view(-1) for each in ddp.parameters])
            trace.append(torch.stack([swarm.values.mean(dim=0), expected]))
    tensors = torch.stack(trace, dim=1).split(SIZES, dim=2)
    resolution = scale * torch.finfo(recipe.dtype).eps / 4  # shorter steps are mostly rounded away, also under DDP
    steps = [torch.div(*each.diff(dim=1).square().mean(dim=(1, 2)).sqrt().clamp(resolution)).item() for each in tensors]
    norms = [torch.div(*each[:, -1].norm(dim=1)).item() for each in tensors]
    return steps, norms, first.state, loops, "\n".join(each.text for each in network.notices)


def has_low_gain(recipe, index):
    """Returns whether the manual's table says that a tensor's steps are shorter than DDP's, without a notice."""
    name, _ = recipe.optimizers[-1 if index >= 3 else 0]
    has_lasting_noise = 0 < recipe.signal < 1
    return name not in ("SGD", "ASGD") and (has_lasting_noise or (recipe.heads == "zeros" and index in HEADS))


def check(recipe):
    """Returns the steps over DDP's, and what the run has said."""
    steps, norms, state, _loops, said = compare(recipe)
    plain = MeanReasons(state, within_steps=32).plain
    found = f"{recipe}: steps {[round(each, 2) for each in steps]}, norms {[round(each, 2) for each in norms]}"
    for index, (step, norm) in enumerate(zip(steps, norms, strict=True)):
        is_told = any(index in indices and reason in said for reason, indices in plain.items())
        is_low = has_low_gain(recipe, index)
        shortest = 0.85 / recipe.num_peers**0.5 if is_low else 0.85
        assert step <= 1.15, found
        assert step >= shortest or is_told, found
        # Shorter steps lead to another norm.
        may_differ = (is_told or is_low) and (step < 0.85 or recipe.signal > 0)
        # The only user of a tensor decays it for all. With late means, it does so from weights ahead of theirs.
        is_ahead = recipe.is_late and recipe.heads == "one peer" and index in HEADS
        assert norm == pytest.approx(1, abs=0.1 if is_ahead else 0.05) or may_differ, found
    assert recipe.clip_norms or "clipped" not in said
    return steps, said


@pytest.mark.thorough
@pytest.mark.parametrize(
    "seed",
    [pytest.param(each, marks=[pytest.mark.slow] * (each != 8)) for each in range(len(OPTIMIZERS))],  # each one once
)
def test_each_tensor_moves_as_in_one_process_except_in_known_cases(seed):
    check(Recipe.draw(seed))


def test_recipes_cover_all_optimizers_of_torch():
    assert {name for name, each in vars(torch.optim).items() if isinstance(each, type)} <= {"Optimizer", *ARGUMENTS}


@pytest.mark.thorough
@pytest.mark.usefixtures("mixed_arithmetic")
@pytest.mark.parametrize(
    "recipe",
    [
        *(Recipe([("AdamW", {"weight_decay": 1.0})], heads=each) for each in ("one peer", "rarely", "zeros")),
        pytest.param(Recipe([("AdamW", {"amsgrad": True})], heads="zeros", num_rounds=200), marks=pytest.mark.slow),
        Recipe([("AdamW", {"weight_decay": 2.5})], dtype=torch.bfloat16),
        Recipe([("RMSprop", {"alpha": 0.9, "eps": 0.0316, "momentum": 0.9}), ("Adam", {"eps": 0.003})]),
        Recipe([("LoggingAdamW", {}), ("SGD", {"lr": 0.1})], small_rate=0.01),
        Recipe([("OwnDecayAdamW", {}), ("Lion", {})], is_declared=True),
        Recipe([("AdamW", {"weight_decay": 1.0})], num_peers=8, group_size=4, is_late=True),
        Recipe([("Adagrad", {}), ("Adagrad", {"initial_accumulator_value": 1e-3})], heads="rarely"),
        Recipe([("SAM", {})], num_peers=2, is_declared=True),
    ],
)
def test_known_recipe_gets_the_steps_of_one_process_and_no_warning(recipe):
    steps, said = check(recipe)
    assert min(steps) >= 0.85
    assert "peers rescale their steps" in said
    assert "DDP" not in said, "it neither promises nor excuses anything"


@pytest.mark.thorough
@pytest.mark.parametrize("where", ["before", "closure", "hook", "after"])
@pytest.mark.parametrize("name", ["Adam", "Lion"])
def test_gain_does_not_enlarge_what_the_loop_changes(name, where):
    steps, said = check(Recipe([(name, {})], num_peers=2, own_decay=where, is_declared=True))
    assert min(steps) >= 0.85
    assert "peers rescale their steps" in said
    assert "DDP" not in said, "it neither promises nor excuses anything"


@pytest.mark.thorough
@pytest.mark.parametrize("source", ["DDP", pytest.param("peer", marks=pytest.mark.slow)])
@pytest.mark.parametrize(
    "name", ["AdamW", *(pytest.param(each, marks=pytest.mark.slow) for each in ("Adagrad", "RMSprop", "Adafactor"))]
)
def test_loaded_optimizer_takes_the_steps_of_one_process(name, source):
    steps, *_ = compare(Recipe([(name, {})], loads_from=source))
    assert steps == pytest.approx([1] * len(SHAPES), abs=0.15)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("recipe", "named"),
    [
        (Recipe([("SparseAdam", {})], num_peers=2), "SparseAdam gets sparse gradients for all parameters"),
        (Recipe([("Adam", {})], num_peers=2, clip_norms=(0.25, 0.25)), "clipped to the norm 0.25 in each peer"),
    ],
)
def test_what_weakens_rare_samples_is_named_with_its_remedy(recipe, named):
    _, said = check(recipe)
    assert named in said
    assert "gossip.average=gradients" in said


CLIPPED_SGD = [("SGD", {"lr": 0.1, "momentum": 0.9, "weight_decay": 5e-4})]


def test_clip_that_shortens_the_steps_of_sgd_is_named():
    steps, *_, said = compare(Recipe(CLIPPED_SGD, clip_norms=(0.25, 0.25)))
    assert max(steps) < 0.85
    assert "clipped to the norm 0.25" in said
    assert "up to 2 times DDP's limit" in said


@pytest.mark.thorough
@pytest.mark.parametrize("limit", [0.25, 0.5], ids=["DDP clips too", "only peers clip"])
def test_advised_limit_gives_sgd_the_steps_of_one_process(limit):
    steps, _ = check(Recipe(CLIPPED_SGD, clip_norms=(limit, 2 * limit)))
    assert steps == pytest.approx([1] * len(SHAPES), abs=0.05)
