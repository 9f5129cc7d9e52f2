"""Scenarios in which the search has found a fault. They are written out, so that a change of the draw keeps them."""

import pytest

from benchmarks.support.search.invariants import find_violations
from benchmarks.support.search.run import Run
from benchmarks.support.search.scenarios import Event, Scenario
from benchmarks.support.simulation.runner import simulate

pytestmark = pytest.mark.slow


def violations(scenario, *, seed):
    return simulate(lambda: find_violations(Run(scenario)), seed=seed)


def test_joiners_that_count_dead_members_do_not_dilute_the_work_of_the_last_founder():
    events = (
        Event("replacement", "majority", "download", 9.3, 25.0, victims=(2, 7, 0, 4, 5, 3, 6)),
        Event("cut", "majority", "download", 12.42, 25.0, victims=(1,)),
    )
    settings = {"message": "2bit", "pace": "exact rounds", "optimizer": "Adam", "links": "slow", "latency": "far"}
    scenario = Scenario(peers=8, events=events, steps_s=(1.04,) * 8, slow_mbit_per_s=4.0, **settings)
    assert violations(scenario, seed=153) == []


def test_joiner_skips_steps_before_its_first_round():
    events = (
        Event("replacement", "majority", "any", 9.58, 8.0, victims=(0, 3, 4, 1, 2), with_machine=True),
        Event("rewind", "majority", "any", 23.87, 25.0, victims=(3, 4, 0, 2, 1)),
    )
    settings = {"alpha": 0.5, "message": "low rank", "pace": "interval", "links": "slow", "latency": "far"}
    scenario = Scenario(peers=6, events=events, steps_s=(0.78,) * 6, slow_mbit_per_s=0.8, **settings)
    assert violations(scenario, seed=505) == []


def test_side_that_hears_of_the_end_of_an_equal_side_does_not_report_averaged():
    events = (
        Event("cut", "minority", "last messages", 8.21, 25.0, victims=(1, 0)),
        Event("rewind", "one", "any", 9.04, 25.0, victims=(3,)),
    )
    settings = {"pace": "delay", "work": "equal steps", "optimizer": "Adam", "speeds": 10}
    scenario = Scenario(peers=4, events=events, steps_s=(0.087, 0.071, 0.52, 0.052), **settings)
    assert violations(scenario, seed=467) == []


def test_slow_peer_that_was_outdated_counts_again_on_a_slow_link():
    events = (Event("freeze", "one", "any", 6.9, 15.0, victims=(2,)),)
    scenario = Scenario(speeds=10, links="slow", events=events, steps_s=(0.2, 0.2, 2.0), slow_mbit_per_s=0.25)
    assert violations(scenario._replace(duration_s=90.0), seed=1) == []


def test_slow_peers_in_listed_groups_also_send_to_their_fast_groupmate():
    settings = {"groups": "listed", "optimizer": "Adam", "speeds": 10, "links": "slow", "slow_mbit_per_s": 0.25}
    events = (
        Event("join", "minority", "any", 10.71, 8.0, victims=(2, 4)),
        Event("cut of a pair", "majority", "last messages", 11.3, 8.0, victims=(1, 4, 2, 3)),
        Event("evaluation", "majority", "any", 12.03, 8.0, victims=(4, 2, 3)),
    )
    scenario = Scenario(peers=5, events=events, steps_s=(2.055, 0.206, 0.452, 0.69, 1.505), **settings)
    assert violations(scenario, seed=1163) == []


def test_peer_reports_training_that_it_has_shared_only_with_an_outdated_one():
    events = (
        Event("freeze", "majority", "download", 4.7, 15.0, victims=(0, 3, 1)),
        Event("replacement", "founder", "end", 12.33, 8.0, victims=(0,), with_machine=True),
        Event("death", "minority", "any", 16.95, 8.0, victims=(3, 0), with_machine=True),
    )
    settings = {"groups": "grid", "message": "float32", "speeds": 3, "links": "slow", "latency": "far"}
    scenario = Scenario(peers=4, events=events, steps_s=(0.901, 0.3, 0.445, 0.895), slow_mbit_per_s=4.0, **settings)
    assert violations(scenario, seed=1175) == []


def test_founder_that_is_cut_off_before_its_first_gradients_reports_what_it_drops():
    events = (Event("cut", "majority", "start", 9.96, 25.0, victims=(2, 0)),)
    scenario = Scenario(mode="gradients", work="equal steps", links="unequal", events=events, steps_s=(0.39,) * 3)
    assert violations(scenario._replace(slow_mbit_per_s=4.0), seed=1192) == []


def test_sleepers_that_repeat_old_rounds_do_not_dilute_the_work_of_the_peer_that_stayed_awake():
    events = (
        Event("freeze", "minority", "any", 17.2, 8.0, victims=(2, 1)),
        Event("freeze", "majority", "download", 21.44, 25.0, victims=(2, 0, 1)),
    )
    settings = {"message": "2bit", "pace": "interval", "links": "changing", "slow_mbit_per_s": 4.0}
    assert violations(Scenario(peers=4, events=events, steps_s=(0.52,) * 4, **settings), seed=780) == []


def test_outdated_peer_that_has_missed_no_mean_of_low_rank_counts_again():
    events = (
        Event("freeze", "one", "any", 17.44, 15.0, victims=(3,)),
        Event("broken connection", "founder", "last messages", 22.02, 25.0, victims=(0,)),
        Event("cut", "one", "any", 32.44, 5.0, victims=(3,)),
    )
    settings = {"groups": "grid", "minimum": "set", "message": "low rank", "work": "equal steps", "latency": "far"}
    scenario = Scenario(peers=5, speeds=3, events=events, steps_s=(0.217, 0.458, 0.396, 0.65, 0.596), **settings)
    assert violations(scenario, seed=867) == []


def test_sleep_within_the_first_steps_does_not_count_as_training():
    events = (Event("freeze", "one", "start", 15.86, 8.0, victims=(0,)),)
    assert violations(Scenario(peers=2, message="4bit", events=events, steps_s=(0.3, 0.3)), seed=387) == []


def test_peer_that_downloads_a_new_generation_averages_its_gradients_with_the_donors():
    events = (
        Event("freeze", "minority", "any", 6.26, 25.0, victims=(1,)),
        Event("cut", "minority", "any", 8.25, 15.0, victims=(1,)),
        Event("rewind", "majority", "any", 18.18, 8.0, victims=(0, 2)),
        Event("cut", "minority", "any", 31.26, 2.0, victims=(1,)),
    )
    settings = {"mode": "gradients", "optimizer": "Adam", "speeds": 3, "links": "slow", "slow_mbit_per_s": 4.0}
    assert violations(Scenario(events=events, steps_s=(0.39, 0.153, 0.13), **settings), seed=926) == []


def test_sleeper_that_waits_for_a_dead_groupmate_counts_only_its_own_time():
    events = (
        Event("freeze", "minority", "any", 10.88, 25.0, victims=(0, 2)),
        Event("death", "one", "any", 15.06, 8.0, victims=(1,), with_machine=True),
        Event("cut", "minority", "any", 35.88, 2.0, victims=(0, 2)),
    )
    settings = {"groups": "changing", "message": "2bit", "work": "equal steps", "optimizer": "Adam", "latency": "far"}
    scenario = Scenario(peers=4, links="unequal", events=events, steps_s=(0.52,) * 4, slow_mbit_per_s=4.0, **settings)
    assert violations(scenario, seed=1204) == []


def test_fast_peer_of_a_resumed_ring_does_not_outdate_all_others():
    settings = {"groups": "listed", "minimum": "set", "message": "low rank", "pace": "exact rounds", "links": "slow"}
    events = (Event("resume", "founder", "any", 14.53, 2.0, victims=(0,)),)
    steps_s = (1.594, 0.834, 2.096, 3.289, 2.163, 0.329, 0.791, 1.219)
    scenario = Scenario(peers=8, optimizer="Adam", speeds=10, events=events, steps_s=steps_s, **settings)
    assert violations(scenario._replace(slow_mbit_per_s=0.8), seed=1212) == []


def test_peer_that_joins_before_the_first_round_does_not_replace_the_model_by_a_load():
    events = (Event("load", "founder", "start", 20.66, 25.0, victims=(0,)),)
    settings = {"groups": "listed", "message": "8bit", "pace": "outer momentum", "latency": "far"}
    assert violations(Scenario(peers=5, events=events, steps_s=(0.65,) * 5, **settings), seed=1499) == []


def test_joiner_keeps_the_pace_of_peers_with_equal_steps():
    events = (Event("join", "one", "any", 10.0, 2.0, victims=(0,)),)
    scenario = Scenario(work="equal steps", speeds=3, events=events, steps_s=(0.35, 0.6, 1.05))
    assert violations(scenario, seed=1368) == []


def test_side_that_ends_later_counts_the_outdated_members_of_the_other_side():
    events = (
        Event("load", "minority", "any", 11.86, 25.0, victims=(1, 0)),
        Event("cut", "majority", "end", 21.78, 25.0, victims=(1, 3, 0)),
        Event("broken connection", "one", "catching up", 23.06, 8.0, victims=(3,)),
    )
    settings = {"groups": "listed", "message": "8bit", "work": "equal steps", "optimizer": "Adam", "latency": "far"}
    scenario = Scenario(peers=4, speeds=10, events=events, steps_s=(0.193, 0.52, 0.054, 0.052), **settings)
    assert violations(scenario._replace(links="slow", slow_mbit_per_s=4.0), seed=1735) == []


@pytest.mark.parametrize("pace", ["auto", "interval"])
def test_final_average_waits_for_peers_that_have_lost_their_equal_steps(pace):
    events = (
        Event("cut", "one", "download", 4.84, 15.0, victims=(1,)),
        Event("join", "one", "catching up", 9.25, 25.0, victims=(2,)),
    )
    settings = {"groups": "listed", "work": "equal steps", "speeds": 10, "links": "unequal", "slow_mbit_per_s": 0.25}
    scenario = Scenario(peers=4, pace=pace, events=events, steps_s=(0.052, 0.52, 0.351, 0.148), **settings)
    assert violations(scenario, seed=1590) == []


def test_rounds_with_a_fixed_delay_do_not_wait_for_a_peer_that_has_no_more_work():
    events = (
        Event("freeze", "majority", "any", 18.27, 15.0, victims=(1,)),
        Event("replacement", "founder", "last messages", 23.23, 2.0, victims=(0,)),
        Event("cut", "majority", "any", 33.27, 5.0, victims=(1,)),
    )
    settings = {"minimum": "set", "pace": "delay", "links": "changing", "slow_mbit_per_s": 4.0}
    assert violations(Scenario(peers=2, events=events, steps_s=(0.3, 0.3), **settings), seed=1823) == []


def test_sleepers_do_not_take_the_end_of_the_others_for_a_crash():
    events = (Event("freeze", "minority", "any", 10.94, 25.0, victims=(1, 2)),)
    settings = {"message": "low rank", "pace": "interval", "work": "equal steps", "speeds": 10}
    assert (
        violations(Scenario(peers=4, events=events, steps_s=(0.052, 0.52, 0.141, 0.147), **settings), seed=2252) == []
    )


def test_survivors_soon_notice_the_death_of_whole_groups():
    events = (
        Event("freeze", "one", "start", 5.61, 25.0, victims=(1,)),
        Event("broken connection", "minority", "download", 10.25, 2.0, victims=(7, 2, 1, 0)),
        Event("death", "majority", "catching up", 10.28, 25.0, victims=(5, 4, 6, 3, 0, 7, 1), with_machine=True),
    )
    settings = {"groups": "grid", "pace": "delay", "work": "equal steps", "optimizer": "Adam"}
    assert violations(Scenario(peers=8, events=events, steps_s=(1.04,) * 8, **settings), seed=2144) == []


def test_peers_that_have_averaged_only_with_each_other_report_what_the_final_average_drops():
    events = (
        Event("replacement", "minority", "last messages", 10.4, 25.0, victims=(3, 1, 11, 9, 2, 4)),
        Event("cut", "majority", "any", 17.57, 2.0, victims=(3, 9, 5, 10, 8, 2, 1, 0, 6, 4)),
    )
    settings = {"groups": "grid", "minimum": "set", "message": "low rank", "work": "equal steps", "links": "changing"}
    steps_s = (0.172, 1.56, 0.156, 0.289, 0.919, 0.258, 0.29, 0.212, 0.696, 0.446, 0.64, 0.331)
    scenario = Scenario(peers=12, speeds=10, events=events, steps_s=steps_s, slow_mbit_per_s=0.8, **settings)
    assert violations(scenario, seed=2554) == []


def test_joiner_gains_no_worth_from_a_round_that_stalls():
    events = (
        Event("cut", "one", "download", 6.37, 25.0, victims=(1,)),
        Event("freeze", "founder", "download", 13.38, 25.0, victims=(0,)),
        Event("dead network process", "one", "download", 23.65, 8.0, victims=(0,)),
    )
    settings = {"groups": "changing", "message": "fragments", "pace": "outer momentum", "links": "slow"}
    scenario = Scenario(peers=4, events=events, steps_s=(0.52,) * 4, slow_mbit_per_s=4.0, **settings)
    assert violations(scenario, seed=186) == []


def test_peer_reports_dropped_training_that_only_a_listener_had_received():
    events = (
        Event("cut", "majority", "catching up", 9.26, 25.0, victims=(5, 2, 3, 0, 4)),
        Event("death", "minority", "last messages", 19.4, 8.0, victims=(4, 2, 0)),
    )
    settings = {"minimum": "set", "optimizer": "Adam", "speeds": 10, "links": "slow", "slow_mbit_per_s": 0.8}
    scenario = Scenario(peers=6, events=events, steps_s=(1.677, 0.738, 0.247, 2.035, 2.467, 0.504), **settings)
    assert violations(scenario, seed=3379) == []


def test_peer_reports_dropped_training_of_which_low_rank_had_sent_little():
    events = (Event("cut of a pair", "founder", "any", 8.18, 25.0, victims=(0,)),)
    settings = {"message": "low rank", "pace": "delay", "work": "equal steps", "links": "changing", "latency": "far"}
    scenario = Scenario(peers=2, speeds=3, events=events, steps_s=(0.3, 0.1), slow_mbit_per_s=0.25, **settings)
    assert violations(scenario, seed=3838) == []


def test_chain_stays_connected_through_a_peer_that_waits_for_a_very_slow_one():
    events = (Event("death", "minority", "any", 22.01, 8.0, victims=(4, 0, 3, 5)),)
    settings = {"groups": "listed", "message": "2bit", "optimizer": "Adam", "speeds": 10}
    steps_s = (1.054, 0.828, 0.329, 0.472, 0.483, 0.891, 0.378, 3.289)
    assert violations(Scenario(peers=8, events=events, steps_s=steps_s, **settings), seed=4448) == []


def test_resumed_peer_reports_the_saved_training_that_it_drops():
    events = (
        Event("cut of a pair", "founder", "any", 11.56, 25.0, victims=(0,)),
        Event("cut", "minority", "any", 16.4, 8.0, victims=(3, 0)),
        Event("resume", "majority", "any", 20.22, 2.0, victims=(1, 0, 4)),
    )
    settings = {"groups": "changing", "message": "float32", "pace": "exact rounds", "work": "equal steps"}
    settings |= {"optimizer": "Adam", "speeds": 10, "links": "slow", "latency": "far", "slow_mbit_per_s": 4.0}
    scenario = Scenario(peers=5, events=events, steps_s=(0.112, 0.065, 0.308, 0.65, 0.065), **settings)
    assert violations(scenario, seed=5071) == []


def test_joiner_with_a_long_download_reports_averaged_after_a_crash_of_the_majority():
    events = (
        Event("rewind", "founder", "any", 10.18, 8.0, victims=(0,), with_machine=True),
        Event("death", "majority", "catching up", 11.08, 2.0, victims=(1, 2, 3, 4)),
    )
    settings = {"alpha": 0.5, "optimizer": "Adam", "speeds": 3, "links": "slow", "slow_mbit_per_s": 0.25}
    scenario = Scenario(peers=5, events=events, steps_s=(0.442, 0.681, 1.126, 0.375, 0.385), **settings)
    assert violations(scenario, seed=5261) == []


def test_peer_that_only_hears_of_crashes_lets_the_survivors_report_averaged():
    events = (
        Event("join", "minority", "any", 10.91, 25.0, victims=(2, 1, 11, 8, 9, 7)),
        Event("replacement", "majority", "download", 22.9, 8.0, victims=(9, 1, 2, 8, 3, 11, 5, 10, 6)),
    )
    settings = {"groups": "listed", "alpha": 0.5, "message": "2bit", "pace": "exact rounds", "work": "equal steps"}
    settings |= {"optimizer": "Adam", "speeds": 3, "links": "slow", "latency": "far", "slow_mbit_per_s": 4.0}
    steps_s = (0.728, 0.714, 1.407, 1.31, 1.397, 0.787, 1.476, 0.847, 1.56, 0.592, 0.915, 0.52)
    assert violations(Scenario(peers=12, events=events, steps_s=steps_s, **settings), seed=5423) == []


def test_model_that_a_restored_peer_passes_on_keeps_its_age():
    events = (
        Event("rewind", "majority", "any", 9.12, 15.0, victims=(7, 1, 2, 3, 5), with_machine=True),
        Event("NaN", "minority", "any", 11.56, 25.0, victims=(4, 3, 5, 6)),
        Event("NaN", "majority", "any", 19.73, 25.0, victims=(7, 4, 1, 6, 3, 2, 5), with_machine=True),
    )
    settings = {"message": "4bit", "pace": "outer momentum", "optimizer": "Adam", "latency": "far"}
    assert violations(Scenario(peers=8, events=events, steps_s=(1.04,) * 8, **settings), seed=6367) == []


def test_group_averages_although_all_its_members_have_just_caught_up():
    events = (
        Event("replacement", "majority", "last messages", 5.48, 2.0, victims=(0, 2, 3, 1), with_machine=True),
        Event("cut of a pair", "minority", "end", 22.65, 25.0, victims=(4, 0), with_machine=True),
        Event("broken connection", "minority", "any", 23.27, 2.0, victims=(4, 2), with_machine=True),
    )
    settings = {"alpha": 0.5, "message": "low rank", "pace": "interval", "work": "equal steps"}
    assert violations(Scenario(peers=5, events=events, steps_s=(0.65,) * 5, **settings), seed=6568) == []


def test_peer_reports_dropped_training_if_the_final_average_leaves_out_all_its_groupmates():
    events = (
        Event("freeze", "founder", "catching up", 13.03, 15.0, victims=(0,)),
        Event("replacement", "majority", "any", 14.12, 15.0, victims=(5, 4, 2, 3, 0), with_machine=True),
        Event("load", "one", "any", 14.73, 25.0, victims=(4,)),
    )
    settings = {"groups": "listed", "minimum": "set", "message": "2bit", "work": "equal steps", "optimizer": "Adam"}
    settings |= {"speeds": 10, "links": "slow", "latency": "far", "slow_mbit_per_s": 4.0}
    steps_s = (0.78, 0.496, 0.141, 0.483, 0.218, 0.078)
    assert violations(Scenario(peers=6, events=events, steps_s=steps_s, **settings), seed=6810) == []


@pytest.mark.slow
def test_holder_of_the_final_average_leads_although_the_first_peer_wakes_just_after_it():
    events = (
        Event("load", "majority", "any", 7.55, 15.0, victims=(5, 2, 3, 6, 4, 1, 0), with_machine=True),
        Event("rewind", "one", "any", 17.41, 8.0, victims=(2,), with_machine=True),
        Event("freeze", "one", "end", 18.84, 15.0, victims=(0,), with_machine=True),
    )
    settings = {
        "message": "low rank",
        "pace": "interval",
        "optimizer": "Adam",
        "speeds": 3,
        "links": "changing",
        "slow_mbit_per_s": 0.25,
    }
    steps_s = (0.6, 0.874, 0.603, 0.825, 1.454, 1.801, 1.124, 1.153)
    scenario = Scenario(peers=8, events=events, steps_s=steps_s, **settings)
    assert violations(scenario, seed=7629) == []


def test_peers_report_dropped_training_if_their_part_of_a_chain_is_outdated_as_a_whole():
    events = (
        Event("cut", "one", "any", 13.48, 2.0, victims=(0,)),
        Event("evaluation", "majority", "any", 23.98, 25.0, victims=(1, 3, 2, 0)),
    )
    settings = {"groups": "listed", "minimum": "set", "message": "float32", "pace": "exact rounds", "optimizer": "Adam"}
    settings |= {"speeds": 10, "links": "changing", "latency": "far", "slow_mbit_per_s": 4.0}
    steps_s = (0.206, 1.905, 2.055, 0.785, 0.514)
    assert violations(Scenario(peers=5, events=events, steps_s=steps_s, **settings), seed=10852) == []


def test_peer_that_was_restored_during_a_cut_repeats_all_its_training_since():
    events = (
        Event("cut", "founder", "any", 8.84, 15.0, victims=(0,), with_machine=True),
        Event("NaN", "minority", "any", 23.07, 2.0, victims=(1,)),
        Event("freeze", "majority", "any", 23.96, 25.0, victims=(2, 1)),
    )
    settings = {
        "minimum": "set",
        "message": "8bit",
        "optimizer": "Adam",
        "speeds": 10,
        "links": "changing",
        "slow_mbit_per_s": 4.0,
    }
    scenario = Scenario(events=events, steps_s=(0.168, 0.123, 1.233), **settings)
    assert violations(scenario, seed=82) == []


def test_joiner_hears_that_it_is_too_late_although_a_machine_is_off():
    events = (Event("wave", "founder", "end", 22.02, 25.0, victims=(0,), with_machine=True),)
    settings = {"peers": 4, "speeds": 10, "links": "slow", "slow_mbit_per_s": 0.25}
    scenario = Scenario(events=events, steps_s=(0.279, 0.263, 0.164, 1.644), **settings)
    assert violations(scenario, seed=100) == []


def test_training_that_only_a_saved_model_held_is_repeated_if_that_is_dropped():
    events = (
        Event("load", "majority", "catching up", 7.86, 25.0, victims=(11, 0, 10, 7, 3, 4, 6, 5, 8), with_machine=True),
        Event("cut", "majority", "any", 22.85, 15.0, victims=(6, 7, 8, 0, 10, 11, 5, 4, 9), with_machine=True),
        Event("resume", "minority", "any", 22.89, 8.0, victims=(10, 11, 2, 9, 7, 8)),
    )
    settings = {
        "peers": 12,
        "groups": "listed",
        "message": "8bit",
        "optimizer": "Adam",
        "links": "slow",
        "slow_mbit_per_s": 4.0,
    }
    scenario = Scenario(events=events, steps_s=(1.56,) * 12, **settings)
    assert violations(scenario, seed=148) == []


def test_group_does_not_wait_for_a_joiner_that_was_cut_off_while_it_caught_up():
    events = (
        Event("broken link", "majority", "end", 12.23, 8.0, victims=(0,), with_machine=True),
        Event("cut", "majority", "catching up", 21.36, 25.0, victims=(1,), with_machine=True),
    )
    settings = {"peers": 2, "links": "changing", "slow_mbit_per_s": 0.25}
    scenario = Scenario(events=events, steps_s=(0.3,) * 2, **settings)
    assert violations(scenario, seed=267) == []


def test_broken_link_is_found_although_the_third_peer_is_always_being_called():
    events = (Event("broken link", "majority", "start", 12.99, 8.0, victims=(0, 1)),)
    settings = {"message": "4bit", "optimizer": "Adam", "speeds": 10, "latency": "far", "slow_mbit_per_s": 4.0}
    scenario = Scenario(events=events, steps_s=(1.189, 0.123, 1.233), **settings)
    assert violations(scenario, seed=204) == []


def test_outdated_peer_on_a_ring_does_not_take_the_worth_of_its_outdated_neighbours():
    events = (
        Event("long first step", "minority", "any", 7.29, 8.0, victims=(2, 4, 3, 0), with_machine=True),
        Event("freeze", "one", "last messages", 10.0, 25.0, victims=(0,), with_machine=True),
        Event("join", "minority", "start", 15.39, 15.0, victims=(3, 2, 0, 6)),
    )
    settings = {"groups": "ring", "alpha": 0.5, "minimum": "set", "work": "equal steps", "optimizer": "Adam"}
    network = {"links": "changing", "latency": "far", "slow_mbit_per_s": 0.25}
    scenario = Scenario(peers=8, events=events, steps_s=(1.04,) * 8, **settings, **network)
    assert violations(scenario, seed=1259) == []


def test_parts_of_a_ring_that_are_some_rounds_apart_meet_again():
    events = (
        Event("evaluation", "founder", "any", 4.06, 60.0, victims=(0,), with_machine=True),
        Event("broken link", "one", "start", 8.71, 2.0, victims=(6,)),
    )
    settings = {"groups": "ring", "message": "4bit", "pace": "delay", "speeds": 10, "duration_s": 130.0}
    network = {"links": "slow", "latency": "far", "slow_mbit_per_s": 4.0}
    steps_s = (0.834, 0.329, 3.289, 0.511, 0.491, 0.567, 0.602, 2.887)
    assert violations(Scenario(peers=8, events=events, steps_s=steps_s, **settings, **network), seed=298) == []


def test_best_model_soon_reaches_a_peer_that_is_alone_in_its_node():
    events = (
        Event("cut", "one", "any", 8.29, 8.0, victims=(5,), with_machine=True),
        Event("early end", "minority", "any", 12.95, 2.0, victims=(4, 7, 0, 2)),
    )
    settings = {"groups": "local", "speeds": 10, "links": "slow", "latency": "far", "slow_mbit_per_s": 0.25}
    steps_s = (0.833, 0.329, 1.6, 3.289, 0.957, 2.493, 0.648, 0.958)
    assert violations(Scenario(peers=8, events=events, steps_s=steps_s, **settings), seed=1327) == []
