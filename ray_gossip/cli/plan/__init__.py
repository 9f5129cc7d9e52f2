"""`ray-gossip plan`: predicts the effect of the gossip settings without starting anything.

costs.py         what a round costs on this machine
links.py         the bytes on a node's link, for gossip and for DDP
prediction.py    the prediction for one group size
measurement.py   the same quantities, measured in a run
report.py        the table, the advice and the plot
"""
