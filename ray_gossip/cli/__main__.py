"""`python -m ray_gossip.cli`, the same as `python -m ray_gossip`."""

import sys

from ray_gossip.cli import main

if __name__ == "__main__":
    sys.exit(main())
