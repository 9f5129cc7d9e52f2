"""Decides when a round begins, when its mean is applied, and who waits for whom. Read `pacer.py` first.

Nothing here blocks, reads a clock or imports torch. A `Host` does that: the engine, the simulated swarm, or a test.
"""
