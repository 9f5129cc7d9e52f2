"""The driver: checks a run before it starts, then places, supervises and replaces its peers on Ray.

It runs in the user's shell or in a Ray job, without torch. Only `actor.py` and `node_checks.py` run on the nodes.
"""
