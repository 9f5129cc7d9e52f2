"""What holds for every model, composed of what people put into theirs."""

from functools import partial

import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn
from torch.nn.utils import parametrizations, spectral_norm

from ray_gossip.tensor_memory import bytes_of
from ray_gossip.training.averaged import ModelState
from tests.unit.test_averaged import vector

DTYPES = [
    *(torch.bool, torch.uint8, torch.int8, torch.int16, torch.int32, torch.int64),
    *(torch.float16, torch.bfloat16, torch.float32, torch.float64, torch.complex64),
]


def part_with(*averaged, persistent=True, **tensors):
    """Returns a module with these tensors, and the names of those that should be averaged."""
    module = nn.Module()
    for name, tensor in tensors.items():
        if isinstance(tensor, nn.Parameter):
            module.register_parameter(name, tensor)
        else:
            module.register_buffer(name, tensor, persistent=persistent)
    return module, list(averaged)


def buffer(dtype, persistent):
    return part_with(persistent=persistent, table=torch.randint(0, 2, (2, 3)).to(dtype))


def mask(persistent):
    return part_with(persistent=persistent, mask=torch.full((3, 3), -torch.inf).triu(1))


def adapters():
    module = nn.Module()
    module.base = nn.Linear(4, 4).requires_grad_(False)
    module.down, module.up = nn.Linear(4, 1, bias=False), nn.Linear(1, 4, bias=False)
    return module, ["down.weight", "up.weight"]


FIXED_PARTS = [
    lambda: part_with(eye=torch.randn(2, 2).expand(3, 2, 2)),
    lambda: part_with(persistent=False, cache=None),
    lambda: part_with(graph=torch.eye(3).to_sparse() * torch.rand(1).item()),
    lambda: part_with(codes=nn.Parameter(torch.randint(0, 255, (5,), dtype=torch.uint8), requires_grad=False)),
    lambda: part_with(nothing=nn.Parameter(torch.empty(0, 3))),
    lambda: part_with("scale", scale=nn.Parameter(torch.randn(()))),
    lambda: part_with(
        "turned", "thin", turned=nn.Parameter(torch.randn(2, 3).T), thin=nn.Parameter(torch.randn(3, 4)[:, ::2])
    ),
    lambda: (nn.Linear(2, 3), ["weight", "bias"]),
    lambda: (nn.Linear(2, 3).requires_grad_(False), []),
    lambda: (nn.GRU(2, 2), ["weight_ih_l0", "weight_hh_l0", "bias_ih_l0", "bias_hh_l0"]),
    adapters,
]


def tied(how):
    first, second = nn.Linear(3, 2, bias=False), nn.Linear(3, 2, bias=False)
    match how:
        case "assignment":
            second.weight = first.weight
        case "data":
            second.weight.data = first.weight.data
        case "transposed":
            second.weight.data = first.weight.data.T
        case "frozen":  # the trainable name is the one that is averaged
            second.weight.data = first.weight.data
            first.requires_grad_(False)
    return nn.Sequential(first, second), ["1.weight" if how == "frozen" else "0.weight"]


def normed(make, statistics, in_evaluation):
    norm = make()
    for name, tensor in norm.named_buffers():
        tensor.copy_(torch.rand(()) + 1 if name != "num_batches_tracked" else torch.randint(1, 9, ()))
    norm.train(not in_evaluation)
    return norm, [*dict(norm.named_parameters()), *([] if in_evaluation else statistics)]


def instance_norm():
    return nn.InstanceNorm2d(2, affine=True, track_running_stats=True)


def double_norm():
    return nn.BatchNorm1d(2, affine=False).double()


def parametrized(norm):
    module = norm(nn.Linear(3, 2))
    return module, list(dict(module.named_parameters()))


STATISTICS = ["running_mean", "running_var"]
WITH_STATISTICS = [partial(nn.BatchNorm2d, 2), instance_norm, double_norm]
WITHOUT_STATISTICS = [partial(nn.GroupNorm, 1, 2), partial(nn.LayerNorm, 2)]
PIECES = st.one_of(
    st.builds(partial, st.just(buffer), st.sampled_from(DTYPES), st.booleans()),
    st.builds(partial, st.just(mask), st.booleans()),
    st.builds(partial, st.just(tied), st.sampled_from(["assignment", "data", "transposed", "frozen"])),
    st.builds(partial, st.just(normed), st.sampled_from(WITH_STATISTICS), st.just(STATISTICS), st.booleans()),
    st.builds(partial, st.just(normed), st.sampled_from(WITHOUT_STATISTICS), st.just([]), st.booleans()),
    st.builds(
        partial,
        st.just(parametrized),
        st.sampled_from([parametrizations.spectral_norm, parametrizations.weight_norm, spectral_norm]),
    ),
    st.sampled_from(FIXED_PARTS),
)
RECIPES = st.lists(PIECES, min_size=1, max_size=6).filter(
    lambda recipe: any(kind == "parameter" for _, kind in expected_parts(recipe))
)


def expected_parts(recipe):
    """Returns the names and kinds of the averaged tensors: parameters, then statistics."""
    names = [f"{index}.{name}" for index, make in enumerate(recipe) for name in make()[1]]
    kinds = ["statistic" if name.endswith(tuple(STATISTICS)) else "parameter" for name in names]
    return sorted(zip(names, kinds, strict=True), key=lambda part: part[1])


def is_tied(make):
    return isinstance(make, partial) and make.func is tied


def build(recipe, seed):
    with torch.random.fork_rng():
        torch.manual_seed(seed)
        return nn.Sequential(*(make()[0] for make in recipe))


def values(model):
    """Returns the bytes of all parameters and buffers."""
    named = [*model.named_parameters(remove_duplicate=False), *model.named_buffers(remove_duplicate=False)]
    return {name: bytes_of(tensor) for name, tensor in named}


def average(states):
    """Simulates a round: each peer adds the difference between the mean and its snapshot."""
    snapshots = [vector(state) for state in states]
    mean = torch.stack(snapshots).mean(0)
    for state, snapshot in zip(states, snapshots, strict=True):
        state.add(mean - snapshot)
    return mean


@given(RECIPES)
def test_averaged_tensors_and_their_size(recipe):
    state, expected = ModelState(build(recipe, 0)), expected_parts(recipe)
    assert [(part.name, part.kind) for part in state.tensors()] == expected
    assert sum(part.num_bytes for part in state.tensors()) == 4 * state.size
    parameters = [part.num_bytes for part in state.tensors() if part.kind == "parameter"]
    assert sum(parameters) == 4 * state.num_parameters
    assert ModelState(build(recipe, 1)).layout == state.layout


@given(RECIPES)
def test_identical_peers_that_average_stay_bit_for_bit_as_they_are(recipe):
    models = [build(recipe, 0), build(recipe, 0)]
    before = values(models[0])
    average([ModelState(model) for model in models])
    assert values(models[0]) == values(models[1]) == before


@given(RECIPES)
def test_peers_that_average_agree_and_what_is_not_averaged_is_untouched(recipe):
    models = [build(recipe, seed) for seed in range(3)]
    states, before = [ModelState(model) for model in models], [values(model) for model in models]
    mean = average(states)
    averaged = {name for name, _ in expected_parts(recipe)}
    both = {f"{index}.{half}.weight" for index, make in enumerate(recipe) for half in "01" if is_tied(make)}
    for model, state, then in zip(models, states, before, strict=True):
        torch.testing.assert_close(vector(state), mean)
        now = values(model)
        for name in then.keys() - averaged - both:
            assert now[name] == then[name], name


@given(RECIPES, st.integers(0, 100))
def test_write_and_add_are_read_back(recipe, seed):
    state = ModelState(build(recipe, 0))
    written, added = torch.randn(2, state.size, generator=torch.Generator().manual_seed(seed))
    state.write(written)
    assert vector(state).equal(written)
    state.add(added)
    is_variance = torch.cat(
        [torch.full((part.num_bytes // 4,), part.name.endswith("running_var")) for part in state.tensors()]
    )
    stays = is_variance & (written + added < 0)
    torch.testing.assert_close(vector(state), torch.where(stays, written, written + added))


@given(RECIPES)
def test_momentum_is_averaged_for_every_parameter_that_the_optimizer_steps(recipe):
    model = build(recipe, 0)
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.SGD(trained, lr=0.1, momentum=0.9)
    plain, state = ModelState(model), ModelState(model, momentum_of=optimizer)
    for parameter in trained:
        parameter.grad = torch.ones_like(parameter)
    optimizer.step()
    before = vector(state)
    assert (before[plain.size :] == 1).all()
    assert state.size == plain.size + sum(parameter.numel() for parameter in trained)
    state.add(torch.ones(state.size))
    assert vector(state).equal(before + 1)
    assert all((optimizer.state[parameter]["momentum_buffer"] == 2).all() for parameter in trained)


@given(RECIPES)
def test_a_joining_peer_ends_up_with_the_donors_tensors(recipe):
    donor, joining_peer = build(recipe, 0), build(recipe, 1)
    for module in donor.modules():
        if "cache" in module._buffers:
            module.register_buffer("cache", torch.ones(3), persistent=False)
    theirs, mine = ModelState(donor), ModelState(joining_peer)
    mine.take_rest(theirs.rest())
    mine.write(vector(theirs))
    assert mine.digest() == theirs.digest()
    here = values(joining_peer)
    rounded = {name for name, tensor in donor.named_buffers() if "running" in name and tensor.dtype == torch.float64}
    assert {name: value for name, value in here.items() if name not in rounded} == {
        name: value for name, value in values(donor).items() if name in here and name not in rounded
    }
