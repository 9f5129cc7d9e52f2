"""Loaders, trainers and the built-in loop on peers that average gradients."""

import contextlib
import re

import pytest
import torch
from torch import distributed, nn
from torch.utils.data import DataLoader

import ray_gossip
from benchmarks.support.real_peers import START_S, RemotePeer, RemotePeerGroup
from ray_gossip.config.loading import load
from ray_gossip.errors import DivergedError, UserError
from ray_gossip.events.records import Evaluation, Notice, RoundReport
from ray_gossip.loop.torch_job import TorchJob
from tests import simulated_device
from tests.job.waiting import wait_for
from tests.swarm.test_gradients_as_ddp import notices_in, weights_of
from tests.swarm.test_simulated_device import keep_fork_server
from tests.swarm.torch_jobs import DEADLINE_S, run_job
from tests.swarm.workers import only, run, start_workers

EXACT = {"gossip": {"average": "gradients", "compression": "none"}}
ROWS = torch.randn(128, 6, generator=torch.Generator().manual_seed(0))


def build_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(5, 9), nn.Tanh(), nn.Linear(9, 1))


def loss_of(model, rows):
    return nn.functional.mse_loss(model(rows[:, :5]), rows[:, 5:])


def train_with_loader(rank, *, stop_at=None, resumed=None):
    """Trains for three epochs of four steps, of which the last must be filled up."""
    model = build_model()
    optimizer = torch.optim.AdamW(model.parameters(), 0.02)
    model = ray_gossip.GossipDataParallel(model, optimizer=optimizer, config=EXACT, resumed=resumed)
    peer, batches = model.peer, []
    loader = peer.loader(range(28 * distributed.get_world_size() - 4), 4, accumulate=2, num_workers=rank % 2)
    peer.follow_progress(torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 3))
    for _ in loader.epochs(3):
        for number, batch in enumerate(loader):
            batches.append(batch.tolist())
            with contextlib.nullcontext() if number % 2 else peer.no_sync():
                (loss_of(model, ROWS[batch]) / 2).backward()
            if number % 2:
                optimizer.step()
                optimizer.zero_grad()
                if peer.local_step == stop_at:
                    return peer, batches
    return peer, batches


def train_and_resume(rank):
    peer, first = train_with_loader(rank, stop_at=6)
    distributed.broadcast_object_list(states := [peer.state_dict() if rank == 0 else None])
    peer.leave(agree=False)
    peer, second = train_with_loader(rank, resumed=states[0])
    weights = weights_of(peer.model).tolist()
    peer.leave()
    assert (peer.local_step, peer.rounds, peer.swarm_progress) == (12, {"averaged": 6}, 1)
    return first + second, weights


@pytest.mark.parametrize("machines", [(3,), pytest.param((2, 2), marks=pytest.mark.slow)])
def test_loader_gives_the_steps_of_one_large_batch_also_across_a_checkpoint(machines):
    ranks = run_job(train_and_resume, machines=machines)
    assert not notices_in(ranks), ranks[0].stderr
    steps = torch.tensor([rank.result[0] for rank in ranks]).transpose(0, 1).reshape(12, -1)
    assert all(len(epoch.unique()) == 28 * len(ranks) - 4 for epoch in steps.view(3, -1))

    model = build_model()
    optimizer = torch.optim.AdamW(model.parameters(), 0.02)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 3)
    for epoch in steps.view(3, 4, -1):
        for batch in epoch:
            loss_of(model, ROWS[batch]).backward()
            optimizer.step()
            optimizer.zero_grad()
        scheduler.step()
    assert ranks[0].result[1] == pytest.approx(weights_of(model).tolist(), abs=1e-5)
    assert all(rank.result[1] == ranks[0].result[1] for rank in ranks)


def train_tiny_epochs_in_pieces(rank):
    model = ray_gossip.GossipDataParallel(build_model(), average="gradients")
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    loader, seen = model.peer.loader(range(8), 2, shuffle=False, num_workers=1), []
    for epoch in loader.epochs(2.5):
        next(iter(loader))
        for batch in loader:
            loss_of(model, ROWS[batch]).backward()
            optimizer.step()
            seen.append((epoch, int(batch[0]) - 2 * rank))

    batches = iter(model.peer.loader(range(20 + rank), 2).steps(3))
    with pytest.raises(UserError, match="the same data in every peer") if rank else contextlib.nullcontext():
        loss_of(model, ROWS[next(batches)]).backward()
    for _ in range(10):
        optimizer.step()
    model.peer.leave(agree=False)
    return seen


@pytest.mark.slow
def test_tiny_epochs_stay_in_step_and_other_data_or_steps_without_rounds_are_reported():
    ranks = run_job(train_tiny_epochs_in_pieces)
    assert ranks[0].result == ranks[1].result == [(0, 0), (0, 4), (1, 0), (1, 4), (2, 0)]
    assert "8 steps have had no round" in ranks[0].stderr


def train_gan_with_a_pause(rank):
    """The generator's graph outlives the backward pass in which rank 2 takes over the model, within a closure."""
    torch.manual_seed(rank)
    generator = nn.Sequential(nn.Linear(3, 8), nn.BatchNorm1d(8), nn.Tanh(), nn.Linear(8, 5))
    model = nn.ModuleList([generator, critic := build_model()])
    optimizers = [torch.optim.Adam(each.parameters(), 0.01) for each in (critic, generator)]
    job = TorchJob(store := distributed.distributed_c10d._get_default_store(), "process")
    peer = job.join(model, config={"gossip": {"average": "gradients", "max_pause_s": 5}})
    peer.follow_progress(torch.optim.lr_scheduler.CosineAnnealingLR(optimizers[0], 50), total_steps=10**6)

    if rank == 2:
        store.wait(["left behind"])
    while not store.check(["last step"]) or peer.local_step < int(store.get("last step")):
        model.zero_grad()
        fake = generator(torch.randn(8, 3))
        optimizers[0].step(critic(fake.detach()).square().mean().backward)
        critic(fake).sin().mean().backward()
        optimizers[1].step()
        peer.step()
        if peer.local_step >= 20:
            store.set("left behind", "")
        if rank == 2 and not store.check(["last step"]):
            store.set("last step", str(peer.local_step + 20))
    weights = weights_of(model).tolist()
    peer.leave()
    return weights


@pytest.mark.slow
def test_peer_takes_over_the_model_while_its_loop_holds_a_graph():
    ranks = run_job(train_gan_with_a_pause, machines=(3,))
    assert ranks[0].result == ranks[1].result == ranks[2].result
    assert notices_in(ranks).isdisjoint({"models_differ", "schedule_restarted"})


def step_at_own_rate(rank):
    model = ray_gossip.GossipDataParallel(build_model(), average="gradients")
    with pytest.raises(UserError, match=r"use peer\.loader"):
        model.peer.sampler(ROWS)
    optimizer = torch.optim.SGD(model.parameters(), 0.1 * (1 + rank))

    def train(factor):
        for _ in range(8):
            optimizer.zero_grad()
            (factor * loss_of(model, ROWS)).backward()
            optimizer.step()

    train(1)
    if rank == 0:  # DDP reduces nothing that bypasses its wrapper
        loss_of(model.module, ROWS).backward()
    with pytest.raises(DivergedError, match="lower the learning rate"):
        train(torch.nan)
    model.peer.leave(agree=False)


def test_models_neither_part_nor_diverge_unnoticed():
    assert notices_in(run_job(step_at_own_rate)) == {"models_differ"}


# ---- trainers --------------------------------------------------------------------------------------------------------


def fit_lightning(folder, rows, batch_size, options):
    import lightning

    from ray_gossip.integrations.lightning import GossipCallback

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = build_model()

        def training_step(self, batch):
            return loss_of(self.model, batch)

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.parameters(), 0.02)
            return [optimizer], [torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 3)]

    trainer = lightning.Trainer(
        max_epochs=3,
        accumulate_grad_batches=2,
        gradient_clip_val=0.2,
        callbacks=[GossipCallback(**options)] if options else [],
        default_root_dir=folder,
        barebones=True,
    )
    trainer.fit(module := Module(), DataLoader(rows, batch_size))
    return module


def fit_transformers(folder, rows, batch_size, options):
    from transformers import Trainer, TrainingArguments

    from ray_gossip.integrations.transformers import prepare_trainer

    class Module(nn.Module):
        def __init__(self):
            super().__init__()
            self.model = build_model()

        def forward(self, rows):
            return {"loss": loss_of(self.model, rows)}

    arguments = TrainingArguments(
        folder,
        per_device_train_batch_size=batch_size,
        gradient_accumulation_steps=2,
        learning_rate=0.02,
        max_grad_norm=0.2,
        train_sampling_strategy="sequential",
        save_strategy="no",
        disable_tqdm=True,
    )
    trainer = Trainer(module := Module(), arguments, train_dataset=[{"rows": each} for each in rows])
    (prepare_trainer(trainer, **options) if options else trainer).train()
    return module


def run_trainer(index, fit, folder, share_work):
    torch.set_num_threads(1)
    expected = fit(folder, ROWS[:96], 8, None)
    options = {"config": EXACT, "founders": 2, "share_work": share_work}
    if index:
        find = lambda: re.findall(r"/ip4/\S+\n", (folder / "0").read_text())  # noqa: E731
        options["initial_peers"] = [wait_for(find, within_s=DEADLINE_S, what="the address")[0].strip()]
    with (folder / str(index)).open("w", buffering=1) as log, contextlib.redirect_stderr(log):
        model = fit(folder, ROWS[:96] if share_work else ROWS[index:96:2], 4, options)
    assert "rounds of this peer: 18 averaged\n" in (folder / str(index)).read_text()
    torch.testing.assert_close(weights_of(model), weights_of(expected), atol=1e-5, rtol=0)


@pytest.mark.slow
@pytest.mark.parametrize("fit", [fit_lightning, fit_transformers])
def test_two_trainers_equal_one_with_twice_the_batch(tmp_path, fit):
    with RemotePeerGroup([RemotePeer(int, index) for index in range(2)]) as peers:
        for peer in peers:
            peer.receive(START_S)
        for share_work in (False, True):
            (tmp_path / "0").write_text("")
            for peer in peers:
                peer.send(run_trainer, fit, tmp_path, share_work)
            for peer in peers:
                peer.receive(DEADLINE_S)


# ---- the built-in loop -----------------------------------------------------------------------------------------------


def check_builtin_loop(*overrides):
    words = ["gossip.average=gradients", "swarm.num_peers=2", "train.steps=40", "train.eval_every=10"]
    words += ["data.shards=label_sorted", "train.accumulate=2", "train.clip_norm=1", "optimizer.name=AdamW"]
    with start_workers(load(overrides=[*words, "optimizer.lr=0.01", *overrides])) as peers:
        for peer in peers:
            peer.send(run)
        first, second = (peer.receive(DEADLINE_S) for peer in peers)
    curves = [[(each.local_step, each.loss) for each in only(Evaluation, records)] for records in (first, second)]
    assert curves[0] == curves[1]
    assert only(Evaluation, first)[-1].accuracy > 0.9
    assert {(each.outcome, each.round - each.local_step) for each in only(RoundReport, first)} == {("averaged", 0)}
    assert {each.code for each in only(Notice, first + second)} == {"pace"}


def check_device_against_cpu(rank, compression):
    found = []
    for device in ("cpu", "sim"):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Conv2d(1, 8, 3), nn.BatchNorm2d(8), nn.Conv2d(8, 64, 3), nn.Flatten())
        model.to(device, memory_format=torch.channels_last)
        optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
        options = {"config": {"gossip": {"average": "gradients", "compression": compression}}, "optimizer": optimizer}
        peer = TorchJob(distributed.distributed_c10d._get_default_store(), "process").join(model, **options)
        torch.manual_seed(rank)
        for _ in range(10):
            optimizer.zero_grad()
            model(torch.randn(4, 1, 6, 6).to(device)).square().mean().backward()
            optimizer.step()
        found.append(torch.cat([weights_of(model), model[1].running_var]).cpu())
        peer.leave()
    assert torch.sim.counts["races"] == 0
    torch.testing.assert_close(*found, atol=1e-5 if compression == "none" else 0.01, rtol=0)
    return found[1].tolist()


def check_on_device():
    keep_fork_server()
    for compression in ("none", "4bit"):
        ranks = run_job(check_device_against_cpu, compression)
        assert ranks[0].result == ranks[1].result
        assert not notices_in(ranks), ranks[0].stderr
    check_builtin_loop("swarm.gpus_per_peer=1")


def test_builtin_loop_learns_all_classes_from_shards_with_half_of_them():
    check_builtin_loop()


@pytest.mark.slow
def test_simulated_device_has_the_result_of_the_cpu():
    simulated_device.call(check_on_device, timeout_s=550)


def train_with_compiled_autograd(rank):
    torch._dynamo.config.compiled_autograd = True
    torch._dynamo.config.optimize_ddp = "python_reducer"

    @torch.compile(backend="eager")
    def backward(model):
        loss_of(model, ROWS[rank::2]).backward()

    def train(average):
        model = ray_gossip.GossipDataParallel(build_model(), average=average)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        for _ in range(4):
            backward(model)
            optimizer.step()
        return model.peer.leave()

    assert train("weights") == "averaged"
    with pytest.raises(UserError, match=r"compiled autograd.*gossip\.average=weights"):
        train("gradients")
    distributed.destroy_process_group()


@pytest.mark.slow
def test_compiled_autograd_works_with_weights_and_is_refused_with_gradients():
    assert None not in run_job(train_with_compiled_autograd)


def train_with_builtin_hook(rank):
    plain = nn.parallel.DistributedDataParallel(build_model())
    model = ray_gossip.GossipDataParallel(build_model(), config=EXACT)
    for each in (plain, model):
        each._register_builtin_comm_hook(distributed.BuiltinCommHookType.FP16_COMPRESS)
        loss_of(each, ROWS[rank::2]).backward()
    assert model.peer.rounds == {"averaged": 1}
    for own, expected in zip(model.parameters(), plain.parameters(), strict=True):
        torch.testing.assert_close(own.grad, expected.grad, rtol=2e-3, atol=1e-4)
    distributed.destroy_process_group()


@pytest.mark.slow
def test_builtin_communication_hook_gives_the_gradients_of_ddp():
    assert None not in run_job(train_with_builtin_hook)
