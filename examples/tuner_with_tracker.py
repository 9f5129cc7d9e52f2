"""Ray Tune's Tuner over two learning rates. Each trial is a swarm, and sends its curves to a tracker.

WANDB_MODE=offline python tuner_with_tracker.py wandb
MLFLOW_TRACKING_URI=http://HOST:5000 python tuner_with_tracker.py mlflow
"""

import argparse
import os
from pathlib import Path

import ray
from ray import tune

import ray_gossip

NUM_PEERS = 2
CPUS_PER_PEER = 0.5


def trial(config):
    """Trains the built-in model on the digits. `fit` reports to Tune by itself."""
    settings = {
        "optimizer": {"lr": config["lr"]},
        "train": {"epochs": 10},
        "tracking": {"to": config["tracker"], "project": "digits", "group": "learning rates"},
    }
    ray_gossip.GossipTrainer(config=settings, num_peers=NUM_PEERS, cpus_per_peer=CPUS_PER_PEER, verbose=False).fit()


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("tracker", choices=["mlflow", "wandb"])
    tracker = parser.parse_args().tracker

    # On a cluster, the trials do not see the variables of this shell.
    variables = {name: value for name, value in os.environ.items() if name.startswith(f"{tracker.upper()}_")}
    ray.init(runtime_env={"env_vars": variables})

    # The first bundle is for the trial itself, which only drives its peers.
    resources = tune.PlacementGroupFactory([{}] + [{"CPU": CPUS_PER_PEER}] * NUM_PEERS)
    tuner = tune.Tuner(
        tune.with_resources(trial, resources),
        param_space={"lr": tune.grid_search([0.0001, 0.05]), "tracker": tracker},
        run_config=tune.RunConfig(storage_path=str(Path("runs").absolute())),
    )
    best = tuner.fit().get_best_result("merged_accuracy", "max")
    print(f"best lr {best.config['lr']}, accuracy {best.metrics['merged_accuracy']:.4f}")


if __name__ == "__main__":
    main()
