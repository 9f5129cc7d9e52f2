"""Finds, decodes and augments image files. It imports no torch, so the driver and small worker processes can use it.

layout.py       finds the classes and splits of a folder
names.py        what the names of folders and files suggest
decoding.py     a file as the picture that a viewer shows; with deep_color.py and metadata.py
transforms.py   resizes and augments one image
disk_cache.py   shrunk copies of large images, for all peers of a node
worker.py       the process that does all this for a training process
pool.py         starts such workers, and collects their batches
"""
