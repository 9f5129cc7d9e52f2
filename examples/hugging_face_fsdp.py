"""A small Llama under FSDP2 learns Python's help topics. It runs under torchrun, and as `train.loop` under a driver."""

import os
import tempfile
from pydoc_data.topics import topics

import torch
from transformers import AutoModelForCausalLM, LlamaConfig, Trainer, TrainingArguments, set_seed
from transformers.distributed import DistributedConfig

from ray_gossip.integrations.transformers import prepare_trainer

CONFIG = LlamaConfig(vocab_size=256, hidden_size=32, intermediate_size=64, num_hidden_layers=2, num_attention_heads=2)


def train(name):
    text = "".join(topics[topic] for topic in sorted(topics)).encode()[:40_000]
    samples = [{"input_ids": block, "labels": block} for block in torch.tensor(list(text)).view(-1, 50)]
    arguments = TrainingArguments(
        output_dir="llama",
        per_device_train_batch_size=4,
        num_train_epochs=1,
        learning_rate=3e-3,
        logging_steps=10,
        save_only_model=True,  # the Trainer cannot save the optimizer of a model that is sharded while it loads
        use_cpu=not torch.cuda.is_available(),
    )
    sharding = DistributedConfig(fsdp_size=int(os.environ["WORLD_SIZE"]))
    model = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32, distributed_config=sharding)
    trainer = Trainer(model=model, args=arguments, train_dataset=samples)
    prepare_trainer(trainer).train()
    trainer.save_model()


def main():
    """Saves random weights in place of a download."""
    set_seed(0)
    with tempfile.TemporaryDirectory() as folder:
        model = AutoModelForCausalLM.from_config(CONFIG)
        CONFIG.save_pretrained(folder)
        torch.save(model.state_dict(), f"{folder}/pytorch_model.bin")
        train(folder)


if __name__ == "__main__":
    main()
