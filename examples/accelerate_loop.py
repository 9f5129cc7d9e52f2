"""An accelerate loop as a peer: it shares each epoch with the other peers, and resumes from the run's checkpoints."""

import torch
from accelerate import Accelerator
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import TensorDataset

import ray_gossip


def main():
    accelerator = Accelerator(cpu=not torch.cuda.is_available(), gradient_accumulation_steps=2)
    digits = load_digits()
    train_set = TensorDataset(torch.tensor(digits.data, dtype=torch.float32) / 16, torch.tensor(digits.target))
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))
    optimizer = torch.optim.AdamW(model.parameters())
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, max_lr=0.01, total_steps=1000)

    model, optimizer = accelerator.prepare(model, optimizer)
    peer = ray_gossip.join(model, optimizer=optimizer)
    peer.follow_progress(scheduler)
    loader = accelerator.prepare(peer.loader(train_set, batch_size=8, accumulate=2))
    for _ in loader.epochs(3):
        for inputs, labels in loader:
            with accelerator.accumulate(model):
                loss = nn.functional.cross_entropy(model(inputs), labels)
                accelerator.backward(loss)
                optimizer.step()
                optimizer.zero_grad()
            if accelerator.sync_gradients:
                peer.checkpoint()
        peer.report({"loss": loss})
    peer.leave()


if __name__ == "__main__":
    main()
