"""What a loop's peer goes on from: made, and taken up again."""

from __future__ import annotations

import datetime
import enum
import io
import threading
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from ray_gossip.checkpoints.manifest import ResumeSource, file_folder
from ray_gossip.checkpoints.writer import CheckpointSaver
from ray_gossip.config.schema import Config
from ray_gossip.errors import UserError
from ray_gossip.loop.checkpoint_state import LoopCheckpointState
from ray_gossip.loop.session import Session, StopRequested
from ray_gossip.loop.step_hooks import StepHooks
from ray_gossip.state.loop_state import LoopState
from ray_gossip.state.tensors.model_state import ModelState
from ray_gossip.state.tensors.named_tensors import unwrap_model
from ray_gossip.system import usage

ROUND_TRIP: dict[str, Any] = {
    "epoch": 3,
    "best": np.float64(0.5),
    "names": ("a", "b"),
    "mask": torch.tensor([True, False]),
    "nothing": None,
}
OF_STATE: Any = {
    "local_step": 7,
    "samples": 56,
    "averaging_state": {"gains": torch.ones(2)},
    "averaged": [],
}


def stepped_model_and_optimizer(seed: int) -> tuple[nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4))
    optimizer = torch.optim.Adam(model.parameters())
    model(torch.rand(8, 3)).pow(2).sum().backward()
    optimizer.step()
    return model, optimizer


def state_of(saved: LoopCheckpointState, **own: Any) -> dict[str, Any]:
    """As it comes back from a file."""
    state = saved.state_dict(own, **OF_STATE)
    torch.save(state, buffer := io.BytesIO())
    found: dict[str, Any] = torch.load(io.BytesIO(buffer.getvalue()), weights_only=True)
    return found


def test_resume_restores_model_optimizer_rng_and_user_state() -> None:
    model, optimizer = stepped_model_and_optimizer(0)
    state = state_of(LoopCheckpointState(model, optimizer), **ROUND_TRIP)
    expected = torch.rand(4), np.random.rand()
    other, other_optimizer = stepped_model_and_optimizer(1)
    saved = LoopCheckpointState.from_state_dict(other, other_optimizer, state)
    saved.restore_rng_and_hook_optimizer()
    assert torch.equal(torch.rand(4), expected[0])
    assert np.random.rand() == expected[1]
    assert all(torch.equal(own, model.state_dict()[name]) for name, own in other.state_dict().items())
    first, second = (each.state_dict()["state"][0]["exp_avg"] for each in (optimizer, other_optimizer))
    assert torch.equal(first, second)
    assert saved.local_step == 7
    torch.testing.assert_close(saved.averaging_state, OF_STATE["averaging_state"])
    assert saved.user_state is not None
    assert torch.equal(saved.user_state.pop("mask"), ROUND_TRIP["mask"])
    assert saved.user_state == {"epoch": 3, "best": 0.5, "names": ["a", "b"], "nothing": None}


@pytest.mark.parametrize(("rank", "is_same_shard"), [(0, True), (1, True), (0, False)])
def test_only_the_process_that_saved_a_file_takes_its_random_state(tmp_path, rank, is_same_shard):
    model, optimizer = stepped_model_and_optimizer(0)
    (folder := Path(file_folder(str(tmp_path), 7, "peer-00.pt"))).mkdir(parents=True)
    torch.save(state_of(LoopCheckpointState(model, optimizer)), folder / "peer-00.pt")
    next_draw = torch.rand(4)

    source = ResumeSource(
        place=str(tmp_path), checkpoint_step=7, name="peer-00.pt", num_bytes=1, samples=56, is_same_shard=is_same_shard
    )
    LoopCheckpointState.from_checkpoint(model, optimizer, source, rank=rank).restore_rng_and_hook_optimizer()
    assert torch.equal(torch.rand(4), next_draw) == (rank == 0 and is_same_shard)


@pytest.mark.parametrize(
    "make",
    [
        lambda optimizer: torch.optim.lr_scheduler.MultiStepLR(optimizer, [2, 4]),
        lambda optimizer: torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=20),
        lambda optimizer: torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 20),
        lambda optimizer: torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + step)),
        lambda optimizer: torch.optim.lr_scheduler.SequentialLR(
            optimizer,
            [
                torch.optim.lr_scheduler.LinearLR(optimizer, total_iters=3),
                torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9),
            ],
            milestones=[3],
        ),
    ],
    ids=["multi-step", "one-cycle", "cosine", "lambda", "sequential"],
)
def test_resumed_lr_scheduler_matches_uninterrupted_schedule(make: Any) -> None:
    def rates(optimizer: torch.optim.Optimizer, scheduler: Any, num_steps: int) -> list[float]:
        found = []
        for _ in range(num_steps):
            optimizer.step()
            scheduler.step()
            found.append(optimizer.param_groups[0]["lr"])
        return found

    model, optimizer = stepped_model_and_optimizer(0)
    scheduler = make(optimizer)
    rates(optimizer, scheduler, 3)
    state = state_of(LoopCheckpointState(model, optimizer), scheduler=scheduler)
    expected = rates(optimizer, scheduler, 5)
    other, other_optimizer = stepped_model_and_optimizer(1)
    other_scheduler = make(other_optimizer)
    saved = LoopCheckpointState.from_state_dict(other, other_optimizer, state)
    assert saved.user_state is not None
    other_scheduler.load_state_dict(saved.user_state["scheduler"])
    assert rates(other_optimizer, other_scheduler, 5) == expected


def test_saved_state_is_unaffected_by_later_in_place_changes() -> None:
    model, optimizer = stepped_model_and_optimizer(0)
    weight = torch.ones(2)
    state = LoopCheckpointState(model, optimizer).state_dict(
        {"weight": weight}, local_step=1, samples=1, averaging_state={"gains": torch.ones(1)}, averaged=[]
    )
    before = state["model"]["0.weight"].clone()
    weight.zero_()
    with torch.no_grad():
        model.get_parameter("0.weight").zero_()
    assert torch.equal(state["own"]["weight"], torch.ones(2))
    assert torch.equal(state["model"]["0.weight"], before)


class Phase(enum.IntEnum):
    WARM = 1


REFUSED = {"date": datetime.date(2026, 1, 1), "object": [{"deep": object()}], "set": {1, 2}, "Phase": Phase.WARM}


@pytest.mark.parametrize("kind", REFUSED)
def test_unsupported_user_state_type_is_rejected_by_name(kind: str) -> None:
    with pytest.raises(UserError, match=rf"checkpoint\(mine=\.\.\.\) holds a {kind}, which a checkpoint cannot store"):
        state_of(LoopCheckpointState(*stepped_model_and_optimizer(0)), mine=REFUSED[kind])


def test_self_referencing_user_state_is_rejected_by_name() -> None:
    circle: list[Any] = []
    circle.append(circle)
    with pytest.raises(UserError, match=r"checkpoint\(circle=\.\.\.\) holds itself"):
        state_of(LoopCheckpointState(*stepped_model_and_optimizer(0)), circle=circle)


def test_optimizer_state_containing_function_is_rejected() -> None:
    model, optimizer = stepped_model_and_optimizer(0)
    optimizer.param_groups[0]["schedule"] = lambda step: step
    with pytest.raises(UserError, match="the optimizer holds a function, which a checkpoint cannot store"):
        state_of(LoopCheckpointState(model, optimizer))


def test_state_of_different_optimizer_type_is_rejected() -> None:
    state = state_of(LoopCheckpointState(*stepped_model_and_optimizer(0)))
    model, _ = stepped_model_and_optimizer(1)
    with pytest.raises(UserError, match="its optimizer is Adam, and this one SGD"):
        LoopCheckpointState.from_state_dict(model, torch.optim.SGD(model.parameters(), lr=0.1), state)


@pytest.mark.parametrize(
    ("groups", "difference"),
    [
        ([["bias"], ["weight"]], r"hold \[2\] tensors, and those of this one \[1, 1\]"),
        ([["weight"], ["bias"]], r"hold \[2\] tensors, and those of this one \[1, 1\]"),
        ([["weight"]], r"hold \[2\] tensors, and those of this one \[1\]"),
        ([["bias", "weight"]], "hold other parameters, or in another order"),
    ],
)
def test_mismatched_parameter_groups_raise_error_describing_difference(
    groups: list[list[str]], difference: str
) -> None:
    model = torch.nn.Linear(3, 2)
    state = state_of(LoopCheckpointState(model, torch.optim.Adam(model.parameters())))
    optimizer = torch.optim.Adam([{"params": [*map(model.get_parameter, names)]} for names in groups])
    with pytest.raises(UserError, match=f"the parameter groups of its Adam {difference}"):
        LoopCheckpointState.from_state_dict(model, optimizer, state)


@pytest.mark.parametrize("damage", [{"random": {}}, {"kept": 3}, {"kept": {"gains": 3}}, {"local_step": -5}])
def test_corrupt_saved_state_raises_one_line_error(damage: dict[str, Any]) -> None:
    with pytest.raises(
        UserError, match=r"join\(resumed=\.\.\.\) was saved from a different model or optimizer: [^\n]+$"
    ):
        LoopCheckpointState.from_state_dict(
            *stepped_model_and_optimizer(1), state_of(LoopCheckpointState(*stepped_model_and_optimizer(0))) | damage
        )


@pytest.mark.parametrize("state", [{}, {"model": {}}, {"samplers": [], "model": {"0.weight": torch.ones(1)}}])
def test_mismatched_saved_state_raises_one_line_error(state: dict[str, Any]) -> None:
    with pytest.raises(
        UserError, match=r"join\(resumed=\.\.\.\) was saved from a different model or optimizer: [^\n]+$"
    ):
        LoopCheckpointState.from_state_dict(*stepped_model_and_optimizer(0), state)


def test_repeated_save_request_for_same_step_does_not_overwrite_checkpoint(tmp_path: Path) -> None:
    """The driver may have counted it among the files of a checkpoint meanwhile."""
    saving = CheckpointSaver(str(tmp_path), every_steps=20, peer_index=0)
    for step in (20, 21):
        saving.after_step(step, lambda step=step: {"local_step": step, "samples": step})  # type: ignore[misc]
        saving.wait_for_write()
        saving.request_save(20)
    assert [(told.mark, told.local_step) for told in saving.take_records()] == [(20, 20)]


def test_checkpoint_skipped_for_low_memory_is_reported_and_next_succeeds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    model = nn.Linear(2048, 2048)  # 2^24 bytes
    saved, saving = LoopCheckpointState(model, None), CheckpointSaver(str(tmp_path), every_steps=20, peer_index=0)
    saved.check_memory = usage.check_memory_for_copy  # as `join` does for a loop that a driver has started
    for step, free in ((20, 2**24 + 50), (40, 2**24 + 70)):
        monkeypatch.setattr(usage, "free_and_total_memory", lambda free=free: (free, 1000))
        saving.after_step(step, lambda: saved.state_dict({}, **OF_STATE))
        saving.wait_for_write()
    lacking, whole = saving.take_records()
    assert lacking.cause.startswith("could not be saved: its machine has too little memory for a copy of its state: ")
    assert (whole.mark, whole.cause) == (40, "")


def test_stop_requested_during_earlier_save_still_saves_final_checkpoint(tmp_path: Path) -> None:
    saving = CheckpointSaver(str(tmp_path), every_steps=None, peer_index=0)
    session = Session(Config(), SimpleNamespace(peer_index=0), torch.device("cpu"), checkpoint_saver=saving)
    state = {"local_step": 2, "samples": 2}

    def stopped_meanwhile() -> dict[str, Any]:
        session.request_stop(saves_within_s=60.0)
        return state

    session.checkpoint_if_due(1, dict)  # so that it is known to save itself
    session.request_checkpoint(40)
    session.checkpoint_if_due(2, stopped_meanwhile)
    session.raise_if_stopping()
    saving.request_save(45)  # by time, on its way when the run was stopped
    threading.Timer(0.1, saving.request_final_save, [50]).start()
    with pytest.raises(StopRequested):
        session.checkpoint_if_due(3, lambda: state)
    saving.wait_for_write()
    assert [(told.mark, told.cause) for told in saving.take_records()] == [(40, ""), (50, "")]


def test_resume_hook_does_not_disturb_other_optimizer_hooks() -> None:
    """torch goes through all of them, and none may vanish meanwhile."""
    model, optimizer = stepped_model_and_optimizer(0)
    LoopCheckpointState(model, optimizer).restore_rng_and_hook_optimizer()
    called = list[int]()
    optimizer.register_step_pre_hook(lambda *_: called.append(1))
    optimizer.step()
    LoopCheckpointState(model, optimizer).restore_rng_and_hook_optimizer()
    optimizer.step()
    assert called == [1, 1]


def test_step_skipped_by_grad_scaler_is_not_counted_even_with_fused_optimizer() -> None:
    for is_fused in (False, True):
        model, counted = nn.Linear(2, 1, bias=False), list[int]()
        parameter = model.weight
        optimizer = torch.optim.SGD([parameter], lr=0.1, fused=is_fused)
        StepHooks(LoopState(model, ModelState(model), optimizer), optimizer, on_local_step=partial(counted.append, 1))
        scaler = torch.amp.GradScaler("cpu")
        for value in (torch.inf, 1.0):
            optimizer.zero_grad()
            scaler.scale((parameter * value).sum()).backward()  # type: ignore[no-untyped-call]
            scaler.step(optimizer)
            scaler.update()
        assert counted == [1], f"{is_fused=}"


def test_only_first_two_peers_keep_copy_of_averaged_model() -> None:
    """All peers of a machine would fill its memory; whom the driver asks may have died."""
    model, _ = stepped_model_and_optimizer(0)
    kept = dict[int, Any]()
    for index in (0, 2, 3, 5):  # others were lost
        session = Session(Config(), SimpleNamespace(peer_index=index), torch.device("cpu"))
        session.store_final_model(model, (5, 3, 2, 0))
        kept[index] = session.final_model
    weight = model.get_parameter("0.weight").clone()
    model.load_state_dict(stepped_model_and_optimizer(1)[0].state_dict())  # as a script may do later
    assert [index for index, merged in kept.items() if merged is not None] == [0, 2]
    assert kept[0]["0.weight"].equal(weight)


class OfAModule(nn.Module):
    """Its own names begin as those of a wrapped model do."""

    def __init__(self) -> None:
        super().__init__()
        self.module = nn.Linear(3, 4)


@pytest.mark.thorough
@pytest.mark.parametrize("build", [lambda: nn.Linear(3, 4), OfAModule])
@pytest.mark.parametrize(
    "wrap",
    [
        lambda model: model,
        nn.DataParallel,
        lambda model: torch.compile(model, backend="eager"),
        lambda model: torch.compile(nn.DataParallel(model), backend="eager"),
        lambda model: nn.DataParallel(torch.compile(model, backend="eager")),
    ],
)
def test_wrapped_model_state_matches_names_and_values_of_unwrapped_model(build: Any, wrap: Any) -> None:
    plain, wrapped = build(), wrap(build())
    names = [*plain.state_dict()]
    assert ModelState(wrapped).averaged_names() == names
    assert [*unwrap_model(wrapped).state_dict()] == names
    state = state_of(LoopCheckpointState(wrapped, None))  # as versions wrote it that did not look into a wrapper
    LoopCheckpointState.from_state_dict(plain, None, state)
    assert all(torch.equal(own, other) for own, other in zip(plain.parameters(), wrapped.parameters(), strict=True))


def test_error_while_collecting_state_skips_checkpoint_but_user_error_is_raised(tmp_path: Path) -> None:
    def fail(error: Exception) -> dict[str, Any]:
        raise error

    saver = CheckpointSaver(str(tmp_path), every_steps=1, peer_index=0)
    saver.after_step(1, partial(fail, NotImplementedError("no state_dict\nsecond line")))
    saver.after_step(2, lambda: {"local_step": 2, "samples": 2})
    saver.wait_for_write()
    skipped, saved = saver.take_records()
    assert (skipped.mark, skipped.cause) == (1, "could not be saved: no state_dict")
    assert saved.mark == 2
    assert (tmp_path / "000000002" / saved.name).is_file()
    with pytest.raises(UserError, match="holds itself"):
        saver.after_step(3, partial(fail, UserError("checkpoint(own=...) holds itself")))
