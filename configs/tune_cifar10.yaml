# ray-gossip data prepare configs/tune_cifar10.yaml data.download=true   # once on each node: 170 MB
# ray-gossip tune configs/tune_cifar10.yaml --run-dir /shared/sweeps/cifar10
#
# Sixteen gossip settings and three baselines train a ResNet-18 on CIFAR-10. Each trial has four peers with one GPU
# each, so eight GPUs run two trials at once. Trials are ranked by accuracy, and the Pareto front shows how much
# accuracy it costs to send fewer bytes.
#
# One GPU: swarm.gpus_per_peer=0.25. No GPU: see cifar10.yaml.
swarm:
  num_peers: 4
  cpus_per_peer: 2
  gpus_per_peer: 1
gossip:
  group_size: 4
data:
  name: cifar10
  root: ~/data
  batch_size: 128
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
  gossip.group_size: {choice: [2, 4]}
  gossip.min_group_size: {choice: [2, 3]}
  gossip.schedule: {choice: [grid, random, ring]}
  gossip.steps: {choice: [5, 10, 20, 50, 100]}
  gossip.alpha: {uniform: [0.5, 1.0]}
  gossip.compression: {choice: [none, fp16]}
tune:
  num_samples: 16
  grace_steps: 500
  objectives: [merged_accuracy, bytes_sent]
  baselines: [all, no_averaging, one_peer]
