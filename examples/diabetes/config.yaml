# A regression: numbers for labels, a loss of its own, and a metric beside it.
swarm:
  num_peers: 2
gossip:
  group_size: 2
  steps: 20
data:
  factory: diabetes.regression:load
  batch_size: 16
model:
  factory: diabetes.regression:build
optimizer:
  factory: diabetes.regression:clipped_sgd
  lr: 0.02
train:
  local_steps: 600
  eval_every: 200
  loss: mse
  metrics:
    mae: diabetes.regression:mean_absolute_error
