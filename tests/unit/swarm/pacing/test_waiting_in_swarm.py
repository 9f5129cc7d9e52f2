"""The real pacer and protocol in a simulated swarm. `benchmarks/simulation.py` draws 2,000 such runs."""

import pytest

from benchmarks.support.waiting_faults import MAX_PAUSE_S, Fault, Scenario, ScriptedRun, draw_scenario
from ray_gossip.events.causes import Code, cause_codes

PACES = [{}, {"steps": 4}, {"steps": 1, "delay": 0}, {"steps": 4, "delay": 2}]


def run(**fields):
    ended = ScriptedRun(Scenario(**fields))
    assert ended.find_errors() == []
    return ended


def num_incomplete(peer):
    return sum(Code.IS_DONE not in cause_codes(each.causes) for each in peer.rounds if each.causes)


@pytest.mark.thorough
@pytest.mark.parametrize("seeds", [range(12), pytest.param(range(12, 300), marks=pytest.mark.slow)], ids=str)
def test_drawn_runs_end_in_time_and_leave_nobody_out_silently(seeds):
    errors = {seed: ScriptedRun(draw_scenario(seed), seed=seed).find_errors() for seed in seeds}
    assert {seed: found for seed, found in errors.items() if found} == {}


@pytest.mark.thorough
@pytest.mark.parametrize("schedule", ["grid", "ring", "random"])
def test_groups_and_means_of_a_fixed_pace_do_not_depend_on_speeds(schedule):
    def outcome(step_s):
        peers = run(gossip={"steps": 4, "delay": 1, "group_size": 2, "schedule": schedule}, step_s=step_s).peers
        return [[(each.round, each.local_step, each.group) for each in peer.rounds] for peer in peers]

    assert outcome((0.1,) * 8) == outcome((0.1,) * 7 + (2.5,))


@pytest.mark.parametrize("backend", ["gloo", "nccl"])
@pytest.mark.parametrize("gossip", PACES, ids=str)
def test_skipped_steps_beside_a_reduced_loss_cost_neither_time_nor_a_round(gossip, backend):
    skipped = frozenset((1, batch) for batch in (5, 6, 7, 8, 9, 20))
    ended = run(gossip=gossip, backend=backend, reduces_loss=True, skipped=skipped)
    assert ended.longest_wait_s < 0.5
    assert [*map(num_incomplete, ended.peers)] == [0, 0]


@pytest.mark.parametrize("share", ["fixed", "shared"])
@pytest.mark.parametrize("gossip", PACES, ids=str)
def test_barrier_after_uneven_data_costs_nothing(gossip, share):
    ended = run(gossip=gossip, share=share, step_s=(0.2,) * 3, backend="gloo", num_batches=30, short_data={2: 20})
    assert ended.longest_wait_s < 0.5


def test_barrier_of_files_costs_the_long_wait_once_however_many_peers_are_in_it():
    ended = run(gossip={"steps": 2}, step_s=(0.2,) * 4, backend="files", short_data={1: 8, 2: 8, 3: 8})
    assert MAX_PAUSE_S < ended.simulation.now < 2 * MAX_PAUSE_S


def test_others_keep_their_delay_while_a_peer_hangs():
    ended = run(gossip={"steps": 2, "delay": 0}, step_s=(0.2,) * 3, faults=(Fault("pause", 2, 3, 100.0),))
    assert {(each.group, each.delay) for each in ended.peers[0].rounds[-8:]} == {((0, 1), 0)}


def test_silent_death_costs_a_few_seconds():
    ended = run(gossip={"steps": 4, "delay": 0}, step_s=(0.2,) * 3, faults=(Fault("freeze", 2, 0, 100.0),))
    assert ended.longest_wait_s < 7


def test_fast_guest_averages_with_peers_that_keep_equal_steps():
    ended = run(gossip={"steps": 4}, step_s=(0.3, 1.0), num_epochs=6, faults=(Fault("guest", 0, 5),))
    guest = ended.simulation.living[-1]
    assert {each.group for each in guest.rounds} == {(0, 1, 2)}
    assert ended.notice_codes == set()
