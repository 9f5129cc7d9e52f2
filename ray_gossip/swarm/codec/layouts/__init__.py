"""The arithmetic of the two layouts that a message can have; see `swarm/codec/formats.py`."""
