"""The line that says how a run averages."""

import pytest

from ray_gossip.config.gossip import GossipConfig
from ray_gossip.events.notifier import Notifier
from ray_gossip.swarm.codec.round_result import RoundResult
from ray_gossip.swarm.pacing.pace_notices import PaceNotices, describe_pace


@pytest.mark.parametrize(
    ("gossip", "share", "words"),
    [
        ({"steps": 20}, "fixed", "every 20 steps (gossip.steps=20); 32 bits per parameter (gossip.compression=auto w"),
        ({"outer": "nesterov"}, "fixed", "every 20 steps (gossip.outer=nesterov)"),
        ({"delay": 3}, "fixed", "after 3 steps (gossip.delay=3); fast peers wait for slow ones, because each has a"),
        ({"delay": 0}, "shared", "(gossip.delay=0); fast peers wait for slow ones to join a round"),
        ({"seconds": 2}, "fixed", "more steps than slow ones (gossip.equal_steps unset with gossip.seconds=2.0)"),
        ({"equal_steps": True}, "shared", "wait for slow ones (gossip.equal_steps=true)"),
        ({"compression": "4bit", "fragments": 4}, "open", "25.0% of the model (gossip.compression=4bit, gossip.frag"),
        ({"exact_every": 3}, "fixed", "float32 in exact rounds (gossip.exact_every=3)"),
        ({"seconds": 1, "delay": 9}, "fixed", "a round at most every 1 s"),
        ({"group_size": 1}, "fixed", "only at the end"),
    ],
)
def test_line_names_the_key_that_decided(gossip, share, words):
    assert words in describe_pace(GossipConfig(**gossip), share)


def test_line_is_repeated_only_for_a_lasting_change():
    notices = PaceNotices(GossipConfig(), notifier := Notifier())

    def lines_after(delays, share="fixed"):
        for delay in delays:
            notices.record_step(share)
            result = RoundResult(round=0, outcome="averaged")
            notices.record_round(
                result.to_report(peer_index=0, began_at=0, ended_at=delay, interval_steps=1, blocked_s=0.0)
            )
        return [notice.text for notice in notifier.take()]

    start, settled = lines_after([0] * 64)
    assert "as far as the link allows" in start
    assert "before the next step" in settled
    assert lines_after([0, 1, 1] * 256 + [0] * 256) == []
    assert ["after 1 step" in line for line in lines_after([1] * 2000)] == [True]
    assert ["they share the work" in line for line in lines_after([1, 1], "shared")] == [True]
