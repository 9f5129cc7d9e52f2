"""Who keeps equal steps, how a peer catches up, and what ends its wait for a groupmate."""

import math

import pytest

from ray_gossip.config.gossip import GossipConfig
from ray_gossip.events.causes import Cause, Code
from ray_gossip.swarm.pacing.collectives import CollectiveHistory, RoundCounts
from ray_gossip.swarm.pacing.equal_steps import GAVE_UP, NOTE_PREFIX, Answer, GroupmateWatch, Question
from ray_gossip.swarm.protocol.group_formation import Lateness
from ray_gossip.swarm.protocol.members import Member, MembershipView
from ray_gossip.swarm.protocol.messages import from_wire, to_wire
from tests.unit.swarm.pacing.scripted_host import ScriptedHost


@pytest.mark.parametrize(
    ("share", "gossip", "is_equal"),
    [
        *(("fixed", each, True) for each in ({}, {"steps": 20}, {"outer": "nesterov"})),
        *(("fixed", each, False) for each in ({"seconds": 1}, {"matchmaking_s": 1}, {"schedule": "hivemind"})),
        ("fixed", {"equal_steps": False}, False),
        ("shared", {}, False),
        ("open", {}, False),
        ("shared", {"equal_steps": True}, True),
    ],
)
def test_fixed_share_means_equal_steps(share, gossip, is_equal):
    assert ScriptedHost(share, **gossip).own_member.is_awaited == is_equal


def test_shared_work_ends_equal_steps():
    host = ScriptedHost("fixed", steps=5)
    host.pacer.set_share("shared")
    assert not host.own_member.is_awaited
    host.called_round = 0
    host.train()
    assert (host.begun, host.awaits_groupmates, host.own_member.is_awaited) == ([1], False, False)


def test_replacement_is_awaited_from_its_first_step_and_comes_when_called():
    host = ScriptedHost("fixed", is_late=True, steps=5)
    assert host.own_member.is_paused
    host.called_round = 0
    host.train()
    assert (host.own_member.is_awaited, host.begun) == (True, [1])


def test_guest_awaits_members_in_the_background_until_its_own_deadline():
    host = ScriptedHost("open", is_late=True, steps=1, max_pause_s=2)
    host.late_s, host.lateness = math.inf, Lateness.AWAITED
    assert (host.train(20), host.awaits_groupmates) == (0, True)
    assert (host.train(3), host.awaits_groupmates) == (0, False)


def test_finished_peer_counts_in_the_rounds_that_it_has_done():
    host = ScriptedHost("fixed", steps=5, delay=0)
    host.train(12)
    host.pacer.stop()
    view = MembershipView((host.own_member._replace(is_done=True), *host.view.members))
    assert [len(view.training_in_round(round)) for round in (0, 1, 2)] == [3, 3, 2]
    assert not host.own_member.is_awaited


@pytest.mark.parametrize(
    ("agreed", "due"), [({"step": 7}, 12), ({"step": 50}, 15), ({"step": 2}, 10), ({"interval_steps": 8}, 13)]
)
def test_peer_follows_its_groups_interval_and_catches_up_by_at_most_that(agreed, due):
    host = ScriptedHost("fixed", steps=5, delay=2)
    host.agreed = agreed
    host.train(due)
    assert host.begun == [5, due]


@pytest.mark.parametrize(("code", "codes"), [(Code.TOO_LATE, ["left_out"]), (Code.IS_DONE, [])])
@pytest.mark.parametrize("share", ["fixed", "open"])
def test_live_member_that_is_left_out_is_named_once(share, code, codes):
    host = ScriptedHost(share, is_late=True, steps=1, delay=0)
    for _ in range(2):
        host.result = {"causes": (Cause(code, "2", 2),)}
        host.train()
    assert host.codes == codes
    assert all("peer-02" in notice.text for notice in host.notices)


# The peer that waits.


def waiting_host(answer=lambda now: None, **gossip):
    """Returns a host whose next step, its 40th, waits for a groupmate that never comes."""
    host = ScriptedHost("fixed", steps=40, delay=0, **{"max_pause_s": 20} | gossip)
    host.train(39)
    host.late_s, started = math.inf, host.now

    def on_note(payload):
        if payload == GAVE_UP:
            host.lateness = Lateness.PAUSED
        elif found := answer(host.now - started):
            host.pacer.equal_steps.on_note("B", NOTE_PREFIX + b"=" + to_wire(found))

    host.on_note = on_note
    return host


@pytest.mark.parametrize(
    ("answer", "waited_s"),
    [
        pytest.param(lambda now: None, 20, id="frozen"),
        pytest.param(lambda now: Answer(3, now + 9), 20, id="takes no step"),
        pytest.param(lambda now: Answer(3, now % 10 if now < 50 else now - 50), 70, id="slow, then stops"),
        pytest.param(lambda now: Answer(3, max(0.0, now - 30)), 50, id="waits itself"),
        pytest.param(lambda now: Answer(3) if now < 30 else None, 50, id="freezes in its wait"),
        pytest.param(lambda now: Answer(39), 2 * 40 * 20, id="claims to wait for ever"),
    ],
)
def test_waiter_gives_up_by_its_own_deadline(answer, waited_s):
    host = waiting_host(answer)
    assert host.train() == pytest.approx(waited_s + 0.5, abs=1.1)
    assert (host.notes[-1], host.awaits_groupmates) == (GAVE_UP, True), "slower members are still awaited"
    assert host.codes == ["waiting_for_step", "long_pause"]
    assert waited_s < len(host.notes) < 3 * waited_s


def test_lower_limit_of_the_groupmate_counts_too():
    host = waiting_host()
    host.view = MembershipView((host.view.members[0]._replace(max_pause_s=3.0),))
    assert host.train() == 3.5


@pytest.mark.parametrize(("group", "waited_s"), [((0, 2), 2), ((0, 1), 20)])
def test_member_that_was_awaited_in_vain_is_awaited_briefly_until_it_is_back(group, waited_s):
    host = waiting_host()
    host.train()
    host.late_s, host.result = 0.0, {"group": group}
    host.train(39)
    host.late_s, host.lateness = math.inf, Lateness.AWAITED
    assert host.train() == waited_s + 0.5


def test_peer_waits_only_for_a_member_that_has_taken_fewer_steps():
    host = waiting_host(lambda now: Answer(41, now + 9))
    assert host.train(2) < 0.2
    assert host.train() == 20.5


def test_member_that_has_begun_the_round_is_awaited_at_any_step():
    host = waiting_host(lambda now: Answer(40, round=0))
    host.late_s = 9.0
    assert (host.train(), host.delays) == (9.01, [0])


@pytest.mark.parametrize("share", ["fixed", "open"])
def test_wait_ends_even_if_the_member_never_marks_itself_as_paused(share):
    host = ScriptedHost(share, is_late=True, steps=1, delay=0, max_pause_s=3)
    host.late_s, host.lateness = math.inf, Lateness.AWAITED
    assert (host.train(), host.awaits_groupmates, host.notes.count(GAVE_UP)) == (5, False, share == "fixed")


@pytest.mark.parametrize(
    ("options", "max_pause_s", "waits"),
    [
        ({"steps": 2}, 0, False),
        ({"steps": 2}, 9, True),
        ({"steps": 2, "delay": 1}, 0, True),
        ({"waiting_bits": 4}, 0, True),
    ],
)
def test_fixed_interval_without_a_delay_waits_for_no_slow_guest(options, max_pause_s, waits):
    host = ScriptedHost("fixed", **options)
    host.view = MembershipView(tuple(each._replace(max_pause_s=max_pause_s) for each in host.view.members))
    host.late_s, host.lateness = 0.95, Lateness.LATE
    assert host.train(30) > 10 if waits else host.train(30) == 0


@pytest.mark.parametrize(
    ("gossip", "max_pause_s", "awaits", "round"),
    [({"delay": 0}, 9, True, 0), ({"delay": 0}, 0, True, 2), ({}, 9, True, 2), ({"equal_steps": False}, 9, False, 2)],
)
def test_guest_keeps_the_order_of_rounds_only_if_steps_wait_for_it(gossip, max_pause_s, awaits, round):
    host = ScriptedHost("open", is_late=True, steps=5, **gossip)
    host.view = MembershipView((host.view.members[0]._replace(max_pause_s=max_pause_s), Member("D", 3)))
    host.called_round = 2
    host.train()
    assert (host.awaits_groupmates, host.pacer.round.number) == (awaits, round)


@pytest.mark.parametrize(("max_pause_s", "count", "asks"), [(0, None, False), (0, 0, True), (9, None, True)])
def test_peer_asks_only_if_the_answer_can_matter_and_ignores_steps_that_are_not_equal(max_pause_s, count, asks):
    host = ScriptedHost("open", is_late=True, steps=1, delay=0)
    host.view = MembershipView((host.view.members[0]._replace(max_pause_s=max_pause_s),))
    host.late_s, host.lateness, host.num_collectives = 1.0, Lateness.AWAITED, count
    host.pacer.equal_steps.answers["B"] = Answer(99)
    assert (host.train(), bool(host.notes)) == (1.01, asks)


def test_time_before_the_network_process_begins_the_round_counts_as_a_wait_for_members():
    host = ScriptedHost("fixed")
    host.late_s, host.lateness, host.view = 3.0, Lateness.NOT_KNOWN, MembershipView()
    host.train(4)
    assert host.delays == [2]


def test_time_in_which_the_waiter_was_suspended_hardly_counts():
    host = waiting_host()
    host.on_note = lambda _: setattr(host, "now", host.now + 1000 * (len(host.notes) == 1))
    assert host.train() == pytest.approx(1017, abs=0.1)


def test_pause_counts_from_the_latest_step_or_wait():
    host = waiting_host()
    host.now += 3
    assert ask(host, 5, 0, None).pause_s == pytest.approx(3)
    host.train()
    assert ask(host, 5, 0, None).pause_s == 0


# The peer that is awaited.


def ask(host, round, step, num_collectives, common_rounds=()):
    question = Question(round, step, num_collectives, common_rounds)
    host.pacer.equal_steps.on_note("B", NOTE_PREFIX + b"?" + to_wire(question))
    return from_wire(Answer, host.notes[-1].removeprefix(NOTE_PREFIX + b"="))


def test_peer_that_still_joins_does_not_take_earlier_collectives_for_a_barrier():
    host = ScriptedHost("fixed", is_joining=True, steps=1, delay=0)
    host.num_collectives = 3
    ask(host, round=0, step=1, num_collectives=0)
    assert host.own_member.is_awaited


def host_in_collective(share="fixed"):
    """Returns a host that has done round 0 and seven steps, and has then begun its fourth collective."""
    host = ScriptedHost(share, steps=5, delay=0)
    host.num_collectives = 3
    host.train(7)
    host.num_collectives = 4
    return host


@pytest.mark.parametrize(
    ("round", "count", "common_rounds", "is_paused"),
    [
        pytest.param(1, 3, (), True, id="the sender has not reached it"),
        pytest.param(1, 4, (), False, id="the sender has passed it"),
        pytest.param(0, 3, (), False, id="outdated question"),
        pytest.param(1, None, (), False, id="the sender is not in the job"),
        pytest.param(1, 5, (RoundCounts(0, 5, 5),), True, id="the sender's count is higher"),
        pytest.param(1, 2, (RoundCounts(0, 1, 1),), False, id="the sender's count is lower"),
    ],
)
def test_peer_pauses_in_a_collective_that_the_waiter_has_not_reached(round, count, common_rounds, is_paused):
    host = host_in_collective()
    answer = ask(host, round, 10, count, common_rounds)
    assert (host.own_member.is_paused, host.own_member.is_awaited, answer.step) == (
        is_paused,
        not is_paused,
        10 if is_paused else 7,
    )
    host.train()
    assert host.own_member.is_awaited


def test_peer_without_equal_steps_pauses_there_too_but_not_for_its_loader():
    host = host_in_collective("shared")
    host.pacer.equal_steps.pause()
    assert not host.own_member.is_paused
    ask(host, 1, 0, 3)
    assert host.own_member.is_paused


@pytest.mark.parametrize("is_device_behind", [False, True])
def test_later_step_proves_the_end_of_a_collective_only_if_the_device_has_finished_it(is_device_behind):
    host = host_in_collective()
    host.device_ready_at = math.inf if is_device_behind else 0.0
    host.train()
    ask(host, 1, 10, 3)
    assert host.own_member.is_paused == is_device_behind


def test_steps_that_a_peer_lacks_at_a_collective_count_as_taken():
    host = host_in_collective()
    ask(host, 1, 10, 3)
    host.called_round, host.agreed = 1, {"step": 15}
    host.train(6)
    assert (host.begun, host.plan.pace.step) == ([5, 8, 13], 20)


def test_loader_releases_the_others_only_if_both_sides_have_waited():
    host, are_paused = host_in_collective(), []
    for is_called, seconds in ((False, 9.0), (True, 0.2), (True, 0.6)):
        host.pacer.equal_steps.wait_for_work()
        host.called_round = int(is_called)
        host.now += seconds
        host.pacer.equal_steps.wait_for_work()
        are_paused.append(host.own_member.is_paused)
        host.train()
    assert are_paused == [False, False, True]


def test_frozen_member_is_named_even_if_it_was_declared_dead_during_the_round():
    host = ScriptedHost("fixed", steps=1, delay=0)
    host.result = {"causes": (Cause(Code.SILENT, "", 5), Cause(Code.SILENT, "", 6), Cause(Code.FAR_OUT, "", 1))}
    host.train()
    assert host.codes == ["left_out"] * 2


def test_round_whose_message_is_stuck_behind_a_collective_counts_as_not_begun():
    host = host_in_collective()
    host.sent_at_s = math.inf
    assert ask(host, 0, 5, 3) == (7, 0.0, 0)
    assert host.own_member.is_paused


def test_only_the_first_lag_after_a_collective_is_forgiven_and_lacking_steps_add_up():
    host = host_in_collective()
    ask(host, 1, 10, 3)
    assert ask(host, 1, 11, 3).step == 11
    host.called_round = 1
    host.train()
    host.agreed = {"step": 19}
    host.train(12)
    assert host.begun == [5, 8, 13, 20]


def test_question_has_the_lacking_steps_and_the_counts_around_each_mean():
    host = ScriptedHost("fixed", steps=2, delay=1)
    for count in range(1, 6):
        host.num_collectives, host.result = count, {"outcome": "failed" if count == 5 else "averaged"}
        host.train()
    host.num_collectives = 6
    ask(host, 2, 8, 5)
    host.pacer.equal_steps.ask(host.view.members[0], 5)
    assert from_wire(Question, host.notes[-1].removeprefix(NOTE_PREFIX + b"?"))[1:] == (8, 6, ((0, 2, 3),))


def test_next_missing_member_gets_time_to_say_that_it_is_only_slow():
    host = waiting_host()
    watch = GroupmateWatch(GossipConfig(max_pause_s=20), host, host.pacer.timer, host.pacer.equal_steps, 40)
    first, second = host.view.members
    assert [watch.deadline_s(first, 0), watch.deadline_s(second, 19.5)] == [20, 21.5]
    host.pacer.equal_steps.answers["C"] = Answer(3, 1.0)
    assert watch.deadline_s(second, 20) == 39


def test_round_without_a_group_keeps_the_steps_of_the_next():
    host = ScriptedHost("fixed", steps=5, delay=0)
    host.called_round, host.result = 1, {"outcome": "alone", "plan": None}
    host.train(10)
    assert host.begun == [5, 10]


def test_after_one_long_pause_a_peer_is_awaited_only_briefly():
    host = ScriptedHost("fixed", steps=5)
    host.num_long_pauses, host.called_round = 1, 14
    host.train()
    assert (host.own_member.max_pause_s, host.own_member.is_paused, host.begun, host.codes) == (
        2.0,
        False,
        [1],
        ["catching_up"],
    )
    host.called_round = 15
    host.train(5)
    assert host.begun == [1, 6]


def test_counts_begin_when_the_initial_peers_have_met():
    host = waiting_host()
    host.num_collectives = 6
    host.pacer.start(39)
    host.num_collectives = 8
    host.train()
    assert from_wire(Question, host.notes[0].removeprefix(NOTE_PREFIX + b"?")) == Question(0, 40, 2, ())


@pytest.mark.parametrize(("theirs", "offset"), [((11, 14), 0), ((8, 10), 0), ((15, 16), -2), ((5, 7), 3)])
def test_rounds_at_different_places_of_the_script_prove_no_offset_while_they_overlap(theirs, offset):
    history = CollectiveHistory()
    history.record_round(RoundCounts(0, 10, 13), (0, 1))
    assert history.offset_from([RoundCounts(0, *theirs), RoundCounts(1, 99, 99)]) == offset


def test_question_has_the_latest_rounds_with_that_member():
    history = CollectiveHistory()
    for round in range(12):
        history.record_round(RoundCounts(round, 0, 0), (0, 1 + round % 2))
    assert [each.round for each in history.rounds_with(1)] == [4, 6, 8, 10]


@pytest.mark.parametrize("payload", [b"?", b"=\xff", b"?" + to_wire((0, 2**60, 0, ())), b"x"])
def test_malformed_note_is_dropped(payload):
    host = host_in_collective()
    host.pacer.equal_steps.on_note("B", NOTE_PREFIX + payload)
    assert (host.notes, host.pacer.equal_steps.answers) == ([], {})
