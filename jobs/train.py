"""Trains one swarm as a Ray job.

ray job submit --address http://HEAD:8265 --working-dir . --runtime-env jobs/runtime_env.yaml -- \
    python jobs/train.py configs/cifar10.yaml swarm.num_peers=8 --run-dir /shared/runs/cifar10

It takes the arguments of `ray-gossip train`, and writes the results on the head node. --run-dir must be absolute,
because Ray deletes a job's own folder.
"""

import sys

from ray_gossip.cli import main

if __name__ == "__main__":
    sys.exit(main(["train", *sys.argv[1:]]))
