"""Runs a training loop for a driver or for `ray-gossip peer`: the built-in loop, or a user's function.

It runs in the training process, and imports no Ray.
"""
