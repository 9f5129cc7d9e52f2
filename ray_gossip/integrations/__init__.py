"""Callbacks that make a Lightning or Hugging Face Trainer a peer. Each needs the extra of the same name.

They run in the training process.
"""
