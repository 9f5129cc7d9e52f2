# ray-gossip tune configs/tune_digits.yaml
#
# Nine settings and DDP train on handwritten digits, with four peers each and no GPU. ASHA stops poor settings early.
# Then the three leaders, the default and DDP run with two more seeds, and a verdict says whether the best is better.
swarm:
  num_peers: 4
optimizer:
  name: AdamW
  lr: 0.01
train:
  epochs: 27
  eval_every: 50
space:
  optimizer.lr: {choice: [0.003, 0.01, 0.02]}
  gossip.steps: {choice: [auto, 1, 20]}  # auto against a fixed interval
  gossip.delay: {choice: [null, 0]}  # 0: steps wait for the mean
  gossip.compression: {choice: [auto, 4bit, 2bit]}
  gossip.group_size: {choice: [2, 16]}  # pairs, or one group
tune:
  num_samples: 9
  objectives: [merged_loss, bytes_sent]
  baselines: [ddp]
