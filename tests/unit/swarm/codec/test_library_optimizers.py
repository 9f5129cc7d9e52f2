"""The real optimizers of timm and transformers, in the comparison with one process."""

import pytest
import torch

from ray_gossip.state.optimizers.optimizer_group import OptimizerGroup
from tests.unit.swarm.codec.recipes import DECAY, LR, Recipe
from tests.unit.swarm.codec.test_one_process import check, compare

timm = pytest.importorskip("timm")
pytest.importorskip("timm.optim")
pytest.importorskip("transformers")


def case(name, *, is_quick=False, recipe=None, **arguments):
    full_name = name if "." in name else f"timm.optim.{name}"
    return pytest.param(
        Recipe([(full_name, {"weight_decay": DECAY} | arguments)], **recipe or {}),
        marks=[] if is_quick else [pytest.mark.slow],
        id="-".join([name, *(f"{key}={value}" for key, value in (arguments | (recipe or {})).items())]),
    )


@pytest.mark.thorough
@pytest.mark.parametrize(
    "recipe",
    [
        case("AdaBelief"),
        case("AdaBelief", eps=1e-7, rectify=False, fixed_decay=True, weight_decay=LR),
        case("Adafactor"),
        case("Adafactor", lr=None),
        case("AdafactorBigVision"),
        case("AdafactorBigVision", unscaled_wd=True, weight_decay=LR),
        case("AdamP", wd_ratio=1),
        case("AdamWLegacy", recipe={"heads": "zeros"}),
        case("AdamWLegacy", caution=True, corrected_weight_decay=True, recipe={"small_rate": 0.5}),
        case("Adan"),
        case("Adopt", decoupled=True),
        case("Lamb", is_quick=True),
        case("Lamb", caution=True, weight_decay=0.3),
        case("Lamb", decoupled_decay=True),
        case("LaProp", recipe={"heads": "zeros"}),
        case("Lars", lr=2.0, momentum=0.9, weight_decay=1e-4),
        case("Lion", is_quick=True),
        case("Mars"),
        case("Muon"),
        case("Muon", algo="adamuon", fallback_lr_scale=0.3),
        case("NAdamLegacy", weight_decay=1e-4),
        case("NAdamW", recipe={"num_peers": 8, "group_size": 4, "is_late": True}),
        case("NvNovoGrad", weight_decay=0.02, lr=0.005),
        case("RAdamLegacy"),
        case("RMSpropTF", is_quick=True, weight_decay=0),
        case("RMSpropTF", weight_decay=0, recipe={"num_rounds": 200}),
        case("RMSpropTF", eps=1e-3, momentum=0.9, weight_decay=1e-5),
        case("RMSpropTF", alpha=0.7, eps=3e-5, decoupled_decay=True, recipe={"num_peers": 8}),
        case("transformers.Adafactor", relative_step=False, scale_parameter=False),
        case("transformers.Adafactor", lr=None),
    ],
)
def test_normalizing_optimizer_gets_the_steps_of_one_process(recipe):
    steps, said = check(recipe)
    assert min(steps) >= 0.85
    assert "peers rescale their steps" in said
    assert "normalized_optimizers" not in said


@pytest.mark.parametrize(
    "recipe",
    [
        case("Lars", lr=0.02, momentum=0.9, weight_decay=0),
        case("SGDP", lr=0.02, momentum=0.9, weight_decay=0.005),
        case("SGDW", lr=0.02, momentum=0.9, weight_decay=0.01),
        case("SGDW", lr=0.02, momentum=0.9, weight_decay=0.01, caution=True),
    ],
)
def test_linear_optimizer_gets_the_steps_of_one_process_without_a_notice(recipe):
    _, said = check(recipe)
    assert not said


@pytest.mark.parametrize(
    "recipe",
    [
        case("AdamP", weight_decay=0.01),
        case("Lars", lr=0.1, trust_clip=True, weight_decay=1e-4),
        case("MADGRAD", weight_decay=0),
    ],
)
def test_optimizer_that_no_gain_fits_is_named_without_advice_to_declare_it(recipe):
    _, said = check(recipe)
    assert "may be shorter than DDP's, because timm's" in said
    assert "declare" not in said


@pytest.mark.parametrize(
    "recipe",
    [
        case("Lamb", lr=0.01, weight_decay=0.5, recipe={"dtype": torch.bfloat16}),
        case("RAdamLegacy", lr=0.02, weight_decay=0.1, recipe={"dtype": torch.bfloat16}),
    ],
)
def test_decay_that_bfloat16_rounds_with_the_update_is_only_a_little_too_strong(recipe):
    """Steps are about as long as bfloat16's resolution, so a peer cannot tell how much of them is decay."""
    steps, norms, *_ = compare(recipe)
    assert steps == pytest.approx([1] * 5, abs=0.15)
    assert norms == pytest.approx([1] * 5, abs=0.08)


def describe(optimizer, **declared):
    return OptimizerGroup(optimizer, optimizer.param_groups[0], declared)


@pytest.mark.filterwarnings("ignore:It is highly recommended")
def test_all_optimizers_of_timm_are_known():
    for name in timm.optim.list_optimizers(exclude_filters=["fused*", "bnb*"]):  # these need other packages
        group = describe(timm.optim.create_optimizer_v2(torch.nn.Linear(2, 2), name, lr=LR))
        assert group.package == "torch" or group.is_normalized or group.is_linear or group.rule.obstacle, name


def test_declaration_applies_only_to_an_optimizer_that_gets_no_gain_otherwise():
    parameters = [torch.ones(2, requires_grad=True)]
    assert describe(timm.optim.Lion(parameters), Lion="0").rule.decay == "lr * weight_decay"
    assert describe(timm.optim.AdamP(parameters, weight_decay=DECAY), AdamP="0").is_normalized


def test_lars_is_described_again_when_its_decay_begins():
    optimizer = timm.optim.Lars([torch.ones(2, requires_grad=True)])
    group = describe(optimizer)
    optimizer.param_groups[0]["weight_decay"] = DECAY
    assert not group.describes(optimizer.param_groups[0])
