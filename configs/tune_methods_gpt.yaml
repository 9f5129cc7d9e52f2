# ray-gossip tune configs/tune_methods_gpt.yaml
#
# The sweep in the README's picture. Two peers train a GPT of 470,000 parameters on Python's manual, over three emulated
# links. Each method tries three learning rates on each link, and its best one gets three seeds.
# It needs no GPU, no download and no root. It runs about 80 trials.
# Keep the machine idle, because the result is a time.
#
# For your own text, add data.name=text data.args.path=FILE, and choose another tune.target_loss.
# Otherwise, a copy of this file needs python_manual.py beside it.
swarm:
  num_peers: 2  # each needs a core of its own
data:
  factory: python_manual:load
  args: {length: 32}
  batch_size: 16
model:
  name: gpt
  args: {width: 128, num_layers: 2}
optimizer:
  name: AdamW
  lr: 0.002
  args: {betas: [0.9, 0.95]}
  weight_decay: 0.1
  schedule: constant
  warmup_steps: 10
train:
  local_steps: 100
  eval_every: 10  # a multiple of the intervals, so that Local SGD and DiLoCo are scored just after a round
space:
  emulate.mbit_per_s: {grid: [10, 100, 1000]}
  optimizer.lr: {grid: [0.001, 0.002, 0.004]}
tune:
  variants:
    gossip: {}
    gradients: {gossip.average: gradients}
    local_sgd: {gossip.steps: 10, gossip.delay: 0, gossip.equal_steps: true}
    diloco:  # the paper's momentum of 0.9 overshoots in a run of ten rounds
      gossip: {steps: 10, delay: 0, equal_steps: true, outer: nesterov, outer_lr: 0.7, outer_momentum: 0.5}
  baselines: [ddp]
  target_loss: 2.72
  objectives: [seconds_to_target]
