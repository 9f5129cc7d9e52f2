# ray-gossip data prepare configs/tune_methods_cifar10.yaml data.download=true   # once on each node: 170 MB
# ray-gossip tune configs/tune_methods_cifar10.yaml --run-dir /shared/sweeps/methods
#
# The twin of tune_methods.yaml for GPUs: four peers train a ResNet-18 on CIFAR-10 over three emulated links. Each
# method tries two learning rates, the rivals also two intervals, and the best settings get three seeds: about 90 trials.
# Expect two to three hours (calculated), mostly for averaged gradients on the slowest link.
#
# Your real network must be faster than the fastest link here, so one node with four or eight GPUs suits it best.
# This recipe has not been run on a GPU. If no trial reaches the target, --resume takes another one without training.
swarm:
  num_peers: 4
  cpus_per_peer: 2
  gpus_per_peer: 1
data:
  name: cifar10
  root: ~/data
  batch_size: 128
  augment: standard
model:
  name: resnet18
optimizer:
  name: AdamW
  lr: 0.002
  weight_decay: 0.05
  schedule: constant
  warmup_steps: 200
train:
  local_steps: 2000  # 20 epochs
  eval_every: 100  # a multiple of the intervals, so that Local SGD and DiLoCo are scored just after a round
  eval_samples: 2000
  precision: bf16
emulate:
  latency_ms: 1
space:
  emulate.mbit_per_s: {grid: [100, 500, 2500]}
  optimizer.lr: {grid: [0.001, 0.004]}
tune:
  variants:
    gossip: {}
    pairs: {gossip.group_size: 2}
    gradients: {gossip.average: gradients}
    local_sgd:
      gossip: {steps: {grid: [20, 100]}, delay: 1, equal_steps: true, compression: 4bit}
    diloco:
      gossip: {steps: {grid: [20, 100]}, delay: 1, equal_steps: true, compression: 4bit, outer: nesterov}
  baselines: [one_peer, ddp]
  stop_at_target: true
  target_accuracy: 0.88
  objectives: [seconds_to_target]
