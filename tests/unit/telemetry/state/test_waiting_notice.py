"""What a run says that it waits for."""

from ray_gossip.events.records import Notice
from ray_gossip.telemetry.state.swarm_state import SwarmState
from tests.unit.telemetry_records import started


def test_run_waits_for_its_download_until_a_peer_has_started():
    state = SwarmState(peers=range(2), total_steps=10)
    state.apply_record(Notice.create("downloading cifar10: 2 MB of 170 MB", code="data_download"))
    assert state.queue_notice == "downloading cifar10: 2 MB of 170 MB"
    state.apply_record(started(0))
    assert not state.queue_notice
