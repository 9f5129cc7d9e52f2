"""The maths of gossip rounds, without a network: spread, outer momentum and simulation.

The network process uses it for rounds, and the driver for `ray-gossip plan`.
"""
