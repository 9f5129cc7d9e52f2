"""`ray-gossip plan`: predicts the effect of the gossip settings without starting a peer.

conditions.py       the cluster and the model
costs.py            what a round costs: timed on this machine, or taken from an H200
lone_codec.py       runs the real codec, to time it
lone_group.py       runs the real all-reduce, to time it
links.py            the bytes on a node's link, for gossip and for DDP
rounds.py           asks the rules of a real peer for the usual round
prediction.py       the prediction for one group size
measurement.py      the same quantities, measured in a run
report.py           the table, the advice and the plot
"""
