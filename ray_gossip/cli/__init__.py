"""The `ray-gossip` command: its arguments, and one function or module for each subcommand.

It runs in the driver, except for `standalone.py`: `ray-gossip peer` is itself a training process.
"""

import sys
from collections.abc import Sequence

from ray_gossip.errors import UserError
from ray_gossip.system.installation import refuse_windows

__all__ = ["main"]


def main(arguments: Sequence[str] | None = None) -> int:
    """Runs `ray-gossip` and returns its exit code."""
    try:
        refuse_windows()
    except UserError as error:
        print(f"ray-gossip: {error}", file=sys.stderr)
        return 2
    from ray_gossip.cli.arguments import main as parse_and_run

    return parse_and_run(arguments)
