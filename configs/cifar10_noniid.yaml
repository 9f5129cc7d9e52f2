# ray-gossip data prepare configs/cifar10_noniid.yaml data.download=true   # once on each node: 170 MB
# ray-gossip train configs/cifar10_noniid.yaml
#
# Like cifar10.yaml, but each peer sees mostly two or three of the ten classes. The TensorBoard image
# swarm/classes_of_peers shows which. Expect a peer's own accuracy to fall between rounds, and the averaged model to be
# well above all peers. GroupNorm replaces BatchNorm because the peers' batch statistics differ widely. Momentum is
# averaged too, because skewed shards pull the peers apart. These rounds are not compressed.
#
# A harder split: data.shards=label_sorted. With BatchNorm: model.norm=batch.
swarm:
  num_peers: 8
  cpus_per_peer: 2
  gpus_per_peer: 1
gossip:
  group_size: 4
  average_momentum: true
  compression: none
data:
  name: cifar10
  root: ~/data
  batch_size: 128
  shards: dirichlet
  dirichlet_alpha: 0.1
model:
  name: resnet18
  norm: group
optimizer:
  lr: 0.05
  momentum: 0.9
  weight_decay: 5.0e-4
  warmup_steps: 200
train:
  epochs: 82
  eval_every: 500
  precision: bf16
