# ray-gossip tune configs/tune_groups.yaml data.args.path=input.txt
#
# Eight peers train a small GPT on your text, with three group sizes and two values of alpha. It needs no GPU.
# docs/groups.md explains the keys.
swarm:
  num_peers: 8
  cpus_per_peer: 0.25
gossip:  # a fixed pace and fixed bits, so that the load of the machines decides nothing
  steps: 1
  delay: 0
  compression: 4bit
data:
  name: text
  args: {length: 32}
  batch_size: 8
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
  local_steps: 300
  eval_every: 300
  eval_samples: 100
  clip_norm: 1.0
space:
  gossip.group_size: {grid: [2, 4, 8]}
  gossip.alpha: {grid: [0.5, 1.0]}
tune:
  objectives: [merged_loss, bytes_sent]
  baselines: [ddp]
  seeds: 1
