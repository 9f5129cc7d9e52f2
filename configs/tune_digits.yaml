# ray-gossip tune configs/tune_digits.yaml
#
# Ten gossip settings and two baselines train on handwritten digits, with three peers each and no GPU. Two cores run two
# trials at once. ASHA stops the worse half at 50, 100, 200 and 400 steps.
# The sweep writes report.json, three plots, and best.yaml for `ray-gossip train`. TensorBoard shows it under HParams.
swarm:
  num_peers: 3
  cpus_per_peer: 0.33
gossip:
  group_size: 2
train:
  epochs: 40
  eval_every: 50
space:
  gossip.group_size: {choice: [2, 3]}
  gossip.min_group_size: {choice: [2, 3]}
  gossip.steps: {randint: [5, 60]}
  gossip.alpha: {uniform: [0.5, 1.0]}
  gossip.schedule: {choice: [grid, random, ring]}
  optimizer.lr: {loguniform: [0.005, 0.2]}
tune:
  num_samples: 10
  grace_steps: 50
  reduction: 2
  baselines: [all, no_averaging]
