"""A Lightning script as a peer. It needs `pip install lightning`.

ray-gossip train train.loop=lightning_trainer:main swarm.num_peers=2
"""

import lightning as L
import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from ray_gossip.integrations.lightning import GossipCallback


class Classifier(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.network = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))

    def training_step(self, batch, batch_idx):
        inputs, labels = batch
        loss = nn.functional.cross_entropy(self.network(inputs), labels)
        self.log("loss", loss)  # becomes a curve for each peer
        return loss

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=0.01)


def main():
    L.seed_everything(0)
    pixels, digits = load_digits(return_X_y=True)
    dataset = TensorDataset(torch.tensor(pixels / 16, dtype=torch.float32), torch.tensor(digits))

    gossip = GossipCallback(share_work=True)  # a fast peer takes over batches of a slow or lost one
    trainer = L.Trainer(max_epochs=10, callbacks=[gossip], log_every_n_steps=10, enable_progress_bar=False)
    trainer.fit(Classifier(), DataLoader(dataset, batch_size=32, shuffle=True))
