"""`ray-gossip plan`: predicts the effect of the gossip settings without starting anything.

costs.py         what a round costs on this machine
prediction.py    the prediction for one group size
measurement.py   the same quantities, measured in a run
report.py        the table, the advice and the plot
"""
