"""The example for FSDP2, with steps that sleep, and that report how many steps Adam has counted."""

import time
from unittest.mock import patch

from examples import fsdp_peer
from ray_gossip import LoopPeer


def main(config):
    report = LoopPeer.report

    def report_and_sleep(peer, metrics):
        report(peer, metrics | {"adam_steps": peer.runtime.optimizer.state[peer.model[0].bias]["step"]})
        time.sleep(config["step_s"])

    with patch.object(LoopPeer, "report", report_and_sleep):
        fsdp_peer.main(config)
