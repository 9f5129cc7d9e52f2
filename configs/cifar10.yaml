# ray-gossip data prepare configs/cifar10.yaml data.download=true   # once on each node: 170 MB
# ray-gossip train configs/cifar10.yaml
#
# Eight peers with one GPU each train a ResNet-18 on CIFAR-10 and average in groups of up to four. Two rounds mix
# all eight. 82 epochs are about 4,000 steps of 128 samples in each peer.
#
# Four GPUs: swarm.num_peers=4
# One GPU:   swarm.num_peers=4 swarm.gpus_per_peer=0.25
# No GPU:    swarm.num_peers=4 swarm.gpus_per_peer=0 swarm.cpus_per_peer=0.25 train.precision=fp32 model.name=resnet20
swarm:
  num_peers: 8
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
  momentum: 0.9
  weight_decay: 5.0e-4
  warmup_steps: 200
train:
  epochs: 82
  eval_every: 500
  precision: bf16
