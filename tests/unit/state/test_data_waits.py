"""When a run says that its steps wait for data. The clock is simulated."""

import time
from unittest.mock import patch

import pytest
import torch

from ray_gossip.config.schema import Config
from ray_gossip.events.records import Notice
from ray_gossip.state.data_waits import DataWaitMeter
from ray_gossip.telemetry.observer import Observer
from tests import simulated_device


class Loop:
    def __init__(self, device="cpu", peer_index=0):
        self.now, self.device, self.peer_index = 1.0, device, peer_index
        self.meter = DataWaitMeter(lambda: torch.device(device))

    def sleep(self, seconds):
        self.now += seconds

    def run(self, *, load_s, step_s, for_s=50):
        """Returns the records and the share."""
        compute = self.sleep if self.device == "cpu" else torch.sim.current_stream().sleep
        records, end = [], self.now + for_s
        with patch.multiple(time, monotonic=lambda: self.now, sleep=self.sleep):
            while self.now < end:
                with self.meter.measure("raise num_workers"):
                    self.sleep(load_s)
                compute(step_s)
                records += filter(None, [self.meter.take_record(self.peer_index)])
            return records, self.meter.take_share()


@pytest.mark.parametrize(("load_s", "step_s", "num_records"), [(0.1, 0.1, 2), (0.02, 0.2, 0), (0.0015, 0.002, 0)])
def test_only_waits_that_workers_could_save_are_reported(load_s, step_s, num_records):
    records, share = Loop().run(load_s=load_s, step_s=step_s)
    assert share == pytest.approx(load_s / (load_s + step_s), abs=0.01)
    assert len(records) == num_records


def test_start_of_the_workers_does_not_count():
    loop = Loop()
    assert loop.run(load_s=60, step_s=0.1) == ([], None)
    assert loop.run(load_s=0, step_s=0.1) == ([], 0)


def test_swarm_gets_one_warning_which_ends_when_no_peer_waits():
    observer, loops = Observer(Config()), [Loop(peer_index=each) for each in range(2)]

    def notices(loop, load_s):
        records, _ = loop.run(load_s=load_s, step_s=0.1)
        return [each.text for record in records for each in observer.observe(record) if isinstance(each, Notice)]

    assert notices(loops[1], 0.1) == ["warning: peer-01 waits for data 50% of the time: raise num_workers"]
    assert notices(loops[0], 0.1) == notices(loops[1], 0) == []
    assert [each.text[:7] for each in observer.state.active_warnings()] == ["peer-00"]
    assert notices(loops[0], 0) == observer.state.active_warnings() == []


def check_only_idle_time_of_the_device_counts():
    loop = Loop("sim")
    assert loop.run(load_s=0.08, step_s=0.1) == ([], 0)  # the host loads for 80 % of the time
    records, share = loop.run(load_s=0.2, step_s=0.1)
    assert [share, records[-1].share] == pytest.approx([0.5, 0.5], abs=0.01)
    assert torch.sim.counts["waits"] == torch.sim.counts["background_waits"] == 0


@pytest.mark.slow
def test_gpu_that_has_work_left_does_not_wait():
    simulated_device.call(check_only_idle_time_of_the_device_counts)
