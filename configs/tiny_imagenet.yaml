# ray-gossip data prepare configs/tiny_imagenet.yaml data.download=true   # once on each node: 250 MB, decoded 1.4 GB
# ray-gossip train configs/tiny_imagenet.yaml
#
# Eight peers with one GPU each train a ResNet-50 (3x3 stem) on Tiny ImageNet, with the recipe of
# github.com/zeyuanyin/tiny-imagenet. It reports 63.2 % on one GPU, and 60.2 % for what model.name=resnet18 builds; this
# config has not run on a GPU. Unlike theirs, this ResNet-50 keeps the max-pool after its stem, to save time.
#
# If data.root is on a slow disk: data.cache=/local/disk.
swarm:
  num_peers: 8
  cpus_per_peer: 2 # for steps and rounds; the GPU crops the images. With data.auto_augment, take 4
  gpus_per_peer: 1
  start_s: 600
data:
  name: tiny_imagenet
  root: ~/data
  batch_size: 32
  augment: resized_crop
  min_crop_area: 0.08
model:
  name: resnet50
optimizer:
  lr: 0.2
  momentum: 0.9
  weight_decay: 1.0e-4
  warmup_steps: 1950
train:
  epochs: 100
  top_k: 5
  eval_every: 1000
  precision: bf16
