"""Averaging as the training process sees it: begins rounds, applies their results, joins and leaves the swarm.

It imports no hivemind. The network process shares its memory layout, its identities and its results.
"""
