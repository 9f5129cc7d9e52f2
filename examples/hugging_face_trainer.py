"""A Hugging Face Trainer as a peer: a small GPT learns Python's help topics. It needs `transformers[torch]`.

ray-gossip train train.loop=hugging_face_trainer:main swarm.num_peers=2
"""

from pydoc_data.topics import topics

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments, set_seed

from ray_gossip.integrations.transformers import prepare_trainer


def main():
    set_seed(0)
    text = "".join(topics[name] for name in sorted(topics)).encode()[:64_000]
    samples = [{"input_ids": block, "labels": block} for block in torch.tensor(list(text)).view(-1, 50)]
    sizes = GPT2Config(vocab_size=256, n_positions=50, n_embd=32, n_layer=2, n_head=2, bos_token_id=0, eos_token_id=0)

    arguments = TrainingArguments("gpt", num_train_epochs=1, learning_rate=3e-3, logging_steps=10, disable_tqdm=True)
    trainer = Trainer(model=GPT2LMHeadModel(sizes), args=arguments, train_dataset=samples)
    prepare_trainer(trainer, share_work=True)  # a fast peer takes over batches of a slow or lost one
    trainer.train()
