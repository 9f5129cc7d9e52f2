# ray-gossip data prepare configs/tiny_imagenet.yaml data.download=true   # once on each node: 250 MB, decoded 1.4 GB
# ray-gossip train configs/tiny_imagenet.yaml
#
# Eight peers with one GPU each train a ResNet-50 (3x3 stem) on Tiny ImageNet and average in groups of four. 205
# epochs are about 20,000 steps of 128 samples in each peer.
#
# If data.root is on a slow disk: data.cache=/local/disk.
swarm:
  num_peers: 8
  cpus_per_peer: 2
  gpus_per_peer: 1
  start_s: 600
gossip:
  group_size: 4
data:
  name: tiny_imagenet
  root: ~/data
  batch_size: 128
model:
  name: resnet50
optimizer:
  lr: 0.1
  momentum: 0.9
  weight_decay: 1.0e-4
  warmup_steps: 500
train:
  epochs: 205
  eval_every: 1000
  precision: bf16
