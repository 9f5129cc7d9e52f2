"""Trains CIFAR-10 on eight GPUs as a Ray job. Prepare the data once on each node, then submit:

ray-gossip data prepare configs/cifar10.yaml data.download=true

ray job submit --address http://HEAD:8265 --working-dir . --runtime-env jobs/runtime_env.yaml -- \
    python jobs/cifar10.py --run-dir /shared/runs/cifar10

For fewer GPUs, append the overrides from the top of configs/cifar10.yaml.
"""

import sys

from ray_gossip.cli import main

if __name__ == "__main__":
    sys.exit(main(["train", "configs/cifar10.yaml", *sys.argv[1:]]))
