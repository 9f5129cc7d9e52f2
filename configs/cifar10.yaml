# ray-gossip data prepare configs/cifar10.yaml data.download=true   # once on each node: 170 MB
# ray-gossip train configs/cifar10.yaml
#
# Eight peers with one GPU each train a ResNet-18 on CIFAR-10, with the recipe of DeVries and Taylor
# (github.com/uoguelph-mlrg/Cutout). They report 96.0 % on one GPU. Its batch of 8 x 64 is four times theirs, so it has
# four times their rate, after five epochs of warmup. Their square of 16 pixels may reach beyond the image, and on
# average covers as much as this one of 14.
#
# On one H200, a single peer with a batch of 512 reached 91.2 % in 55 epochs, on a JPEG copy of the images. Neither all
# 200 epochs nor eight peers with a round at every step have run on a GPU; see docs/benchmarks/README.md.
#
# Four GPUs: swarm.num_peers=4 data.batch_size=128
# One GPU:   swarm.num_peers=4 data.batch_size=128 swarm.gpus_per_peer=0.25
# No GPU:    use cifar10_cpu.yaml
swarm:
  num_peers: 8
  cpus_per_peer: 2
  gpus_per_peer: 1
data:
  name: cifar10
  root: ~/data
  batch_size: 64
  augment: standard
  cutout: 14
model:
  name: resnet18
optimizer:
  lr: 0.4
  args: {nesterov: true}
  weight_decay: 5.0e-4
  schedule: step
  milestones: [0.3, 0.6, 0.8]
  gamma: 0.2
  warmup_steps: 490
train:
  epochs: 200
  eval_every: 500
  precision: bf16
