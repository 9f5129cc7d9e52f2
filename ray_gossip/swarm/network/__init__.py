"""The network process: it runs the protocol on real connections, the all-reduces, the DHT and state transfers.

Only this folder and `swarm/hivemind_engine/`, which runs in the training process, import hivemind.
"""

from __future__ import annotations

import warnings

import torch

with warnings.catch_warnings():
    # hivemind applies torch.jit.script to two small functions at import. torch deprecates it and removes it in 2.16, so
    # a stand-in leaves them plain Python. It is deleted afterwards, because user code may test for it.
    warnings.filterwarnings("ignore", message=r"`torch\.jit", category=Warning)
    if hasattr(torch.jit, "script"):
        import hivemind as hivemind
    else:
        torch.jit.script = lambda function: function  # type: ignore[assignment]
        import hivemind as hivemind

        del torch.jit.script

from ray_gossip.swarm.network.patches import patch_hivemind

patch_hivemind()
