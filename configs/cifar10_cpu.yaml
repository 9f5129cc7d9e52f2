# ray-gossip data prepare configs/cifar10_cpu.yaml data.download=true   # once: 170 MB
# ray-gossip train configs/cifar10_cpu.yaml
#
# Eight peers train a small ResNet on CIFAR-10, on a machine without a GPU.
swarm:
  num_peers: 8
  cpus_per_peer: 0.25
data:
  name: cifar10
  root: ~/data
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
  warmup_steps: 300
train:
  epochs: 14
  label_smoothing: 0.2
  eval_every: 700
  eval_samples: 500
