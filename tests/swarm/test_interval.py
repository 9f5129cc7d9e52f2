"""Real peers agree on an interval that each of them can afford."""

import time

from benchmarks.support.real_peers import VectorState, start_swarm
from ray_gossip import config

STEP_S, WORK_S = 0.05, 0.2


class SlowState(VectorState):
    """Takes `WORK_S` to apply a round, as a large model does on the CPU."""

    def flat_views(self, *, write=False):
        time.sleep(WORK_S * write)
        return super().flat_views(write=write)


def slow_down(peer):
    peer.state = SlowState(peer.state.values)
    peer.engine.attach(peer.state)


def train_until(peer, end_s):
    """Returns the share of the time that went into local steps, and the outcomes of the rounds."""
    started, training_s, outcomes = time.monotonic(), 0.0, []
    while (now := time.monotonic()) < end_s:
        time.sleep(STEP_S)
        training_s += time.monotonic() - now
        peer.step += 1
        outcomes += [report.outcome for report in peer.engine.after_step(peer.step)]
    return training_s / (time.monotonic() - started), outcomes


def test_calls_from_other_groups_leave_peer_with_slow_rounds_time_to_train():
    """With a round at each call, its speed would be 0.2."""
    with start_swarm(config.load(overrides=["swarm.num_peers=4", "gossip.group_size=2"]), 1000) as peers:
        peers[3].call(slow_down)
        peers.call_all(train_until, time.monotonic() + 6.0)
        found = peers.call_all(train_until, time.monotonic() + 8.0)
    speed, outcomes = found[3]
    assert speed >= 0.6
    assert outcomes.count("averaged") == len(outcomes) >= 6
