"""Trains one network with ray_gossip or DDP, for `emulation.py` and `slow_peers.py`."""
