# ray-gossip train config.yaml
# Override any key on the command line, such as gossip.steps=20. `ray-gossip keys` lists them all.
train:
  loop: train:train_loop   # the function train_loop in train.py
  loop_args:               # its argument
    epochs: 30
    batch_size: 16
    lr: 0.02
swarm:
  num_peers: 4             # one process each
  gpus_per_peer: 0         # set to 1 to give each peer a GPU
gossip:
  steps: auto              # optimizer steps between two rounds; auto: as few as the network allows
