# ray-gossip data prepare configs/tune_cifar10.yaml data.download=true   # once on each node: 170 MB
# ray-gossip tune configs/tune_cifar10.yaml --run-dir /shared/sweeps/cifar10
#
# Sixteen settings, DDP and peers that never average train a ResNet-18 on CIFAR-10. Each trial has four peers with one
# GPU each, so eight GPUs run two trials at once. The leaders, the default and the baselines get three seeds: up to 31
# trials in all. The report gives each setting's gap to DDP, and what it costs to send fewer bytes.
#
# One GPU: swarm.gpus_per_peer=0.25. No GPU: see cifar10_cpu.yaml.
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
  lr: 0.1
  weight_decay: 5.0e-4
  warmup_steps: 200
train:
  epochs: 30
  eval_every: 250
  precision: bf16
space:
  optimizer.lr: {choice: [0.05, 0.1, 0.2]}
  gossip.steps: {choice: [auto, 1, 20]}  # auto against a fixed interval
  gossip.overlap: {choice: [true, false]}  # false: steps wait for the mean
  gossip.compression: {choice: [auto, 4bit, 2bit]}
  gossip.group_size: {choice: [2, 16]}  # pairs, or one group
tune:
  num_samples: 16
  grace_steps: 500
  objectives: [merged_accuracy, bytes_sent]
  baselines: [ddp, no_averaging]
