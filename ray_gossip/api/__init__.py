"""Starts a run or a sweep from Python: `GossipTrainer`, and the functions behind `ray-gossip train` and `tune`.

It runs in the driver.
"""
