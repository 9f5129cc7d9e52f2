# ray-gossip tune configs/tune_methods.yaml
#
# Which method reaches a target soonest, on which network? Four peers train on handwritten digits over three emulated
# links, with gossip, Local SGD, DiLoCo and DDP. It needs no GPU and no download. docs/methods.md has more methods.
#
# More seeds, or each method's own best learning rate, without repeating a trial:
#   ray-gossip tune --resume --run-dir DIR tune.seeds=5 'space.optimizer.lr.grid=[0.003, 0.01, 0.03]'
swarm:
  num_peers: 4
optimizer:
  name: AdamW
  lr: 0.01
train:
  local_steps: 240
  eval_every: 20  # a multiple of the intervals, so that Local SGD and DiLoCo are scored just after a round
space:
  emulate.mbit_per_s: {grid: [10, 100, 10000]}
tune:
  variants:
    gossip: {}
    local_sgd: {gossip.steps: 20, gossip.delay: 0, gossip.equal_steps: true}
    diloco: {gossip.steps: 20, gossip.delay: 0, gossip.equal_steps: true, gossip.outer: nesterov, gossip.outer_momentum: 0.9}
  baselines: [ddp]
  target_loss: 0.15
  objectives: [seconds_to_target]
