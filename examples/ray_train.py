"""A Ray Train script, ported. It uses the cluster of RAY_ADDRESS, or starts Ray on this machine.

python ray_train.py
"""

import torch
from ray.train import ScalingConfig
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import TensorDataset

import ray_gossip


def train_loop(config):
    pixels, digits = load_digits(return_X_y=True)
    dataset = TensorDataset(torch.tensor(pixels / 16, dtype=torch.float32), torch.tensor(digits))
    model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
    optimizer = torch.optim.AdamW(model.parameters(), lr=config["lr"])

    peer = ray_gossip.join(model, optimizer=optimizer)  # was prepare_model
    model.to(peer.device)
    loader = peer.loader(dataset, batch_size=32, device=peer.device)  # was prepare_data_loader
    for _ in loader.epochs(config["epochs"]):
        for inputs, labels in loader:
            loss = nn.functional.cross_entropy(model(inputs), labels)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            peer.checkpoint()  # saves only when a checkpoint is due

        with torch.no_grad():
            inputs, labels = (each.to(peer.device) for each in dataset.tensors)
            peer.report({"loss": nn.functional.cross_entropy(model(inputs), labels)})  # was ray.train.report


def main():
    trainer = ray_gossip.GossipTrainer(  # was TorchTrainer
        train_loop,
        train_loop_config={"lr": 0.01, "epochs": 10},
        scaling_config=ScalingConfig(num_workers=2, use_gpu=False, resources_per_worker={"CPU": 0.5}),
    )
    result = trainer.fit()
    print(f"loss {result.metrics['reported']['loss']:.4f}; the model is in {result.path}")


if __name__ == "__main__":
    main()
