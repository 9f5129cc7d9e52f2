# ray-gossip tune configs/tune_methods.yaml
#
# Which method reaches a target first, on which network? Four peers train on handwritten digits over two emulated
# links, with gossip, averaged gradients, Local SGD, DiLoCo and DDP, and one machine trains alone.
# It needs no GPU and no download. docs/methods.md has more methods.
# The model has only 96 kB, so the slow link is slow to match. The 22 trials take five minutes on two cores.
# That is a first try: for times that mean something, peers must not wait for a core, as in tune_methods_gpt.yaml.
#
# More seeds, or each method's own best learning rate, without repeating a trial:
#   ray-gossip tune --resume --run-dir DIR tune.seeds=5 'space.optimizer.lr.grid=[0.002, 0.005, 0.01]'
swarm:
  num_peers: 4
optimizer:
  name: AdamW
  lr: 0.005
  schedule: constant
train:
  local_steps: 80
  eval_every: 10  # a multiple of the intervals, so that Local SGD and DiLoCo are scored just after a round
space:
  emulate.mbit_per_s: {grid: [2, 1000]}
tune:
  variants:
    gossip: {}
    gradients: {gossip.average: gradients}
    local_sgd:
      gossip: {steps: 10, delay: 0, equal_steps: true, compression: 4bit}
    diloco:
      gossip: {steps: 10, delay: 0, equal_steps: true, compression: 4bit, outer: nesterov, outer_momentum: 0.5}
  baselines: [one_peer, ddp]
  stop_at_target: true
  seeds: 2
  target_accuracy: 0.93
  objectives: [seconds_to_target]
