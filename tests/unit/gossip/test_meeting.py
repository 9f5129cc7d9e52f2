"""A meeting at its leader, with coroutines in place of RPCs and in simulated time."""

import asyncio

import pytest
from ray_gossip.gossip.group_meeting import CALL_S, PROBE_S, Arrival, GroupMeeting, ProbeAnswer

from ray_gossip.events.causes import Cause, Code
from tests.unit.simulated_swarm import simulate, simulated

pytestmark = [pytest.mark.timeout(20), pytest.mark.usefixtures("uvloop_policy")]

NEVER = 60.0
GROUP = frozenset("ABC")


UNREACHABLE, DISK_FULL = Cause(Code.UNREACHABLE), Cause(Code.OTHER, "its disk is full")
PATIENT = Arrival(wait_s=NEVER)


async def coming(peer_id, calls):
    """A probe to which every member answers that it is coming."""
    return ProbeAnswer()


class Probe:
    """A probe that returns the given causes and records who was asked and who was called."""

    def __init__(self, **reasons):
        self.reasons, self.asked, self.called = reasons, set(), set()

    async def __call__(self, peer_id, calls):
        (self.called if calls else self.asked).add(peer_id)
        return ProbeAnswer(self.reasons.get(peer_id))


def attending(meeting, *peer_ids, arrival=PATIENT):
    return [asyncio.create_task(meeting.attend(peer_id, arrival)) for peer_id in peer_ids]


async def others_of(meeting):
    """Returns the tasks that are still running after the event loop has had time to end them."""
    for _ in range(10):
        await asyncio.sleep(0)
    return asyncio.all_tasks() - {asyncio.current_task()}


@simulated
async def test_full_meeting_ends_immediately_with_same_result_for_all():
    meeting = GroupMeeting(GROUP, coming, NEVER)
    results = await asyncio.gather(*attending(meeting, "A", "B", "C"))
    assert meeting.age_s == 0
    assert results[0] == results[1] == results[2]
    assert sorted(results[0].present) == ["A", "B", "C"]
    assert results[0].absent == {}
    assert not await others_of(meeting)


@simulated
async def test_each_meeting_has_unique_id_and_random_member_order():
    found = [(await asyncio.gather(*attending(GroupMeeting(GROUP, coming, NEVER), *"ABC")))[0] for _ in range(50)]
    assert len({result.group_id for result in found}) == 50
    assert len({result.present for result in found}) > 3


@simulated
async def test_meeting_ends_when_all_members_leave():
    meeting = GroupMeeting(frozenset("AB"), coming, NEVER)
    (attending_,) = attending(meeting, "A", arrival=Arrival(due_in_s=1e7, wait_s=NEVER))
    await asyncio.sleep(0)
    attending_.cancel()
    assert not await others_of(meeting)
    assert (meeting.is_abandoned, meeting.has_ended) == (True, True)


async def hangs(peer_id, calls):
    await asyncio.sleep(NEVER)


async def fails(peer_id, calls):
    raise RuntimeError("a bug, or nonsense from the network")


@pytest.mark.parametrize(
    ("probe", "limits", "lasts_s", "reason"),
    [
        (coming, {"wait_s": 0.6}, 0.6, Code.TOO_LATE),
        (hangs, {"wait_s": 0.6}, 0.6, Code.SILENT),
        (fails, {"wait_s": 0.6}, 0.6, Code.SILENT),
        (Probe(C=UNREACHABLE), {"wait_s": NEVER}, 0.0, Code.UNREACHABLE),
        (Probe(C=UNREACHABLE), {"wait_s": NEVER, "restart_wait_s": 0.6}, 0.6, Code.UNREACHABLE),  # it may come back
    ],
    ids=["busy", "hangs", "fails", "dead", "dead in a final meeting"],
)
def test_meeting_waits_for_missing_member_until_timeout_unless_dead(probe, limits, lasts_s, reason):
    async def test():
        meeting = GroupMeeting(GROUP, probe, **limits)
        result, _ = await asyncio.gather(*attending(meeting, "A", "B"))
        assert lasts_s <= meeting.age_s < lasts_s + 2 * PROBE_S
        assert sorted(result.present) == ["A", "B"]
        assert result.absent.keys() == {"C"}
        assert result.absent["C"].code is reason
        assert await meeting.attend("C", PATIENT) == result, "a late member gets the same result"
        assert not await others_of(meeting)

    simulate(test())


@simulated
async def test_final_meeting_waits_for_restarting_members():
    probe = Probe(C=UNREACHABLE)
    meeting = GroupMeeting(GROUP, probe, NEVER, restart_wait_s=NEVER)
    first, second = attending(meeting, "A", "B")
    await asyncio.sleep(2 * PROBE_S)
    second.cancel()  # its network process dies too
    probe.reasons["B"] = UNREACHABLE
    await asyncio.sleep(2 * PROBE_S)
    assert not meeting.has_ended
    probe.reasons.clear()
    back = attending(meeting, "B", "C")
    assert sorted((await first).present) == ["A", "B", "C"]
    assert (await asyncio.gather(*back))[0].absent == {}


@simulated
async def test_member_arriving_while_its_reachability_is_checked_counts_as_present():
    async def slow(peer_id, calls):
        arrival = asyncio.create_task(meeting.attend("C", PATIENT))
        await asyncio.sleep(0.05)
        await arrival
        return ProbeAnswer(UNREACHABLE)

    meeting = GroupMeeting(GROUP, slow, NEVER)
    result, _ = await asyncio.gather(*attending(meeting, "A", "B"))
    assert sorted(result.present) == ["A", "B", "C"]
    assert result.absent == {}


@simulated
async def test_meeting_does_not_wait_for_member_that_opts_out():
    meeting = GroupMeeting(GROUP, coming, NEVER)
    tasks = [asyncio.create_task(meeting.attend(name, Arrival(reference_id=ord(name), wait_s=NEVER))) for name in "AB"]
    excused = await meeting.attend("C", Arrival(skip_cause=DISK_FULL, reference_id=11, wait_s=NEVER))
    assert meeting.age_s < PROBE_S
    for result in (excused, *await asyncio.gather(*tasks)):
        assert sorted(result.present) == ["A", "B"]
        assert result.absent == {"C": DISK_FULL}
        assert result.reference_ids == {ord("A"), ord("B")}


@simulated
async def test_unreachable_member_may_still_arrive_before_meeting_ends():
    probe = Probe(C=UNREACHABLE)
    meeting = GroupMeeting(GROUP, probe, NEVER)
    (first,) = attending(meeting, "A")
    await asyncio.sleep(1.5 * PROBE_S)
    assert meeting.absent == {"C": UNREACHABLE}
    results = await asyncio.gather(first, *attending(meeting, "C", "B"))
    assert sorted(results[0].present) == ["A", "B", "C"]


@simulated
async def test_member_that_cancels_counts_as_absent():
    meeting = GroupMeeting(GROUP, coming, NEVER)
    first, impatient = attending(meeting, "A", "B")
    await asyncio.sleep(0)
    impatient.cancel()
    await asyncio.wait([impatient])
    assert (await meeting.attend("C", PATIENT)).absent == {"B": Cause(Code.DID_NOT_WAIT)}
    assert sorted((await first).present) == ["A", "C"]


@simulated
async def test_peer_outside_group_is_rejected():
    meeting = GroupMeeting(GROUP, coming, NEVER)
    with pytest.raises(ValueError, match="Mallory is not in this group"):
        await meeting.attend("Mallory", PATIENT)
    assert not meeting.arrived
    results = await asyncio.gather(*attending(meeting, "A", "B", "C"))
    assert sorted(results[0].present) == ["A", "B", "C"]


@simulated
async def test_meeting_ends_at_shortest_member_timeout():
    meeting = GroupMeeting(GROUP, coming, NEVER)
    patient, impatient = *attending(meeting, "A"), *attending(meeting, "B", arrival=Arrival(wait_s=0.4))
    await asyncio.wait([patient, impatient])
    assert 0.4 <= meeting.age_s < 0.4 + CALL_S + PROBE_S
    assert sorted((await patient).present) == ["A", "B"]


@simulated
async def test_peer_arriving_early_does_not_summon_group_until_round_is_due():
    probe = Probe()
    meeting = GroupMeeting(GROUP, probe, NEVER)
    ahead = attending(meeting, "A", arrival=Arrival(due_in_s=0.8, wait_s=NEVER))
    await asyncio.sleep(0.5)
    assert (probe.asked, probe.called) == ({"B", "C"}, set())
    await asyncio.sleep(0.5)
    assert probe.called == {"B", "C"}
    await asyncio.gather(*ahead, *attending(meeting, "B", "C"))


@simulated
async def test_final_meeting_waits_for_unresponsive_member():
    said = iter(2 * [Cause(Code.SILENT)])

    async def probe(peer_id, calls):
        return ProbeAnswer(next(said, None))

    meeting = GroupMeeting(frozenset("AB"), probe, 60.0, restart_wait_s=60.0)
    first = asyncio.create_task(meeting.attend("A", PATIENT))
    await asyncio.sleep(3 * PROBE_S)
    assert (await meeting.attend("B", PATIENT)).present == (await first).present
    assert not (await first).absent


@simulated
async def test_meeting_result_reports_latest_round_of_absent_members():
    async def later(peer_id, calls):
        return ProbeAnswer(Cause(Code.AHEAD), {"B": 7, "C": 9}[peer_id])

    result = await GroupMeeting(GROUP, later, NEVER).attend("A", PATIENT)
    assert (result.present, result.latest_absent_round) == (("A",), 9)


@simulated
async def test_meeting_ends_empty_if_only_attendee_opts_out():
    result = await GroupMeeting(GROUP, coming, wait_s=0.3).attend("A", Arrival(skip_cause=DISK_FULL, wait_s=NEVER))
    assert (result.present, result.absent.keys()) == ((), GROUP)
