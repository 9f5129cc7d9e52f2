"""Building optimizers, the learning rate schedule, and the transfer of optimizer state to another peer."""

import pytest
import torch
from torch import nn

from ray_gossip.builtin.optimizer import build_optimizer, check_optimizer, lr_factor
from ray_gossip.config.loading import dump, load, read_yaml, to_config
from ray_gossip.driver.user_code_checks import check_user_code_in_process
from ray_gossip.errors import ConfigError
from ray_gossip.state.eval_mode import set_optimizer_train_mode
from ray_gossip.state.optimizers.eager import avoid_dynamo_import
from ray_gossip.state.optimizers.optimizer_state import (
    NotTransferable,
    export_optimizer_state,
    import_optimizer_state,
    move_state_to_parameter_device,
    reset_optimizer_state,
)
from tests.unit.trainers import ScheduleFree, make_trainer, state_of, with_batch_norm

NEEDS_GPU = pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a GPU")
OWN = """
import torch


class Signs(torch.optim.SGD):
    def __init__(self, params, lr, scale=1.0, **others):
        super().__init__(params, lr=lr * scale, **others)


def by_dimension(params, decay):
    params = list(params)
    return torch.optim.AdamW([{"params": params[:1], "weight_decay": decay}, {"params": params[1:]}])


def nothing(params):
    pass
"""


@pytest.fixture
def own(tmp_path, monkeypatch):
    name = f"own_{tmp_path.name}"
    (tmp_path / f"{name}.py").write_text(OWN)
    monkeypatch.syspath_prepend(tmp_path)
    return name


def test_optimizer_receives_settings_and_unsupported_settings_are_reported():
    words = ["optimizer.name=AdamW", "optimizer.args={betas: [0.9, 0.98], eps: 1e-6}", "optimizer.momentum=0.5"]
    config = load(None, words).optimizer
    check_optimizer(config)
    optimizer, (notice,) = build_optimizer(config, nn.Linear(2, 2))
    (group,) = optimizer.param_groups
    assert (tuple(group["betas"]), group["eps"], group["weight_decay"]) == ((0.9, 0.98), 1e-6, 5e-4)
    assert notice.startswith("optimizer.momentum=0.5 is skipped")


ADAM = "optimizer.name=AdamW"


def built(words):
    config = load(None, words)
    check_user_code_in_process(config)
    return build_optimizer(config.optimizer, nn.Linear(2, 2))


@pytest.mark.parametrize(
    ("words", "key", "fix"),
    [
        (["optimizer.name=sdg"], "optimizer.name=sdg", "SGD"),
        (["optimizer.name=quux"], "optimizer.name=quux", "Adadelta"),
        (["optimizer.name=Optimizer"], "optimizer.name=Optimizer", ""),
        (["optimizer.name=LBFGS"], "optimizer.name=LBFGS", ""),
        (["optimizer.name=SparseAdam"], "optimizer.name=SparseAdam", ""),
        (["optimizer.args={neserov: true}"], "optimizer.args.neserov", "nesterov"),
        ([ADAM, "optimizer.args={betas: [2, 3]}"], "optimizer.args", "betas"),
        ([ADAM, "optimizer.args={betas: 1}"], "optimizer.args", "betas"),
        (["optimizer.momentum=0", "optimizer.args={nesterov: true}"], "optimizer.args", "nesterov"),
        (["optimizer.args={lr: 1}"], "args.lr", "leave it out"),
        (["optimizer.name=SGD", "optimizer.factory=a:b"], "factory=a:b", "keep one"),
        (["optimizer.factory=a.b"], "factory=a.b", "package.module:function"),
        (["optimizer.factory=a:b", "gossip.average_momentum=true"], "gossip.average_momentum", "optimizer.name=SGD"),
        (["optimizer.factory={own}:by_dimension"], "optimizer.factory=own_", "'decay'"),
        (["optimizer.factory={own}:by_dimensions"], "optimizer.factory=own_", "by_dimensions"),
        (["optimizer.factory={own}:nothing", "optimizer.args={x: 1}"], "optimizer.factory=own_", "'x'"),
        (["optimizer.factory={own}:nothing"], "optimizer.factory=own_", "returned NoneType"),
        (["optimizer.factory={own}:Signs"], "optimizer.factory=own_", "optimizer.lr"),
    ],
)
def test_invalid_optimizer_config_is_rejected_with_key_and_fix(words, key, fix, own):
    with pytest.raises(ConfigError) as error:
        built([word.replace("{own}", own) for word in words])
    assert key in str(error.value)
    assert fix in str(error.value)


def test_custom_optimizer_receives_parameters_lr_and_args(own):
    config = load(None, [f"optimizer.factory={own}:Signs", "optimizer.lr=0.5", "optimizer.args={scale: 0.1}"])
    check_user_code_in_process(config)
    model = nn.Linear(2, 2)
    optimizer, notices = build_optimizer(config.optimizer, model)
    assert optimizer.param_groups[0]["lr"] == pytest.approx(0.05)
    assert optimizer.param_groups[0]["params"] == list(model.parameters())
    assert notices == []
    assert to_config(read_yaml(dump(config))) == config


@pytest.mark.parametrize(
    ("words", "lr"),
    [
        ([], 0.05),
        (["optimizer.name=AdamW"], 0.001),
        (["optimizer.name=AdamW", "optimizer.lr=0.05"], 0.05),
        (["optimizer.factory={own}:by_dimension", "optimizer.args={decay: 0.1}"], 0.001),
    ],
)
def test_default_learning_rate_depends_on_optimizer(own, words, lr):
    config = load(None, [word.replace("{own}", own) for word in words])
    optimizer, _ = build_optimizer(config.optimizer, nn.Linear(2, 2))
    assert optimizer.param_groups[0]["lr"] == lr


def test_weight_decay_setting_is_ignored_with_notice_when_factory_builds_optimizer(own):
    words = [f"optimizer.factory={own}:by_dimension", "optimizer.args={decay: 0.3}", "optimizer.weight_decay=0.2"]
    optimizer, notices = build_optimizer(load(None, words).optimizer, nn.Linear(2, 2))
    assert [group["weight_decay"] for group in optimizer.param_groups] == [0.3, 0.01]
    assert notices[0].startswith("optimizer.weight_decay=0.2 is skipped")


def test_lr_schedule_works_through_optimizer_wrapper():
    class Wrapper(torch.optim.Optimizer):
        def __init__(self, inner):
            self.inner = inner

        def step(self, closure=None):
            self.inner.step()

        def zero_grad(self, set_to_none=True):
            self.inner.zero_grad(set_to_none)

    wrapped, plain = make_trainer(), make_trainer()
    wrapped.optimizer = Wrapper(wrapped.optimizer)
    for trainer in (wrapped, plain):
        for _ in range(3):
            trainer.step()
    assert wrapped.lr == plain.lr < 0.05
    assert state_of(wrapped).equal(state_of(plain))


@pytest.mark.parametrize("name", ["SGD", "AdamW", "Adam", "RMSprop", "Adagrad", "NAdam"])
@pytest.mark.parametrize("device", ["cpu", pytest.param("cuda", marks=NEEDS_GPU)])
def test_trainer_updates_parameters_with_common_torch_optimizers(name, device):
    optimizer = {"name": name, "lr": 1e-3}
    trainer = make_trainer(optimizer=optimizer, model=with_batch_norm(), device=torch.device(device))
    before = state_of(trainer)
    trainer.step()
    assert not state_of(trainer).equal(before)
    assert list(trainer.take_notices()) == []


@pytest.mark.parametrize(
    ("schedule", "local_steps", "warmup_steps", "expected"),
    [
        ("constant", 4, 0, [1.0] * 6),
        ("linear", 4, 0, [1.0, 0.75, 0.5, 0.25, 0.0, 0.0]),
        ("cosine", 4, 0, [1.0, (1 + 0.5**0.5) / 2, 0.5, (1 - 0.5**0.5) / 2, 0.0, 0.0]),
        ("linear", 8, 4, [0.25, 0.5, 0.75, 1.0, 1.0, 0.75, 0.5, 0.25, 0.0]),
        ("cosine", 2, 2, [0.5, 1.0, 1.0, 0.0]),
    ],
)
def test_lr_factor_follows_warmup_and_decay_schedule(schedule, local_steps, warmup_steps, expected):
    found = [
        lr_factor(step, schedule=schedule, local_steps=local_steps, warmup_steps=warmup_steps)
        for step in range(len(expected))
    ]
    assert found == pytest.approx(expected)


def test_momentum_averaging_doubles_state_size_without_affecting_local_training():
    plain, averaging = make_trainer(), make_trainer(gossip={"average_momentum": True})
    for trainer in (plain, averaging):
        for _ in range(5):
            trainer.step()
    assert all(map(torch.equal, plain.model.parameters(), averaging.model.parameters()))
    assert averaging.averaged.size == 2 * plain.averaged.size


def test_only_trainable_parameters_are_optimized():
    model = with_batch_norm()
    model.get_submodule("1").requires_grad_(False)
    model.register_parameter("codes", nn.Parameter(torch.zeros(3, dtype=torch.uint8), requires_grad=False))
    trainer = make_trainer(model=model)
    before = trainer.model_state_dict()
    trainer.step()
    assert len(trainer.optimizer.param_groups[0]["params"]) == 4
    unchanged = [name for name, value in trainer.model_state_dict().items() if value.equal(before[name])]
    assert unchanged == ["codes", "1.weight", "1.bias"]


avoid_dynamo_import()

KINDS = {
    name: getattr(torch.optim, name)
    for name in sorted(torch.optim.__all__)
    if isinstance(getattr(torch.optim, name), type) and name not in ("Optimizer", "LBFGS", "SparseAdam", "Muon")
} | {"ScheduleFree": ScheduleFree}


def model_and_optimizer(kind, seed):
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 2))
    options = {"momentum": 0.9} if kind in ("SGD", "RMSprop") else {}
    optimizer = KINDS[kind](model.parameters(), lr=0.01, **options)
    set_optimizer_train_mode(optimizer)
    return model, optimizer


def trained(model, optimizer, *, steps):
    generator = torch.Generator().manual_seed(1)
    for _ in range(steps):
        optimizer.zero_grad()
        (model(torch.randn(16, 4, generator=generator)) ** 2).mean().backward()
        optimizer.step()
    return [parameter.detach().clone() for parameter in model.parameters()]


@pytest.mark.thorough
@pytest.mark.parametrize("kind", KINDS)
def test_training_after_state_import_matches_donor_bitwise(kind):
    donor, joining_peer = model_and_optimizer(kind, 0), model_and_optimizer(kind, 1)
    trained(*donor, steps=5)
    joining_peer[0].load_state_dict(donor[0].state_dict())
    exported = export_optimizer_state(donor[1])
    assert exported
    expected = trained(*donor, steps=5)  # before the import, so the exported state must be a copy
    import_optimizer_state(joining_peer[1], exported)
    assert all(map(torch.equal, trained(*joining_peer, steps=5), expected))


def test_imported_optimizer_state_matches_parameter_strides():
    """Fused optimizers require that."""
    models = [nn.Conv2d(3, 4, 3).to(memory_format=torch.channels_last) for _ in range(2)]
    donor, joining_peer = (torch.optim.Adam(model.parameters()) for model in models)
    models[0](torch.randn(1, 3, 8, 8)).sum().backward()
    donor.step()
    import_optimizer_state(
        joining_peer, {name: tensor.contiguous() for name, tensor in export_optimizer_state(donor).items()}
    )
    weight, theirs = models[1].weight, donor.state[models[0].weight]
    assert joining_peer.state[weight]["exp_avg"].stride() == weight.stride()
    assert torch.equal(joining_peer.state[weight]["exp_avg"], theirs["exp_avg"])


def test_state_import_keeps_local_hyperparameters():
    donor, joining_peer = model_and_optimizer("AdamW", 0), model_and_optimizer("AdamW", 1)
    trained(*donor, steps=2)
    joining_peer[1].param_groups[0]["lr"] = 0.5
    import_optimizer_state(joining_peer[1], export_optimizer_state(donor[1]))
    assert joining_peer[1].param_groups[0]["lr"] == 0.5


def test_optimizer_state_moves_to_device_of_parameters():
    """A loop may join, and so import state, before it moves its model to the GPU."""
    model, optimizer = model_and_optimizer("Adam", 0)
    trained(model, optimizer, steps=1)
    before = optimizer.state
    move_state_to_parameter_device(optimizer)
    assert optimizer.state is before, "nothing has moved"
    moved, elsewhere = model_and_optimizer("Adam", 0)
    moved.to("meta")  # a device that every machine has
    elsewhere.param_groups[0]["params"] = list(moved.parameters())
    for parameter, state in zip(moved.parameters(), before.values(), strict=True):
        elsewhere.state[parameter] = state
    move_state_to_parameter_device(elsewhere)
    for state in elsewhere.state.values():
        assert (state["exp_avg"].device.type, state["step"].device.type) == ("meta", "cpu")


@pytest.mark.parametrize("kind", ["SGD", "AdamW"])
def test_non_finite_optimizer_state_is_rejected_on_import(kind):
    (model, donor), (_, optimizer) = model_and_optimizer(kind, 0), model_and_optimizer(kind, 1)
    model(torch.full((2, 4), torch.nan)).sum().backward()
    donor.step()
    with pytest.raises(NotTransferable, match="not finite"):
        import_optimizer_state(optimizer, export_optimizer_state(donor))
    assert not optimizer.state


@pytest.mark.parametrize("kind", KINDS)
def test_reset_optimizer_behaves_like_new_optimizer(kind):
    """Adagrad needs the state that its constructor creates."""
    model, optimizer = model_and_optimizer(kind, 0)
    trained(model, optimizer, steps=3)
    reset_optimizer_state(optimizer)
    other, new = model_and_optimizer(kind, 1)
    other.load_state_dict(model.state_dict())
    assert all(map(torch.equal, trained(model, optimizer, steps=3), trained(other, new, steps=3)))
