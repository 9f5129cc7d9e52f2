"""`peer.follow_progress`: a scheduler has the swarm's learning rate, whenever its peer joins or resumes."""

import pytest
import torch
from torch.optim import lr_scheduler

from ray_gossip.errors import UserError
from ray_gossip.events.notifier import Notifier
from ray_gossip.loop.work.schedule_follower import ScheduleFollower

TOTAL = 40


def warmup(optimizer):
    return lr_scheduler.LinearLR(optimizer, 0.1, total_iters=5)


SCHEDULERS = {
    "cosine": lambda optimizer: lr_scheduler.CosineAnnealingLR(optimizer, TOTAL),
    "one cycle": lambda optimizer: lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=TOTAL),
    "milestones": lambda optimizer: lr_scheduler.MultiStepLR(optimizer, [10, 30]),
    "lambda": lambda optimizer: lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + step)),
    "sequential": lambda optimizer: lr_scheduler.SequentialLR(
        optimizer, [warmup(optimizer), lr_scheduler.CosineAnnealingLR(optimizer, TOTAL - 5)], [5]
    ),
    "chained": lambda optimizer: lr_scheduler.ChainedScheduler(
        [warmup(optimizer), lr_scheduler.ExponentialLR(optimizer, 0.9)]
    ),
}


def new_optimizer():
    return torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], lr=0.1, momentum=0.9)


def train_without_follower(kind, num_steps):
    """Returns the optimizer and the scheduler after these steps, and the rate of each step."""
    optimizer, rates = new_optimizer(), []
    scheduler = SCHEDULERS[kind](optimizer)
    for _ in range(num_steps):
        optimizer.step()
        rates.append(optimizer.param_groups[0]["lr"])
        scheduler.step()
    return optimizer, scheduler, rates


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("start", ["joins", "restored later", "restored first", "scheduler restored too"])
@pytest.mark.parametrize("kind", SCHEDULERS)
def test_learning_rate_follows_swarm_progress(kind, start):
    saved_optimizer, saved_scheduler, _ = train_without_follower(kind, 15)
    *_, rates = train_without_follower(kind, TOTAL)
    optimizer = new_optimizer()
    if start == "restored first":
        optimizer.load_state_dict(saved_optimizer.state_dict())
    scheduler = SCHEDULERS[kind](optimizer)
    if start == "restored later":
        optimizer.load_state_dict(saved_optimizer.state_dict())
    if start == "scheduler restored too":
        scheduler.load_state_dict(saved_scheduler.state_dict())
    progress = 0.0
    follower = ScheduleFollower(scheduler, TOTAL, progress=lambda: progress, local_step=lambda: 0)
    for step in (15, 15, 15, 16, 29, 39):  # a fast peer takes several steps for one of the schedule, a slow one few
        progress = step / TOTAL
        optimizer.step()
        assert optimizer.param_groups[0]["lr"] == pytest.approx(rates[step])
        follower.step()


def test_one_cycle_schedule_ends_without_error_in_peer_that_takes_more_steps():
    optimizer, local_step = new_optimizer(), 0
    scheduler = SCHEDULERS["one cycle"](optimizer)
    follower = ScheduleFollower(scheduler, None, progress=lambda: None, local_step=lambda: local_step)
    while local_step < 2 * TOTAL:
        optimizer.step()
        local_step += 1
        follower.step()
    assert 0 < follower.get_last_lr()[0] < 1e-3


@pytest.mark.parametrize("is_state_of_follower", [True, False])
@pytest.mark.parametrize("kind", SCHEDULERS)
def test_script_that_loads_its_own_checkpoint_continues_schedule(kind, is_state_of_follower):
    saved_optimizer, saved, _ = train_without_follower(kind, 15)
    *_, rates = train_without_follower(kind, TOTAL)
    optimizer, local_step = new_optimizer(), 0
    options = {"progress": lambda: None, "local_step": lambda: local_step}
    follower = ScheduleFollower(SCHEDULERS[kind](optimizer), TOTAL, **options)
    optimizer.load_state_dict(saved_optimizer.state_dict())
    follower.load_state_dict(
        (ScheduleFollower(saved, TOTAL, **options) if is_state_of_follower else saved).state_dict()
    )
    for rate in rates[15:]:
        optimizer.step()
        assert optimizer.param_groups[0]["lr"] == pytest.approx(rate)
        local_step += 1
        follower.step()


def test_schedule_follows_calls_that_are_rarer_than_steps_and_says_so():
    optimizer, local_step, rates, warnings = new_optimizer(), 0, [], []
    scheduler = lr_scheduler.MultiStepLR(optimizer, [2, 4])
    follower = ScheduleFollower(
        scheduler,
        6,
        progress=lambda: None,
        local_step=lambda: local_step,
        notifier=Notifier(lambda notice: warnings.append(notice.text)),
    )
    for _ in range(6):
        for _ in range(50):
            optimizer.step()
            local_step += 1
        rates.append(optimizer.param_groups[0]["lr"])
        follower.step()
    assert rates[1:] == pytest.approx([0.1, 0.01, 0.01, 0.001, 0.001])
    (warning,) = warnings
    assert "peer.loader" in warning


@pytest.mark.parametrize(("progress", "num_warnings"), [(0.0, 1), (15 / TOTAL, 0)])
def test_scheduler_that_resumes_without_position_of_loader_is_reported(progress, num_warnings):
    optimizer, warnings = new_optimizer(), []
    options = {"progress": lambda: progress, "local_step": lambda: 0, "notifier": Notifier(warnings.append)}
    ScheduleFollower(SCHEDULERS["cosine"](optimizer), TOTAL, **options).load_state_dict({"last_epoch": 15})
    optimizer.step()
    optimizer.step()
    assert len(warnings) == num_warnings


def test_scheduler_without_steps_or_length_is_rejected():
    def follow(scheduler):
        ScheduleFollower(scheduler, None, progress=lambda: None, local_step=lambda: 0)

    with pytest.raises(UserError, match="counts steps, not a ReduceLROnPlateau"):
        follow(lr_scheduler.ReduceLROnPlateau(new_optimizer()))
    with pytest.raises(UserError, match="length of this MultiStepLR: pass total_steps"):
        follow(SCHEDULERS["milestones"](new_optimizer()))
