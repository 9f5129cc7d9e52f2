"""The log at the level `info` has a line for each change of pace, layout, reference and role."""

import logging.handlers
import re

import pytest

from benchmarks.support.simulation.network import Link
from benchmarks.support.simulation.runner import simulated
from tests.unit.simulation.loops import Training


class Log(logging.handlers.BufferingHandler):
    def __init__(self):
        super().__init__(capacity=10**6)
        logging.getLogger("ray_gossip").setLevel(logging.INFO)
        logging.getLogger("ray_gossip.swarm.gossip.round_log").addHandler(self)

    def take_changes(self):
        """Returns the topic and the new state of each line since the previous call. Each line must have numbers."""
        lines = [each.getMessage() for each in self.buffer]
        self.flush()
        changes = [re.fullmatch(r"(\w+).* in round \d+: (.*) \(.*\d.*\)", line) for line in lines]
        assert all(change or line.startswith("round ") for change, line in zip(changes, lines, strict=True))
        return {change.groups() for change in changes if change}


@pytest.mark.thorough
@simulated
def test_log_is_silent_in_a_steady_swarm_and_names_each_change():
    log = Log()
    training = Training([0.2] * 3, size=2**16)
    training.run(10)
    assert log.take_changes() >= {("pace", "each step waits for 4 bits"), ("role", "sends"), ("reference", "complete")}
    training.run(10)
    assert log.take_changes() == set()

    training.trainers[2].pause(1.0)
    training.run(10)
    assert log.take_changes() == {("role", "listens"), ("role", "sends")}

    for machine in training.machines:
        machine.link = Link(mbit_per_s=0.5)
    training.run(40)
    changes = log.take_changes()
    assert ("pace", "an interval of 1, without waits") in changes
    assert any(topic == "layout" and state.startswith("low rank") for topic, state in changes)
