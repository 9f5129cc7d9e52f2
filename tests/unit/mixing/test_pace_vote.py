"""A peer's vote on whether steps wait for their round, on a simulated link."""

import itertools

import pytest

from ray_gossip.mixing.pace import Pace, PaceChoices
from ray_gossip.mixing.pace_vote import PaceVoter, RoundCost

STEP_S, WORK_S = 0.1, 0.002


def votes(bit_steps, *, groupmate_steps=0.0, num_peers=4, has_gain=True, machine_s=0.0, slowest_work_s=0.0, voter=None):
    """Returns the votes after 2,000 rounds that follow them.

    Args:
        bit_steps: how long a round takes for each bit.
        groupmate_steps: how long a step that waits also waits for the others.
    """
    voter, found = voter or PaceVoter(), []
    for _ in range(2000):
        wait_steps = voter.pace.bits * bit_steps + groupmate_steps if voter.pace.bits else bit_steps
        cost = RoundCost(
            voter.pace, wait_steps * STEP_S, STEP_S, 0.0, WORK_S, machine_s, slowest_work_s, bit_steps * STEP_S
        )
        voter.record_round(cost, PaceChoices(num_peers, 16, has_gain, False))
        found.append(voter.pace.bits)
    return found


@pytest.mark.parametrize(("bit_steps", "bits"), [(0.001, 8), (0.03, 4), (0.1, 2), (0.6, 0), (10, 0)])
def test_steps_wait_for_as_many_bits_as_the_link_allows(bit_steps, bits):
    assert set(votes(bit_steps, num_peers=16)[20:]) == {bits}


@pytest.mark.parametrize(("num_peers", "is_waiting"), [(4, False), (64, True)])
def test_waiting_is_worth_more_with_many_peers(num_peers, is_waiting):
    assert bool(votes(0.1, num_peers=num_peers)[-1]) == is_waiting


def test_late_means_cost_adam_much_more_than_sgd_only_if_they_are_too_rare_for_the_gain():
    adam, sgd = (PaceChoices(8, 16, has_gain, False) for has_gain in (True, False))
    assert adam.samples_if_late(1) < 1.1 * sgd.samples_if_late(1)
    assert adam.samples_if_late(4) > 1.25 * sgd.samples_if_late(4)


def test_waiting_is_free_while_other_peers_use_the_cores():
    assert votes(0.003, groupmate_steps=1.0, machine_s=3 * STEP_S)[-1] == 8


def test_swarm_seldom_tries_again_what_has_proved_too_costly_but_finds_out_when_that_changes():
    voter = PaceVoter()
    assert sum(map(bool, votes(0.003, groupmate_steps=3.0, voter=voter))) < 60
    assert votes(0.003, voter=voter)[-1] == 8


@pytest.mark.parametrize(("slowest_work_s", "bits"), [(WORK_S, 8), (3 * STEP_S, 0)])
def test_swarm_does_not_try_waiting_if_member_cannot_afford_round_at_every_step(slowest_work_s, bits):
    assert set(votes(0.003, slowest_work_s=slowest_work_s)[1:]) == {bits}


def test_faster_link_never_makes_steps_wait_for_fewer_bits():
    for num_peers, has_gain in itertools.product([2, 4, 16, 1000], [True, False]):
        options = {"step_s": 1.0, "work_s": 0.05, "interval": 1}
        choices = PaceChoices(num_peers, 16, has_gain, False)
        found = [
            choices.choose({pace: pace.bits / 1.2**rate for pace in choices.waiting_paces()}, **options).bits
            for rate in range(40)
        ]
        assert found == sorted(found)
        assert (found[0], found[-1]) == (0, 8 if has_gain else 4)


@pytest.mark.parametrize(("is_skewed", "bit_s", "bits"), [(False, 0.01, 4), (True, 0.01, 8), (True, 1.0, 0)])
def test_skewed_shards_get_eight_bits_unless_the_link_is_slow(is_skewed, bit_s, bits):
    choices = PaceChoices(8, 8, has_gain=False, has_fixed_bits=False, has_skewed_shards=is_skewed)
    wait_s = {pace: pace.bits * bit_s for pace in choices.waiting_paces()}
    assert choices.choose(wait_s, step_s=1.0, work_s=0.0, interval=1).bits == bits


def test_samples_are_those_of_the_protocols_table():
    adam, sgd = (PaceChoices(1000, 4, has_gain, False) for has_gain in (True, False))
    found = [adam.samples_if_waiting(Pace(8)), sgd.samples_if_waiting(Pace(2)), sgd.samples_if_late(3)]
    assert found == pytest.approx([0.98 * 16**0.1, 1.08, 64**0.07 * 3**0.1])
    assert adam.samples_if_late(1) == pytest.approx(16**0.1 * 64**0.1)
    assert adam._replace(has_fixed_bits=True).waiting_paces() == [Pace(4)]


@pytest.mark.parametrize(
    ("wait_s", "work_s", "interval", "bits"), [(0.2, 0.0, 1, 0), (0.2, 0.0, 8, 4), (0.2, 0.5, 8, 0), (0.05, 0.5, 1, 4)]
)
def test_rare_late_rounds_save_work_but_cost_samples(wait_s, work_s, interval, bits):
    choices = PaceChoices(4, 16, False, True)
    assert choices.choose({Pace(4): wait_s}, step_s=1.0, work_s=work_s, interval=interval).bits == bits


def test_vote_keeps_a_pace_that_is_slightly_worse_and_ignores_single_long_waits():
    voter = PaceVoter()
    assert votes(0.001, has_gain=False, voter=voter)[-1] == 4
    for wait_steps in [0.115] * 30 + [50.0, 0.115]:  # late means cost 10.2 % more samples
        cost = RoundCost(Pace(4), wait_steps * STEP_S, STEP_S, 0.0, WORK_S, 0.0, 0.0, 0.0)
        voter.record_round(cost, PaceChoices(4, 16, False, True))
        assert voter.pace.bits == 4


def test_pause_after_a_costly_trial_doubles_unless_waiting_has_worked_for_long():
    voter = PaceVoter()
    for _ in range(2):
        found = votes(0.003, groupmate_steps=3.0, voter=voter)
        runs = [(is_waiting, len([*rounds])) for is_waiting, rounds in itertools.groupby(map(bool, found))]
        assert [length for is_waiting, length in runs[1:] if not is_waiting][:3] == [65, 129, 257]
        assert {length for is_waiting, length in runs[1:] if is_waiting} == {8}
        assert all((votes(0.003, voter=voter) + votes(0.003, voter=voter))[-200:])


def vote_after(*costs):
    voter = PaceVoter()
    for fields in costs:
        cost = RoundCost(Pace(), 0.0, STEP_S, 0.0, 0.0, 0.0, 0.0, 0.0)._replace(**fields)
        voter.record_round(cost, PaceChoices(4, 16, False, True))
    return voter.pace.bits


def test_late_rounds_count_with_their_fastest_allreduce_and_without_waits_for_a_core():
    assert vote_after({"wait_s": 0.002}) == 0, "one round is too few"
    assert vote_after({"wait_s": 0.1}, {"wait_s": 0.002}, {"wait_s": 0.1}) == 4
    assert vote_after(*[{"wait_s": 0.002, "core_wait_s": 0.05}] * 2) == 0
    assert vote_after(*[{"work_s": 0.02, "slowest_work_s": 0.02}] * 2) == 4


def test_wait_for_eight_bits_does_not_count_against_four():
    assert vote_after(*[{"pace": Pace(8), "wait_s": 0.016, "bit_s": 0.002}] * 8) == 4
    assert vote_after(*[{"pace": Pace(4), "wait_s": 0.016, "bit_s": 0.002}] * 8) == 0
