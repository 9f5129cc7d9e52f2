"""One slow link is named, and no step waits for it on trial."""

import pytest

from ray_gossip.events.notifier import Notifier
from ray_gossip.swarm.codec.round_result import RoundResult
from ray_gossip.swarm.pacing.slow_links import SlowLinkNotice

LIMITED = {"fragment_share": 0.25, "bytes_sent": 10**5, "allreduce_s": 0.2}
FAST = {"fragment_share": 1.0, "bytes_sent": 10**6, "allreduce_s": 0.01}


def notices_after(*rounds, peer_index=0):
    notice = SlowLinkNotice(notifier := Notifier())
    for number, fields in enumerate(100 * rounds):
        result = RoundResult(round=number, outcome="averaged", **fields)
        notice.record_round(
            result.to_report(peer_index=peer_index, began_at=0, ended_at=1, interval_steps=1, blocked_s=0.0)
        )
    return [each.text for each in notifier.take()]


def test_one_member_names_the_late_one_once():
    late = LIMITED | {"group": (0, 1, 2, 3), "slow_links": (3,)}
    (text,) = notices_after(late)
    assert "the link to peer-03 is slower" in text
    assert notices_after(late, peer_index=1) == []


def test_pair_between_two_sites_is_named():
    (text,) = notices_after(FAST | {"group": (0, 1, 2)}, LIMITED | {"group": (2, 3)}, peer_index=2)
    assert "the link to peer-03 is slower" in text


@pytest.mark.parametrize(
    "rounds",
    [
        [LIMITED | {"group": (0, 1, 2, 3)}, LIMITED | {"group": (0, 4)}],
        [LIMITED | {"group": (0, 1, 2, 3), "slow_links": (index,)} for index in (1, 2, 3)],
        [LIMITED | {"group": (0, 1, 2, 3), "slow_links": late} for late in [(3,), (2, 3)]],
        [FAST | {"group": (0, 1, 2, 3), "slow_links": (3,)}],
        [LIMITED | {"group": (0, 1, 2)}] * 16 + [FAST | {"group": (0, 2)}] * 80,
    ],
    ids=["equal links", "late in turn", "several are often late", "it limits nothing", "a brief group"],
)
def test_nothing_is_said_without_a_link_that_limits(rounds):
    assert notices_after(*rounds) == []
