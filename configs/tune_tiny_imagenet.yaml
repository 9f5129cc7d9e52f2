# ray job submit --working-dir . --runtime-env jobs/runtime_env.yaml -- \
#     python jobs/tune.py configs/tune_tiny_imagenet.yaml data.download=true --run-dir /shared/sweeps/tiny_imagenet
#
# Eight peers with one GPU each train a ResNet-18 on Tiny ImageNet, with three group sizes, two minimums and three values
# of alpha. The leaders, the default and DDP get three seeds: up to 26 trials of 30 epochs. This config has not run on a
# GPU. With steps of 30 ms, a trial would take six minutes, one of DDP 42, and the sweep four and a half hours.
swarm:
  num_peers: 8
  cpus_per_peer: 2
  gpus_per_peer: 1
  start_s: 600
gossip:  # a fixed pace and fixed bits, so that the load of the machines decides nothing
  steps: 1
  delay: 1
  compression: 4bit
faults:
  absent_share: 0.25  # the minimum acts only while peers are absent. best.yaml leaves this out
data:
  name: tiny_imagenet
  root: ~/data
  holdout: 0.1
  batch_size: 32
  augment: resized_crop
  min_crop_area: 0.08
model:
  name: resnet18
optimizer:
  lr: 0.2
  weight_decay: 1.0e-4
  warmup_steps: 1000
train:
  local_steps: 10550  # 30 epochs. With `epochs`, timing would decide which peer gets which samples
  eval_every: 1000
  precision: bf16
space:
  gossip.group_size: {grid: [2, 4, 8]}
  gossip.alpha: {grid: [0.25, 0.5, 1.0]}
  gossip.min_group_size: {grid: [2, 4]}  # 4 is skipped for pairs
tune:
  scheduler: none  # so that each setting is in effects.png
  baselines: [ddp]
