# pip install timm
# ray-gossip train configs/folder.yaml data.root=FOLDER --run-dir runs/photos
# ray-gossip predict runs/photos IMAGE...
#
# Two peers fine-tune a pretrained ResNet-18 on a folder with a subfolder of images for each class: docs/images.md.
#
# On GPUs: swarm.gpus_per_peer=1 swarm.cpus_per_peer=12 train.precision=bf16 data.image_size=224
# A fast GPU needs this many cores to prepare its images: docs/images.md#speed.
swarm:
  num_peers: 2
data:
  name: folder
  root: photos
  image_size: 96
  batch_size: 32
model:
  name: timm/resnet18.a1_in1k
  pretrained: true
optimizer:
  name: AdamW
  lr: 0.001
  weight_decay: 0.05
  decay_norms_and_biases: false
  warmup_steps: 10
train:
  epochs: 3
  label_smoothing: 0.1
  eval_samples: 200
