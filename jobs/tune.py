"""Runs a sweep as a Ray job.

ray job submit --address http://HEAD:8265 --working-dir . --runtime-env jobs/runtime_env.yaml -- \
    python jobs/tune.py configs/tune_cifar10.yaml --run-dir /shared/sweeps/cifar10

It takes the arguments of `ray-gossip tune`, including --resume. All nodes must share --run-dir, which is checked before
the first trial.
"""

import sys

from ray_gossip.cli import main

if __name__ == "__main__":
    sys.exit(main(["tune", *sys.argv[1:]]))
