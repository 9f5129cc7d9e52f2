"""One small training, written for Lightning and for Hugging Face, that notes what each step trains on."""

import json
import os
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader

from ray_gossip.loop.session import current_session

NUM_SAMPLES, BATCH_SIZE, ACCUMULATE, PEAK_LR = 96, 4, 2, 0.1


def samples(number=NUM_SAMPLES):
    return [{"index": torch.tensor(index), "labels": torch.tensor(index / number)} for index in range(number)]


class Line(nn.Module):
    """Notes its batches, and passes those of each step to `on_step`."""

    def __init__(self, on_step, *, batch_s=0.0):
        super().__init__()
        torch.manual_seed(0)
        self.line = nn.Linear(1, 1)
        self.on_step, self.batch_s, self.indices = on_step, batch_s, []

    def forward(self, index, labels):
        if self.training:
            self.indices += index.tolist()
            time.sleep(self.batch_s)
        return {"loss": nn.functional.mse_loss(self.line(labels[:, None])[:, 0], labels)}

    def note_step(self, optimizer, **counters):
        self.on_step({"indices": self.indices, "lr": optimizer.param_groups[0]["lr"], **counters})
        self.indices = []


def lightning(folder, net, *, gossip, epochs=-1, steps=-1, resume=None, data=None, interval="step", **options):
    """Trains with a rate that falls linearly to 0. Returns the trainer, and the epoch of each validation."""
    import lightning as L

    from ray_gossip.integrations.lightning import GossipCallback

    validated = []

    class Module(L.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = net

        def training_step(self, batch):
            return self.net(**batch)["loss"]

        def optimizer_step(self, epoch, batch_idx, optimizer, *args):
            step = self.global_step
            super().optimizer_step(epoch, batch_idx, optimizer, *args)
            net.note_step(optimizer, epoch=self.current_epoch, step=step + 1)

        def validation_step(self, batch):
            validated.append(self.current_epoch)
            self.log("val_loss", self.net(**batch)["loss"], batch_size=1)

        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), lr=PEAK_LR, momentum=0.5)
            total = self.trainer.estimated_stepping_batches if interval == "step" else self.trainer.max_epochs
            scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, total_iters=total)
            return [optimizer], [{"scheduler": scheduler, "interval": interval}]

    callbacks = [*([] if gossip is None else [GossipCallback(**gossip)]), *options.pop("callbacks", ())]
    quiet = {"enable_progress_bar": False, "enable_model_summary": False, "num_sanity_val_steps": 0}
    limits = {"max_epochs": epochs, "max_steps": steps, "accumulate_grad_batches": ACCUMULATE}
    trainer = L.Trainer(default_root_dir=folder, accelerator="cpu", callbacks=callbacks, **quiet, **limits | options)
    loader = data if isinstance(data, DataLoader) else DataLoader(data or samples(), BATCH_SIZE, shuffle=True)
    trainer.fit(Module(), loader, DataLoader(samples(2), 2), ckpt_path=resume)
    return trainer, validated


def hugging_face(folder, net, *, gossip, epochs=-1, steps=-1, resume=None, data=None, callbacks=(), **options):
    """The same training."""
    from transformers import Trainer, TrainerCallback, TrainingArguments

    from ray_gossip.integrations.transformers import prepare_trainer

    validated = []

    class Notes(TrainerCallback):
        def on_optimizer_step(self, args, state, control, optimizer, **_):
            net.note_step(optimizer, epoch=int(state.epoch or 0), step=state.global_step + 1)

        def on_evaluate(self, args, state, control, **_):
            validated.append(-int(-state.epoch // 1) - 1)

    settings = {
        "per_device_train_batch_size": BATCH_SIZE,
        "gradient_accumulation_steps": ACCUMULATE,
        "learning_rate": PEAK_LR,
        "eval_strategy": "epoch",
        "save_strategy": "no",
        "report_to": "none",
        "use_cpu": True,
        "disable_tqdm": True,
    }
    arguments = TrainingArguments(str(folder), num_train_epochs=epochs, max_steps=steps, **settings | options)
    data = data or samples()
    trainer = Trainer(net, arguments, train_dataset=data, eval_dataset=samples(2), callbacks=[Notes(), *callbacks])
    (trainer if gossip is None else prepare_trainer(trainer, **gossip)).train(resume_from_checkpoint=resume)
    return trainer, validated


def loop(config):
    """Runs one of them under a driver. Each process appends its steps to a file of its own."""
    session, folder = current_session(), Path(config["folder"])
    log = folder / f"steps-{session.peer_index}-{os.getpid()}.jsonl"

    def on_step(step):
        with log.open("a") as file:
            print(json.dumps(step | {"at": time.time()}), file=file)

    options = {}
    if session.ranks.size > 1:
        is_lightning = config["trainer"] == "lightning"
        options = {"devices": session.ranks.size, "strategy": "ddp"} if is_lightning else {"ddp_backend": "gloo"}
    net = Line(on_step, batch_s=config["batch_s"][session.peer_index])
    train = globals()[config["trainer"]]
    train(folder, net, gossip={"share_work": True}, epochs=config["epochs"], data=samples(config["size"]), **options)
