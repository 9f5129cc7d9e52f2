"""`share_work=True` in one real peer gives the steps, rates, epochs and evaluations of the plain trainer."""

import re
from collections import Counter

import pytest
import torch
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, WeightedRandomSampler

from ray_gossip.errors import UserError
from tests.trainer_scripts import NUM_SAMPLES, Line, hugging_face, lightning, samples

pytestmark = pytest.mark.filterwarnings("ignore")

SHARE = {"share_work": True}


def run(train, folder, **options):
    steps = []
    trainer, validated = train(folder, Line(steps.append), **options)
    return trainer, steps, validated


def count(steps):
    return Counter(index for step in steps for index in step["indices"])


def counters(steps):
    return [(step["step"], step["epoch"], pytest.approx(step["lr"]), len(step["indices"])) for step in steps]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("train", "options"),
    [
        (lightning, {"epochs": 3, "interval": "epoch"}),
        (lightning, {"epochs": 2, "val_check_interval": 0.5}),
        (lightning, {"steps": 24}),
        (lightning, {"fast_dev_run": 2, "accumulate_grad_batches": 1}),
        (lightning, {"epochs": 2, "steps": 100}),
        (lightning, {"epochs": 2, "data": DataLoader(samples(), 4, num_workers=2, persistent_workers=True)}),
        (hugging_face, {"epochs": 1.5, "warmup_steps": 4}),
        (hugging_face, {"steps": 29, "eval_strategy": "steps", "eval_steps": 10}),
        (hugging_face, {"epochs": 3, "lr_scheduler_type": "reduce_lr_on_plateau", "metric_for_best_model": "loss"}),
    ],
)
def test_one_peer_trains_as_the_plain_trainer_does(train, options, tmp_path, capsys):
    compare_with_plain_trainer(train, options, tmp_path, capsys)


def test_both_trainers_share_work_with_their_usual_settings(tmp_path, capsys):
    for train in (lightning, hugging_face):  # in one test, so that only one process imports them
        compare_with_plain_trainer(train, {"epochs": 3}, tmp_path, capsys)


def compare_with_plain_trainer(train, options, tmp_path, capsys):
    _, expected, expected_validations = run(train, tmp_path, gossip=None, **options)
    _, steps, validations = run(train, tmp_path, gossip=SHARE, **options)
    assert counters(steps) == counters(expected)
    assert validations == expected_validations
    assert sorted(count(steps).values()) == sorted(count(expected).values())
    ours = [line for line in capsys.readouterr().err.splitlines() if line.startswith("ray_gossip")]
    assert [line.split()[1] for line in ours] == ["[address]", "[pace]", "[final_average]"]
    assert "they share the work" in ours[1]


@pytest.mark.slow
@pytest.mark.parametrize(("size", "epochs", "num_steps"), [(22, 2, 6), (18, 2, 4), (6, 2, 2), (16, 0, 0)])
def test_drop_last_keeps_the_step_of_an_incomplete_accumulation(size, epochs, num_steps, tmp_path):
    options = {"epochs": epochs, "data": samples(size), "dataloader_drop_last": True}
    counts = [len(run(hugging_face, tmp_path, gossip=gossip, **options)[1]) for gossip in (None, SHARE)]
    assert counts == [num_steps] * 2


@pytest.mark.slow
def test_lightning_resumes_within_an_epoch_from_its_own_checkpoint(tmp_path):
    from lightning.pytorch.callbacks import ModelCheckpoint

    saver = ModelCheckpoint(tmp_path / "saved", filename="{step}", every_n_train_steps=1, save_top_k=-1)
    _, whole, _ = run(lightning, tmp_path, gossip=SHARE, epochs=2, callbacks=[saver])
    for step in (5, 12, 17, 24):
        _, rest, _ = run(lightning, tmp_path, gossip=SHARE, epochs=2, resume=tmp_path / f"saved/step={step}.ckpt")
        assert (counters(rest), count(rest)) == (counters(whole[step:]), count(whole[step:]))


@pytest.mark.slow
def test_hugging_face_resumes_within_an_epoch_from_its_own_checkpoint(tmp_path):
    _, whole, _ = run(hugging_face, tmp_path, gossip=SHARE, epochs=2, save_strategy="steps", save_steps=1)
    for step in (5, 12, 17, 24):
        _, rest, _ = run(hugging_face, tmp_path, gossip=SHARE, epochs=2, resume=str(tmp_path / f"checkpoint-{step}"))
        assert (counters(rest), count(rest)) == (counters(whole[step:]), count(whole[step:]))


@pytest.mark.slow
def test_checkpoint_of_a_plain_trainer_resumes_with_its_epoch_and_says_so(tmp_path, capsys):
    run(hugging_face, tmp_path, gossip=None, epochs=3, save_strategy="epoch")
    _, rest, _ = run(hugging_face, tmp_path, gossip=SHARE, epochs=3, resume=str(tmp_path / "checkpoint-12"))
    assert count(rest) == dict.fromkeys(range(NUM_SAMPLES), 2)
    assert "holds no position of the swarm, so it begins with epoch 1" in capsys.readouterr().err


@pytest.mark.slow
def test_callback_that_reads_the_loader_takes_no_work_and_early_stopping_ends_the_training(tmp_path):
    from lightning.pytorch.callbacks import EarlyStopping, LambdaCallback

    reader = LambdaCallback(on_train_epoch_start=lambda trainer, _: list(trainer.train_dataloader))
    stopper = EarlyStopping("val_loss", patience=2, min_delta=1e9)
    _, steps, validated = run(lightning, tmp_path, gossip=SHARE, epochs=50, callbacks=[reader, stopper])
    assert validated == [0, 1, 2]
    assert count(steps) == dict.fromkeys(range(NUM_SAMPLES), 3)


@pytest.mark.slow
def test_hugging_face_groups_by_length(tmp_path):
    data = [each | {"input_ids": [0] * (1 + index)} for index, each in enumerate(samples(960))]
    options = {"train_sampling_strategy": "group_by_length", "eval_strategy": "no"}
    _, steps, _ = run(hugging_face, tmp_path, gossip=SHARE, epochs=1, data=data, **options)
    assert count(steps) == dict.fromkeys(range(960), 1)
    spreads = [max(step["indices"][:4]) - min(step["indices"][:4]) for step in steps]
    assert sum(spreads) / len(spreads) < 30, "of random batches it is 580"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("train", "seeded"),
    [
        (hugging_face, lambda seed: {"data_seed": seed}),
        (
            lightning,
            lambda seed: {"data": DataLoader(samples(), 4, True, generator=torch.Generator().manual_seed(seed))},
        ),
        (
            lightning,
            lambda seed: {"data": DataLoader(samples(), 4, sampler=DistributedSampler(samples(), 1, 0, seed=seed))},
        ),
    ],
)
def test_seed_of_the_script_sets_the_order(train, seeded, tmp_path):
    first, again, other = (run(train, tmp_path, gossip=SHARE, steps=2, **seeded(seed))[1] for seed in (1, 1, 2))
    assert first == again != other


@pytest.mark.slow
def test_weighted_sampler_is_shared_and_changes_that_come_too_late_get_one_notice_each(tmp_path, capsys):
    from lightning.pytorch.callbacks import LambdaCallback

    def change(trainer, _):
        trainer.train_dataloader.sampler.weights += 1
        trainer.fit_loop.max_epochs = 9

    data = DataLoader(samples(), 4, sampler=WeightedRandomSampler([0, 1] * 48, 96))
    callbacks = [LambdaCallback(on_train_epoch_end=change)]
    _, steps, _ = run(lightning, tmp_path, gossip=SHARE, epochs=3, data=data, callbacks=callbacks)
    assert ({index % 2 for index in count(steps)}, count(steps).total()) == ({1}, 3 * NUM_SAMPLES)
    assert re.findall("has changed (.*), but", capsys.readouterr().err) == ["max_epochs", "the sampler's weights"]


@pytest.mark.slow
def test_changing_accumulation_with_a_schedule_of_steps_is_refused_before_training(tmp_path):
    from lightning.pytorch.callbacks import GradientAccumulationScheduler

    options = {"callbacks": [GradientAccumulationScheduler({1: 2})], "accumulate_grad_batches": 1}
    with pytest.raises(UserError, match="does not work with GradientAccumulationScheduler and max_steps or a sch"):
        lightning(tmp_path, Line(pytest.fail), gossip=SHARE, epochs=2, **options)


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(samples())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ({"data": DataLoader(Stream(), 4)}, "a stream"),
        ({"data": DataLoader(samples(), 4, sampler=WeightedRandomSampler([1] * 96, 48))}, "this WeightedRandomSampler"),
        ({"data": DataLoader(samples(), batch_sampler=BatchSampler(range(96), 4, False))}, "a batch_sampler"),
        ({"limit_train_batches": 5}, "limit_train_batches"),
        ({"reload_dataloaders_every_n_epochs": 1}, "reload_dataloaders_every_n_epochs"),
        ({"epochs": -1}, "an unlimited training"),
    ],
)
def test_what_cannot_be_shared_is_refused_before_the_peer_joins(options, cause, tmp_path, capsys):
    with pytest.raises(UserError, match=f"^share_work=True does not work with {cause}[^\n]*: "):
        run(lightning, tmp_path, gossip=SHARE, **{"epochs": 1} | options)
    assert "this is peer" not in capsys.readouterr().err
