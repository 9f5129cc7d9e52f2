"""Two peers of two ranks with the FSDP2 settings of Lightning, Hugging Face's Trainer and accelerate."""

import io

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import ray_gossip
from ray_gossip.config.loading import load
from ray_gossip.events.records import Notice, PeerFinished, RoundReport
from ray_gossip.state.tensors.tensor_memory import is_dtensor
from tests.swarm.workers import RUN_S, only, run, start_workers

pytestmark = pytest.mark.slow

NUM_STEPS = 20


def rows():
    return torch.randn(2 * 2 * 4 * NUM_STEPS, 6, generator=torch.Generator().manual_seed(0))


def autoencoder():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 5), nn.Tanh(), nn.Linear(5, 6))


def let_accelerate_shard_on_cpus():
    """accelerate ignores its FSDP plugin without GPUs. This sets the two attributes that it sets with them."""
    from accelerate import DistributedType
    from accelerate.state import AcceleratorState

    initialize = AcceleratorState.__init__

    def initialize_as_with_gpus(state, *args, fsdp_plugin=None, **kwargs):
        initialize(state, *args, fsdp_plugin=fsdp_plugin, **kwargs)
        if fsdp_plugin is not None:
            state.distributed_type, state.fsdp_plugin = DistributedType.FSDP, fsdp_plugin

    AcceleratorState.__init__ = initialize_as_with_gpus


def lightning_loop(config):
    import lightning as L
    from lightning.pytorch.strategies import ModelParallelStrategy
    from torch.distributed.fsdp import fully_shard

    from ray_gossip.integrations.lightning import GossipCallback

    class Module(L.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = autoencoder()

        def configure_model(self):
            fully_shard(self.net, mesh=self.device_mesh["data_parallel"])

        def training_step(self, batch, batch_idx):
            return nn.functional.mse_loss(self.net(batch), batch)

        validation_step = training_step

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters(), lr=0.01)

    strategy = ModelParallelStrategy(data_parallel_size=2, tensor_parallel_size=1)
    options = {"default_root_dir": config["folder"], "max_epochs": 1, "enable_progress_bar": False}
    trainer = L.Trainer(devices=2, strategy=strategy, callbacks=[GossipCallback()], **options)
    module = Module()
    trainer.fit(module, DataLoader(ray_gossip.shard_of(rows()), batch_size=4), DataLoader(rows()[:8], batch_size=4))
    assert all(map(is_dtensor, module.parameters()))


def transformers_loop(config):
    from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments, set_seed

    from ray_gossip.integrations.transformers import prepare_trainer

    let_accelerate_shard_on_cpus()
    set_seed(0)
    model = GPT2LMHeadModel(GPT2Config(vocab_size=9, n_positions=6, n_embd=8, n_layer=1, n_head=2))
    samples = [{"input_ids": row, "labels": row} for row in rows().abs().long()]
    options = {"per_device_train_batch_size": 4, "num_train_epochs": 1, "eval_strategy": "epoch", "save_strategy": "no"}
    arguments = TrainingArguments(config["folder"], fsdp=True, use_cpu=True, ddp_backend="gloo", **options)
    prepare_trainer(Trainer(model=model, args=arguments, train_dataset=samples, eval_dataset=samples[:8])).train()
    assert all(map(is_dtensor, model.parameters()))


def accelerate_loop():
    from accelerate import Accelerator, FullyShardedDataParallelPlugin

    let_accelerate_shard_on_cpus()
    accelerator = Accelerator(cpu=True, fsdp_plugin=FullyShardedDataParallelPlugin(fsdp_version=2))
    model = autoencoder()
    model, optimizer = accelerator.prepare(model, torch.optim.Adam(model.parameters(), lr=0.01))
    with ray_gossip.join(model, optimizer=optimizer) as peer:
        for batch in accelerator.prepare(DataLoader(ray_gossip.shard_of(rows()), batch_size=4)):
            accelerator.backward(nn.functional.mse_loss(model(batch), batch))
            optimizer.step()
            optimizer.zero_grad()
            peer.checkpoint()
    assert all(map(is_dtensor, model.parameters()))


def final_model(worker):
    return b"".join(worker.serialized_model_chunks())


@pytest.mark.parametrize("loop", [lightning_loop, transformers_loop, accelerate_loop])
def test_sharded_trainers_average_and_end_with_one_plain_model(loop, tmp_path):
    words = [f"train.loop={__name__}:{loop.__name__}", "swarm.num_peers=2", "swarm.processes_per_peer=2"]
    words += ["gossip.steps=5", "gossip.delay=0"]
    words += [] if loop is accelerate_loop else [f"train.loop_args.folder={tmp_path}"]
    with start_workers(load(overrides=words)) as peers:
        for peer in peers:
            peer.send(run)
        records = [peer.receive(RUN_S) for peer in peers]  # four processes import a trainer
        first, second = (torch.load(io.BytesIO(each), weights_only=True) for each in peers.call_all(final_model))
    for own in records:
        (finished,) = only(PeerFinished, own)
        assert (finished.local_step, finished.final_outcome) == (NUM_STEPS, "averaged")
        assert "averaged" in {report.outcome for report in only(RoundReport, own)}
        assert [notice.text for notice in only(Notice, own) if notice.code != "pace"] == []
    assert {type(tensor) for tensor in first.values()} == {torch.Tensor}
    torch.testing.assert_close(first, second, rtol=0, atol=0)


def loop_without_final_round():
    from torch.distributed.fsdp import fully_shard

    model = fully_shard(autoencoder())
    peer = ray_gossip.join(model)
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.add_(1.0)
        model(rows())  # leaves whole parameters behind
    peer.leave(agree=False)


def test_sharded_peer_that_leaves_without_final_round_gives_its_model_to_driver():
    words = [f"train.loop={__name__}:loop_without_final_round", "swarm.num_peers=1", "swarm.processes_per_peer=2"]
    with start_workers(load(overrides=words)) as peers:
        peers[0].send(run)
        records = peers[0].receive(RUN_S)
        (saved,) = peers.call_all(final_model)
    assert [finished.final_outcome for finished in only(PeerFinished, records)] == ["alone"]
    expected = {name: tensor + 1.0 for name, tensor in autoencoder().state_dict().items()}
    torch.testing.assert_close(torch.load(io.BytesIO(saved), weights_only=True), expected, rtol=0, atol=0)
