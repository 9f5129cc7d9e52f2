# ray-gossip train configs/gpt.yaml data.args.path=input.txt --run-dir runs/gpt
# ray-gossip sample runs/gpt --prompt "The "
#
# Four peers train a small GPT to predict the next byte of your text: a file, a folder or a list. It needs no GPU.
#
# On GPUs: swarm.gpus_per_peer=1 swarm.cpus_per_peer=2 train.precision=bf16 model.args.width=384
#          model.args.num_layers=6 data.args.length=256 optimizer.lr=0.001 train.local_steps=5000
swarm:
  num_peers: 4
data:
  name: text
  args: {length: 32}
  batch_size: 16
model:
  name: gpt
  args: {width: 64, num_layers: 2}
optimizer:
  name: AdamW
  lr: 0.0045
  args: {betas: [0.9, 0.95]}
  weight_decay: 0.1
  warmup_steps: 40
train:
  local_steps: 800
  eval_every: 200
  eval_samples: 500
  clip_norm: 1.0
