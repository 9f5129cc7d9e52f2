"""The path under which stored pickles of `peer.final` name its class."""

import sys

from ray_gossip.swarm.codec import round_result

sys.modules[f"{__name__}.round_result"] = round_result
