# ray-gossip train configs/quickstart.yaml
#
# Four peers on one machine learn handwritten digits and average in pairs. It needs no GPU.
# The pairs only show gossip at work: for a real run of up to 16 peers, leave group_size out.
# Expect a test accuracy above 0.93 for every peer, and above 0.95 for the averaged model.
swarm:
  num_peers: 4
gossip:
  group_size: 2
train:
  epochs: 30
  eval_every: 25
silence: [pace]  # how often the peers average, and in how many bits
