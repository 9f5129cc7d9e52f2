"""Which tensors of a model are averaged. The property tests at the end compose models from common parts."""

from functools import partial

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.nn.utils import parametrizations, spectral_norm

from ray_gossip.errors import UserError
from ray_gossip.state.tensors.model_state import ModelState
from ray_gossip.state.tensors.tensor_memory import tensor_to_bytes
from tests.flat_state import add_delta


def vector(state):
    flat = torch.full((state.size,), torch.nan)
    state.read_flat_state(flat)
    return flat


def test_state_tracks_tensors_replaced_by_device_move():
    model = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4))
    state = ModelState(model)
    before = vector(state)
    model._apply(lambda tensor: tensor.detach() + 1)  # as model.cuda() does
    assert vector(state).equal(before + 1)
    add_delta(state, torch.ones(state.size))
    assert vector(state).equal(before + 1 + 1)
    assert all(parameter.requires_grad for parameter in model.parameters())


def test_bfloat16_models_hold_same_rounded_mean_after_round():
    states = [ModelState(nn.Linear(30, 30).bfloat16()) for _ in range(3)]
    mean = torch.stack([vector(state) for state in states]).mean(dim=0)
    for state in states:
        add_delta(state, mean - vector(state))
        stored = nn.utils.parameters_to_vector(state.model.parameters())
        assert (stored == mean.bfloat16()).float().mean() > 0.99  # the others lie exactly between two values
        torch.testing.assert_close(vector(state), mean, rtol=0, atol=1e-7)


def test_bfloat16_parameter_sums_changes_below_its_resolution_until_it_is_replaced():
    state = ModelState(nn.ParameterList([torch.ones(3, dtype=torch.bfloat16)]))
    for _ in range(17):
        add_delta(state, torch.full((3,), 2**-10))
    assert state.model[0].tolist() == [1 + 2**-6] * 3
    assert vector(state).tolist() == [1 + 17 * 2**-10] * 3
    state.write_flat_state(torch.zeros(3))
    assert not vector(state).any()


def test_stale_update_never_makes_running_variance_negative():
    """In the first round, a new layer's variance drops while the round runs."""
    norm = nn.BatchNorm1d(3)
    model = nn.Sequential(nn.Linear(2, 3), norm)
    state = ModelState(model)
    snapshot, others = vector(state), vector(state)
    others[-3:] = 0.01  # the variance
    for _ in range(50):
        model(0.1 * torch.randn(64, 2))
    settled = norm.running_var.clone()
    add_delta(state, (snapshot + 2 * others) / 3 - snapshot)
    assert norm.running_var.equal(settled)
    assert model.eval()(torch.randn(4, 2)).isfinite().all()
    add_delta(state, torch.full((state.size,), 0.5))
    assert norm.running_var.equal(settled + 0.5)


class OwnNorm(nn.Module):
    """A norm layer that does not derive from torch's."""

    def __init__(self, momentum):
        super().__init__()
        self.scale = nn.Parameter(torch.ones(2))
        self.register_buffer("running_var", torch.ones(2))
        self.register_buffer("running_mean", torch.zeros(2), persistent=False)
        self.register_buffer("table", torch.arange(4.0))
        if momentum is not None:
            self.momentum = momentum


@pytest.mark.parametrize(("momentum", "averaged"), [(0.1, ["scale", "running_var"]), (None, ["scale"])])
def test_custom_norm_layer_is_recognized_by_momentum_attribute(momentum, averaged):
    assert [part.name for part in ModelState(OwnNorm(momentum)).describe_tensors()] == averaged


def test_flattened_lstm_weights_are_averaged():
    model = nn.LSTM(3, 5)
    whole = torch.cat([parameter.detach().flatten() for parameter in model.parameters()])
    pieces = torch.split(whole, [parameter.numel() for parameter in model.parameters()])
    state = ModelState(model)
    for parameter, piece in zip(model.parameters(), pieces, strict=True):
        parameter.data = piece.view_as(parameter)
    assert vector(state).equal(whole)
    assert ModelState(model).layout_digest == state.layout_digest


def linear(weight, bias=None):
    model = nn.Linear(4, 4)
    model.weight = nn.Parameter(weight)
    if bias is not None:
        model.bias = nn.Parameter(bias)
    return model


MEMORY = torch.zeros(20)


@pytest.mark.parametrize(
    ("model", "found", "fix"),
    [
        (linear(torch.ones(4).expand(4, 4)), "weight", ".clone()"),
        (linear(MEMORY[:16].view(4, 4), MEMORY[14:18]), "weight and bias", "tie them fully"),
        (linear(torch.zeros(4, 4, dtype=torch.float16)), "weight is torch.float16", "float32 and bfloat16"),
        (linear(torch.zeros(4, 4, dtype=torch.complex64)), "weight is torch.complex64", "float32 and bfloat16"),
        (linear(torch.eye(4).to_sparse()), "weight is sparse", "dense"),
        (nn.LazyLinear(3), "weight", "run a forward pass first"),
        (nn.Linear(4, 4).requires_grad_(False), "no parameters to train", ""),
    ],
)
def test_unsupported_tensor_is_rejected_with_name_and_fix(model, found, fix):
    with pytest.raises(UserError) as error:
        ModelState(model)
    assert found in str(error.value)
    assert fix in str(error.value)


CHANGES = {
    "0.weight is [5, 3]": lambda model: setattr(model[0], "weight", nn.Parameter(torch.zeros(5, 3))),
    "0.weight is [4, 3] torch.float16": lambda model: model.half(),
    "0.bias is gone": lambda model: delattr(model[0], "bias"),
    "2.weight is not averaged": lambda model: model[2].weight.requires_grad_(True),
    "scale is not averaged": lambda model: setattr(model, "scale", nn.Parameter(torch.ones(1))),
    "3.running_mean is not averaged": lambda model: model[3].train(),
    "0.weight and 5.weight": lambda model: setattr(model[5].weight, "data", model[0].weight.data),
    "4.weight no longer": lambda model: setattr(model[4].weight, "data", model[0].weight.data.clone()),
    "0.bias": lambda model: setattr(model[0].bias, "data", torch.ones(1).expand(4)),
}


@pytest.mark.parametrize("message", CHANGES)
def test_model_changed_after_joining_is_rejected_and_left_unmodified(message):
    model = nn.Sequential(
        *(nn.Linear(3, 4), nn.ReLU(), nn.Linear(4, 4), nn.BatchNorm1d(4, affine=False), nn.Linear(3, 4)),
        nn.Linear(3, 4),
    )
    model[2].requires_grad_(False)
    model[3].eval()
    model[4].weight.data = model[0].weight.data
    state = ModelState(model)
    CHANGES[message](model)
    before = {key: value.clone() for key, value in model.state_dict().items()}
    for act in (state.read_flat_state, lambda delta: add_delta(state, delta), state.write_flat_state):
        with pytest.raises(UserError) as error:
            act(torch.ones(state.size))
        assert message in str(error.value)
    assert all(before[key].equal(value) for key, value in model.state_dict().items())


def test_tensors_frozen_after_joining_are_still_averaged():
    model = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4))
    state = ModelState(model)
    before = vector(state)
    model[0].requires_grad_(False)
    model.eval()
    add_delta(state, torch.ones(state.size))
    assert vector(state).equal(before + 1)


def test_layout_depends_only_on_averaged_names_and_shapes():
    models = [nn.Linear(3, 4), nn.Linear(4, 3), nn.Linear(3, 4, bias=False), nn.Sequential(nn.Linear(3, 4))]
    assert len({ModelState(model).layout_digest for model in models}) == 4
    assert ModelState(nn.Linear(3, 4)).layout_digest == ModelState(nn.Linear(3, 4)).layout_digest
    frozen = nn.Linear(3, 4)
    frozen.bias.requires_grad_(False)
    assert ModelState(frozen).layout_digest == ModelState(nn.Linear(3, 4, bias=False)).layout_digest


@pytest.mark.parametrize(
    "pattern", ["1", "1.weight", "1._checkpoint_wrapped_module", "*._checkpoint_wrapped_module.weight"]
)
def test_activation_checkpointing_does_not_change_the_layout(pattern):
    plain = nn.Sequential(nn.Linear(3, 4), nn.Linear(4, 4, bias=False).requires_grad_(False))
    wrapped = nn.Sequential(*map(checkpoint_wrapper, plain))
    expected = ModelState(plain, extra_tensors=["1"]).layout_digest
    assert ModelState(wrapped, extra_tensors=[pattern]).layout_digest == expected


class Frozen(nn.Module):
    """A trainable head on a frozen body."""

    def __init__(self):
        super().__init__()
        self.head = nn.Linear(2, 2)
        self.body = nn.Parameter(torch.randn(3), requires_grad=False)
        self.register_buffer("perm", torch.randperm(5))
        self.register_buffer("mask", torch.full((2, 2), -torch.inf), persistent=False)


@pytest.mark.parametrize("wrong", [{"body": None}, {"body": torch.zeros(4)}, {"perm": torch.zeros(5).int()}])
def test_mismatched_unaveraged_tensors_are_rejected_and_not_copied(wrong):
    donor, joining_peer = Frozen(), Frozen()
    rest = {
        name: value
        for name, value in (ModelState(donor).unaveraged_tensors_by_name() | wrong).items()
        if value is not None
    }
    before = {key: value.clone() for key, value in joining_peer.state_dict().items()}
    with pytest.raises(UserError, match=next(iter(wrong))):
        ModelState(joining_peer).load_unaveraged_tensors(rest)
    assert all(before[key].equal(value) for key, value in joining_peer.state_dict().items())


def test_non_persistent_buffer_on_only_one_peer_is_ignored():
    donor, joining_peer = Frozen(), Frozen()
    donor.register_buffer("position", torch.arange(4.0), persistent=False)
    joining_peer.register_buffer("cache", torch.arange(3.0), persistent=False)
    ModelState(joining_peer).load_unaveraged_tensors(ModelState(donor).unaveraged_tensors_by_name())
    assert not hasattr(joining_peer, "position")
    assert joining_peer.get_buffer("cache").tolist() == [0, 1, 2]


def test_digest_ignores_running_statistics_and_non_persistent_buffers():
    def made():
        torch.manual_seed(0)
        return nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), Frozen())

    one, other = made(), made()
    other[1](torch.randn(8, 4))  # a forward pass moves statistics and counts
    digest = ModelState(one).digest()
    assert ModelState(other).digest() == digest
    other[1].eval()
    assert ModelState(other).digest() != digest, "in evaluation mode, statistics are constants of the model"
    for name, tensor in [*one.named_parameters(), *one.named_buffers()]:
        before = tensor.detach().clone()
        tensor.data.view(-1)[0] += 1
        counts = name not in ("1.running_mean", "1.running_var", "1.num_batches_tracked", "2.mask")
        assert (ModelState(one).digest() != digest) == counts, name
        tensor.data.copy_(before)


@pytest.mark.parametrize("most", [1, 30, 100])
def test_chunked_device_transfer_gives_same_state(most, monkeypatch):
    model = nn.Sequential(nn.Linear(5, 7), nn.Conv1d(1, 3, 3), nn.Linear(3, 1))
    whole = vector(ModelState(model))
    monkeypatch.setattr("ray_gossip.state.tensors.device._LOAD", most)
    state, delta = ModelState(model), torch.randn(len(whole))
    assert vector(state).equal(whole)
    add_delta(state, delta)
    assert vector(state).equal(whole + delta)
    state.write_flat_state(whole)
    assert vector(state).equal(whole)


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
    return {name: tensor_to_bytes(tensor) for name, tensor in named}


def average(states):
    """Simulates a round: each peer adds the difference between the mean and its snapshot."""
    snapshots = [vector(state) for state in states]
    mean = torch.stack(snapshots).mean(0)
    for state, snapshot in zip(states, snapshots, strict=True):
        add_delta(state, mean - snapshot)
    return mean


@given(RECIPES)
def test_state_lists_averaged_tensors_with_correct_sizes(recipe):
    state, expected = ModelState(build(recipe, 0)), expected_parts(recipe)
    assert [(part.name, part.kind) for part in state.describe_tensors()] == expected
    assert sum(part.num_bytes for part in state.describe_tensors()) == 4 * state.size
    parameters = [part.num_bytes for part in state.describe_tensors() if part.kind == "parameter"]
    assert sum(parameters) == 4 * state.num_parameters
    assert ModelState(build(recipe, 1)).layout_digest == state.layout_digest


@pytest.mark.thorough
@given(RECIPES)
def test_averaging_identical_models_leaves_them_bitwise_unchanged(recipe):
    models = [build(recipe, 0), build(recipe, 0)]
    before = values(models[0])
    average([ModelState(model) for model in models])
    assert values(models[0]) == values(models[1]) == before


@pytest.mark.thorough
@given(RECIPES)
def test_averaging_gives_mean_and_leaves_unaveraged_tensors_unchanged(recipe):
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
def test_reading_flat_state_reflects_earlier_write_and_added_delta(recipe, seed):
    state = ModelState(build(recipe, 0))
    written, added = torch.randn(2, state.size, generator=torch.Generator().manual_seed(seed))
    state.write_flat_state(written)
    assert vector(state).equal(written)
    add_delta(state, added)
    is_variance = torch.cat(
        [torch.full((part.num_bytes // 4,), part.name.endswith("running_var")) for part in state.describe_tensors()]
    )
    stays = is_variance & (written + added < 0)
    torch.testing.assert_close(vector(state), torch.where(stays, written, written + added))


@pytest.mark.thorough
@given(RECIPES)
def test_momentum_is_averaged_for_every_trainable_parameter(recipe):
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
    add_delta(state, torch.ones(state.size))
    assert vector(state).equal(before + 1)
    assert all((optimizer.state[parameter]["momentum_buffer"] == 2).all() for parameter in trained)


@pytest.mark.thorough
@given(RECIPES)
def test_joining_peer_receives_all_donor_tensors(recipe):
    donor, joining_peer = build(recipe, 0), build(recipe, 1)
    for module in donor.modules():
        if "cache" in module._buffers:
            module.register_buffer("cache", torch.ones(3), persistent=False)
    theirs, mine = ModelState(donor), ModelState(joining_peer)
    mine.load_unaveraged_tensors(theirs.unaveraged_tensors_by_name())
    mine.write_flat_state(vector(theirs))
    assert mine.digest() == theirs.digest()
    here = values(joining_peer)
    rounded = {name for name, tensor in donor.named_buffers() if "running" in name and tensor.dtype == torch.float64}
    assert {name: value for name, value in here.items() if name not in rounded} == {
        name: value for name, value in values(donor).items() if name in here and name not in rounded
    }
