"""Checkpoints. Each is a folder with one file per peer, and counts only once the driver has written its manifest.

`writer.py` runs in the training process, and the rest in the driver. `parting.py` lets peers save without a driver.

The folder is named after the *checkpoint step*: roughly the swarm's local step, and unique within a run. Manifests and
records store it as `mark`. `place` is the folder or URI that holds all checkpoints of a run.
"""
