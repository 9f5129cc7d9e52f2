"""The `ray-gossip` command: its arguments, and one function or module for each subcommand.

It runs in the driver, except for `standalone.py`: `ray-gossip peer` is itself a training process.
"""

from ray_gossip.cli.arguments import main

__all__ = ["main"]
