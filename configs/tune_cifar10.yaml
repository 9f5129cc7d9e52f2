# ray job submit --working-dir . --runtime-env jobs/runtime_env.yaml -- \
#     python jobs/tune.py configs/tune_cifar10.yaml data.download=true --run-dir /shared/sweeps/cifar10
#
# Eight peers with one GPU each train a ResNet-18 on CIFAR-10, with three group sizes, two minimums and three values of
# alpha. The leaders, the default and DDP get three seeds: up to 26 trials of 30 epochs. This config has not run on a
# GPU. With steps of 30 ms, a trial would take two minutes, one of DDP eleven, and the sweep about 80.
#
# One GPU: swarm.gpus_per_peer=0.125. No GPU: use tune_cifar10_cpu.yaml.
swarm:
  num_peers: 8
  cpus_per_peer: 2
  gpus_per_peer: 1
gossip:  # a fixed pace and fixed bits, so that the load of the machines decides nothing
  steps: 1
  delay: 1
  compression: 4bit
faults:
  absent_share: 0.25  # the minimum acts only while peers are absent. best.yaml leaves this out
data:
  name: cifar10
  root: ~/data
  holdout: 0.1
  batch_size: 64
  augment: standard
model:
  name: resnet18
optimizer:
  lr: 0.2
  weight_decay: 5.0e-4
  warmup_steps: 200
train:
  local_steps: 2640  # 30 epochs. With `epochs`, timing would decide which peer gets which samples
  eval_every: 250
  precision: bf16
space:
  gossip.group_size: {grid: [2, 4, 8]}
  gossip.alpha: {grid: [0.25, 0.5, 1.0]}
  gossip.min_group_size: {grid: [2, 4]}  # 4 is skipped for pairs
tune:
  scheduler: none  # so that each setting is in effects.png
  baselines: [ddp]
