"""A seeded comparison: a drawn script observes the same with `share_work=True` in one peer as with the plain trainer.

Every hook notes the trainer's counters and rate. The draws leave out what must differ: see docs/integrations.md.
"""

import random
from functools import partial

import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, WeightedRandomSampler, default_collate

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]

BATCH_SIZE = 2


class Samples(torch.utils.data.Dataset):
    """Each sample tells the epoch and the stage that the data set had when it was loaded."""

    def __init__(self, size, damaged_stage):
        self.size = size
        self.damaged_stage = damaged_stage
        self.epoch = self.stage = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __len__(self):
        return self.size

    def __getitem__(self, index):
        if self.stage == self.damaged_stage:
            raise OSError("truncated")
        return {"values": torch.tensor([index, self.epoch, self.stage])}


def collate_with_later_stage(samples):
    return {"values": default_collate(samples)["values"] + torch.tensor([0, 0, 100])}


class Script(nn.Module):
    """The model, and the draws that both trainers have in common."""

    def __init__(self, seed, num_workers):
        super().__init__()
        self.weight = nn.Parameter(torch.ones(()))
        self.trace = []
        self.drawn = drawn = random.Random(seed)
        self.accumulate = drawn.choice([1, 1, 2, 3])
        self.steps_per_epoch = drawn.randint(3, 6)
        size = BATCH_SIZE * self.accumulate * self.steps_per_epoch
        self.data = Samples(size, damaged_stage=drawn.choice([None] * 7 + [1]))
        self.shuffle = drawn.random() < 0.5
        self.num_workers = num_workers
        self.is_persistent = drawn.random() < 0.25 and num_workers > 0
        self.stage_hook = drawn.choice(["start", "end"])
        self.stops_at = drawn.choice([None] * 5 + [5])
        # Skipped samples count as done, so such a script has neither max_steps nor a schedule.
        self.leaves_epochs = drawn.random() < 0.15
        self.max_steps = -1 if self.leaves_epochs else drawn.choice([-1, -1, -1, 7, 2 * self.steps_per_epoch])

    def forward(self, values):
        self.trace.append(("batch", self.training, (values[:, 1:] if self.shuffle else values).tolist()))
        return {"loss": self.weight.square()}

    def train_with(self, train):
        try:
            train()
        except OSError:
            self.trace.append("OSError")


def run_lightning(script, folder, *, shares_work):
    import lightning as L
    from lightning.pytorch.callbacks import GradientAccumulationScheduler

    from ray_gossip.integrations.lightning import GossipCallback

    drawn, data = script.drawn, script.data
    schedule = None if script.leaves_epochs else drawn.choice(["step", "step", "epoch", "epoch", "plateau"])
    frequency = drawn.choice([1, script.accumulate if schedule == "step" else 2])
    change = drawn.choice([None, "rate", "collate_fn", "second fit"])

    class Module(L.LightningModule):
        def __init__(self):
            super().__init__()
            self.script = script

        def training_step(self, batch):
            self.log("loss", 1.0)
            self.trainer.should_stop |= self.global_step == script.stops_at
            return script(**batch)["loss"]

        def validation_step(self, batch):
            script(**batch)

        def on_train_batch_start(self, batch, batch_idx):
            return -1 if script.leaves_epochs and batch_idx == 2 * script.accumulate else None

        def on_train_epoch_start(self):
            if script.stage_hook == "start" and change != "second fit":  # the plain workers start before its first hook
                data.stage = self.current_epoch
            if change == "rate":
                self.trainer.optimizers[0].param_groups[0]["lr"] = 1 / (1 + self.current_epoch)
            if change == "collate_fn" and self.current_epoch:
                self.trainer.train_dataloader.collate_fn = collate_with_later_stage

        def on_train_epoch_end(self):
            data.stage += script.stage_hook == "end"

        def configure_optimizers(self):
            script.trace.append(self.trainer.estimated_stepping_batches)
            optimizer = torch.optim.SGD(self.parameters(), lr=1.0)
            if schedule is None:
                return optimizer
            if schedule == "plateau":
                config = {"scheduler": lr_scheduler.ReduceLROnPlateau(optimizer, patience=0), "monitor": "loss"}
            else:
                config = {"scheduler": lr_scheduler.ExponentialLR(optimizer, 0.9), "interval": schedule}
            return [optimizer], [config | {"frequency": frequency}]

    def note(hook, trainer, *_, **__):
        counters = (trainer.current_epoch, trainer.global_step, trainer.num_training_batches, trainer.is_last_batch)
        script.trace.append((hook, *counters, round(trainer.optimizers[0].param_groups[0]["lr"], 9)))

    notes = L.Callback()
    for hook in vars(L.Callback):
        if hook.startswith(("on_train", "on_validation", "on_before", "on_after", "on_exception")):
            setattr(notes, hook, partial(note, hook))
    callbacks = [GossipCallback(share_work=True), notes] if shares_work else [notes]
    if script.accumulate == 1 and script.max_steps < 0 and schedule in ("epoch", "plateau"):
        callbacks.append(GradientAccumulationScheduler({1: 2, 2: 4}))
    options = drawn.choice(
        [
            {},
            {"min_epochs": 2},
            {"val_check_interval": 0.5},
            {"val_check_interval": 2},
            {"check_val_every_n_epoch": 2},
            {"val_check_interval": 4, "check_val_every_n_epoch": None},
        ]
    )
    quiet = dict.fromkeys(["logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"], False)
    limits = {"max_epochs": 3, "max_steps": script.max_steps, "accumulate_grad_batches": script.accumulate}
    trainer = L.Trainer(default_root_dir=folder, accelerator="cpu", callbacks=callbacks, **quiet, **limits, **options)
    order = {"shuffle": script.shuffle}
    if script.shuffle and drawn.random() < 0.3:
        order = {"sampler": WeightedRandomSampler(range(len(data)), len(data))}
    workers = {"num_workers": script.num_workers, "persistent_workers": script.is_persistent}
    fit = partial(trainer.fit, Module(), DataLoader(data, BATCH_SIZE, **order, **workers), DataLoader(Samples(1, None)))
    script.train_with(fit)
    if change == "second fit" and trainer.global_step == 3 * script.steps_per_epoch:
        trainer.fit_loop.max_epochs = 5
        script.train_with(fit)


def run_hugging_face(script, folder, *, shares_work):
    from transformers import PrinterCallback, Trainer, TrainerCallback, TrainingArguments

    from ray_gossip.integrations.transformers import prepare_trainer

    drawn, data = script.drawn, script.data

    def note(hook, args, state, control, optimizer, logs=None, **_):
        counters = (round(state.epoch, 9), state.global_step, state.max_steps, state.num_train_epochs)
        script.trace.append((hook, *counters, optimizer.param_groups[0]["lr"], (logs or {}).get("learning_rate")))
        if hook == {"start": "on_epoch_begin", "end": "on_epoch_end"}[script.stage_hook] and state.global_step:
            data.stage += 1
        if hook == "on_step_end":
            control.should_epoch_stop |= script.leaves_epochs and state.global_step % 2 == 0
            control.should_training_stop |= state.global_step == script.stops_at

    notes = TrainerCallback()
    for hook in vars(TrainerCallback):
        if hook.startswith("on_") and hook != "on_init_end":
            setattr(notes, hook, partial(note, hook))
    arguments = TrainingArguments(
        str(folder),
        num_train_epochs=3 if script.leaves_epochs else drawn.choice([3, 2.5, 1.3]),
        max_steps=script.max_steps,
        per_device_train_batch_size=BATCH_SIZE,
        gradient_accumulation_steps=script.accumulate,
        lr_scheduler_type="constant" if script.leaves_epochs else drawn.choice(["linear", "cosine"]),
        warmup_steps=drawn.choice([0, 2]),
        train_sampling_strategy="random" if script.shuffle else "sequential",
        dataloader_num_workers=script.num_workers,
        dataloader_persistent_workers=script.is_persistent,
        **{f"{name}_strategy": drawn.choice(["no", "epoch", "steps"]) for name in ("eval", "save", "logging")},
        **{f"{name}_steps": drawn.choice([2, 5, 0.5]) for name in ("eval", "save", "logging")},
        report_to="none",
        use_cpu=True,
        disable_tqdm=True,
    )
    trainer = Trainer(script, arguments, train_dataset=data, eval_dataset=Samples(1, None), callbacks=[notes])
    trainer.remove_callback(PrinterCallback)
    script.train_with((prepare_trainer(trainer, share_work=True) if shares_work else trainer).train)


@pytest.mark.parametrize("num_workers", [0, 1])
@pytest.mark.search(0)
@pytest.mark.parametrize("run", [run_lightning, run_hugging_face])
def test_script_observes_same_hooks_batches_errors_and_rates(run, seed, num_workers, tmp_path):
    plain, shared = Script(seed, num_workers), Script(seed, num_workers)
    run(plain, tmp_path / "plain", shares_work=False)
    run(shared, tmp_path / "shared", shares_work=True)
    assert shared.trace == plain.trace
