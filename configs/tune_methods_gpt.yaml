# ray-gossip tune configs/tune_methods_gpt.yaml
#
# Compares methods on slow links. Four peers train a GPT of 470,000 parameters on Python's manual, over three emulated
# links. Local SGD and DiLoCo have the values that have won a search for each link; see docs/benchmarks/README.md.
# It needs no GPU, no download and no root, and takes about an hour on two cores.
# Keep the machine idle, because the result is a time.
#
# For your own text, add data.name=text data.args.path=FILE, and choose another tune.target_loss.
# A copy of this file needs python_manual.py and slow_gpt.py beside it.
swarm:
  num_peers: 4
data:
  factory: python_manual:load
  args: {length: 32}
  batch_size: 1  # so that one machine needs about three times DDP's steps
model:
  factory: slow_gpt:SlowGPT
  args: {width: 128, num_layers: 2, step_s: 0.15}
optimizer:
  name: AdamW
  lr: 0.0005  # DDP's best
  args: {betas: [0.9, 0.95]}
  weight_decay: 0.1
  schedule: constant
  warmup_steps: 10
train:
  local_steps: 720
  eval_every: 10  # a multiple or a divisor of each interval, so that every method is scored just after a round
space:
  emulate.mbit_per_s: {grid: [0.6, 6, 600]}  # 0.13, 1.3 and 130 bits for each parameter and step
tune:
  variants:
    gossip: {}
    local_sgd:
      optimizer.lr: {per_link: [0.0005, 0.001, 0.001]}
      gossip:
        steps: {per_link: [80, 2, 5]}
        delay: {per_link: [0, 2, 0]}
        compression: {per_link: [2bit, 2bit, 4bit]}
        rescale: false
    diloco:
      optimizer.lr: {per_link: [0.00025, 0.0005, 0.0005]}
      gossip:
        steps: {per_link: [80, 5, 2]}
        delay: {per_link: [0, 2, 0]}
        compression: {per_link: [2bit, 2bit, 4bit]}
        outer: nesterov
        outer_lr: 1
        outer_momentum: {per_link: [0.5, 0.3, 0.3]}
        rescale: false
  baselines: [one_peer, ddp]
  target_loss: 2.68
  stop_at_target: true
  objectives: [seconds_to_target]
