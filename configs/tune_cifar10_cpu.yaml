# ray job submit --working-dir . --runtime-env jobs/runtime_env.yaml -- \
#     python jobs/tune.py configs/tune_cifar10_cpu.yaml data.download=true --run-dir $PWD/runs/cifar10
#
# Eight peers train a small ResNet on CIFAR-10 without a GPU, with three group sizes, two minimums and two values of
# alpha. The leaders, the default and DDP get two seeds: 16 trials of one epoch, in 75 minutes on two slow cores.
swarm:
  num_peers: 8
  cpus_per_peer: 0.25
gossip:  # a fixed pace and fixed bits, so that the load of the machines decides nothing
  steps: 1
  delay: 0
  compression: 4bit
faults:
  absent_share: 0.25  # the minimum acts only while peers are absent. best.yaml leaves this out
data:
  name: cifar10
  root: ~/data
  holdout: 0.1
  batch_size: 32
  augment: standard
  crop_padding: 2
  cutout: 0
model:
  name: resnet7
optimizer:
  lr: 0.4
  args: {nesterov: true}
  weight_decay: 5.0e-4
  decay_norms_and_biases: false
  schedule: linear
  warmup_steps: 40
train:
  local_steps: 176  # one epoch. With `epochs`, timing would decide which peer gets which samples
  label_smoothing: 0.2
  eval_every: 44
  eval_samples: 500
space:
  gossip.group_size: {grid: [2, 4, 8]}
  gossip.min_group_size: {grid: [2, 4]}  # 4 is skipped for pairs
  gossip.alpha: {grid: [0.25, 1.0]}
tune:
  scheduler: none  # so that each setting is in effects.png
  baselines: [ddp]
  seeds: 2
