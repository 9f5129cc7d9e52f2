# ray-gossip tune configs/tune_gossip.yaml
#
# Six combinations of group size, minimum group size and alpha train on handwritten digits, without a GPU. The default
# and the three leaders get three seeds: 14 trials, in a few minutes. docs/groups.md explains the keys.
#
# The conditions are hard on purpose, so that each setting matters. Do not copy them into a real run.
swarm:
  num_peers: 4
gossip:
  group_size: 4
  steps: 10  # auto would choose another pace for each trial
  delay: 0
data:
  holdout: 0.2
  shards: label_sorted  # a peer learns most classes only from the others, so slow mixing costs accuracy
model:
  name: mlp
train:
  local_steps: 250
  eval_every: 50
faults:
  absent_share: 0.25  # the minimum acts only while peers are absent
space:
  gossip.group_size: {grid: [2, 4]}
  gossip.min_group_size: {grid: [2, 4]}  # 4 is skipped for pairs
  gossip.alpha: {grid: [0.25, 1.0]}
tune:
  objectives: [merged_loss, merged_accuracy]
