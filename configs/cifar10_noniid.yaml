# ray-gossip data prepare configs/cifar10_noniid.yaml data.download=true   # once on each node: 170 MB
# ray-gossip train configs/cifar10_noniid.yaml
#
# Like cifar10.yaml, but each peer sees mostly two or three of the ten classes. The TensorBoard image
# swarm/classes_of_peers shows which. GroupNorm replaces BatchNorm, because the peers' batch statistics differ widely.
# It has a lower rate, because GroupNorm is less stable. The source of the recipe has no figure for this setting.
#
# A harder split: data.shards=label_sorted. With BatchNorm: model.norm=batch. With gossip: gossip.average=weights.
swarm:
  num_peers: 8
  cpus_per_peer: 2
  gpus_per_peer: 1
gossip:
  average: gradients  # on such data, gossip on weights learns less
data:
  name: cifar10
  root: ~/data
  batch_size: 64
  augment: standard
  cutout: 14
  shards: dirichlet
  dirichlet_alpha: 0.1
model:
  name: resnet18
  norm: group
optimizer:
  lr: 0.1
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
