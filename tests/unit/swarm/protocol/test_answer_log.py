"""Which answers a peer keeps for the others."""

import pytest

from ray_gossip.swarm.protocol.answer_log import FEW_ANSWERS, AnswerLog
from ray_gossip.swarm.protocol.messages import AnswerInfo
from ray_gossip.swarm.protocol.round_plan import NO_REFERENCE
from tests.unit.members import LASTING_PLAN


def add(log, rounds, members, *, axis=0):
    """Adds answers of one byte. That of round n leads from the reference n to n + 1."""
    for round in rounds:
        log.add(axis, AnswerInfo(round, round, LASTING_PLAN._replace(reference_id=round + 1)), b"x", members=members)


def rounds_since(log, reference_id):
    found = log.answers_since(0, reference_id)
    return None if found is None else [answer.round for answer, _ in found]


@pytest.fixture
def log():
    return AnswerLog(download_bytes=20, max_bytes=50)


def test_healthy_group_keeps_one_answer(log):
    add(log, range(10), "ABC")
    assert log.num_bytes == 1
    assert [rounds_since(log, each) for each in (NO_REFERENCE, 8, 9, 10)] == [None, None, [9], []]
    assert (log.previous_id(10), log.previous_id(9)) == (9, NO_REFERENCE)


def test_answers_stay_until_an_absent_member_returns(log):
    add(log, range(3), "ABC")
    add(log, range(3, 6), "AB")
    assert rounds_since(log, 2) == [2, 3, 4, 5], "its last round may have failed"
    add(log, [6], "ABC")
    assert log.num_bytes == 1


@pytest.mark.parametrize(
    ("download_bytes", "max_bytes", "is_catching_up", "limit"),
    [(20, 50, False, 20), (2, 50, False, FEW_ANSWERS), (20, 50, True, 50), (2, 4, False, 4), (0, 0, True, 1)],
)
def test_log_gives_a_member_up_at_its_limit(download_bytes, max_bytes, is_catching_up, limit):
    log = AnswerLog(download_bytes=download_bytes, max_bytes=max_bytes)
    add(log, [0], "ABC")
    if is_catching_up:
        log.keep_for("C", 0)
    add(log, range(1, limit), "AB")
    assert rounds_since(log, 0) == [*range(limit)]
    add(log, [limit], "AB")
    assert log.num_bytes == 1


def test_all_axes_share_the_upper_limit(log):
    for axis in range(2):
        log.keep_for("C", axis)
    for round in range(200):
        add(log, [round // 2], "AB", axis=round % 2)
        assert log.num_bytes <= 50


def test_answers_that_a_peer_has_fetched_are_dropped(log):
    log.keep_for("C", 0)
    add(log, range(10), "AB")
    log.keep_for("C", 0, num_latest=2)
    add(log, [10], "AB")
    assert (rounds_since(log, 7), rounds_since(log, 8)) == (None, [8, 9, 10])


def test_no_answers_lead_across_a_gap(log):
    log.keep_for("C", 0)
    add(log, [0, 1, 5, 6], "AB")
    assert (rounds_since(log, 1), rounds_since(log, 5), log.num_bytes) == (None, [5, 6], 2)


def test_memory_is_used_again_unless_a_transfer_may_read_it(log):
    add(log, [0], "ABC")
    assert log.take_spare() is None
    add(log, [1], "ABC")
    assert [log.take_spare(), log.take_spare()] == [b"x", None]

    assert rounds_since(log, 1) == [1]
    add(log, [2], "ABC")
    assert (log.num_bytes, log.take_spare()) == (1, None)
    add(log, [3], "ABC")
    assert log.take_spare() == b"x"
