"""Simulated peers end with one model, the exact mean, or say that they do not."""

import statistics

import pytest

from benchmarks.support.final_faults import FAULTS, run_final_average_with_faults
from benchmarks.support.light_swarm import ALLREDUCE_TIMEOUT_S, SimulatedPeer
from ray_gossip.events.causes import Code
from ray_gossip.mixing.worth import Worth
from ray_gossip.swarm.protocol.final_average import ARITY, next_step
from ray_gossip.swarm.protocol.members import FinalWorth, Member, PartialMean, ReferenceVersion
from tests.unit.swarm.protocol.swarms import named, start


def finish(simulation, peers, *, within_s=60.0):
    """Returns the mean of the models that these peers had."""
    mean = statistics.fmean(peer.model.value for peer in peers)
    for peer in peers:
        peer.finish()
    assert simulation.run(within_s, until=lambda: all(peer.outcome or peer.is_dead for peer in peers))
    return mean


def assert_one_model(peers, mean, causes=()):
    assert len({peer.model for peer in peers}) == 1
    assert peers[0].model.value == pytest.approx(mean, abs=1e-14)
    assert all((peer.outcome.outcome, named(peer.outcome.causes)) == ("averaged", list(causes)) for peer in peers)


@pytest.mark.parametrize("num_peers", [2, 3, 16, 17, 37])
def test_all_peers_end_with_exact_mean_in_small_groups(num_peers, monkeypatch):
    simulation, peers = start(num_peers, steps=1000)
    groups, join = [], simulation.join_allreduce
    monkeypatch.setattr(simulation, "join_allreduce", lambda peer, part: (groups.append(part.group), join(peer, part)))
    assert_one_model(peers, finish(simulation, peers, within_s=3.0))
    assert max(len(group.members) for group in groups) <= ARITY
    assert num_peers > ARITY or len({group.id for group in groups}) == 1


def test_external_peers_with_distant_or_equal_indices_count_once_each():
    simulation, peers = start(2, steps=1000)
    for index in (2, 17, 17, 300, 7_654_321):
        peers.append(SimulatedPeer(simulation, index))
        peers[-1].join()
    simulation.run(5.0)
    assert_one_model(peers, finish(simulation, peers))


def test_final_average_waits_for_slower_peer():
    simulation, peers = start(3, steps=1000)
    mean = statistics.fmean(peer.model.value for peer in peers)
    simulation.after(50.0, peers[0].finish)
    finish(simulation, peers[1:])
    simulation.run(1.0)
    assert_one_model(peers, mean)


def test_peer_missing_final_deadline_is_reported_late_and_finishes_alone():
    simulation, (slow, *others) = start(3, steps=1000, swarm={"final_s": 5.0})
    assert_one_model(others, finish(simulation, others, within_s=6.0), [(Code.TOO_LATE, 0)])
    finish(simulation, [slow])
    assert (slow.outcome.outcome, named(slow.outcome.causes)) == ("alone", [(Code.HAS_LEFT, 1), (Code.HAS_LEFT, 2)])


@pytest.mark.parametrize(("num_peers", "latest"), [(2, [1]), (20, [3, 4]), (20, [0, 19])])
def test_all_peers_end_with_mean_of_latest_generation(num_peers, latest):
    simulation, peers = start(num_peers, steps=1000)
    for index in latest:
        peers[index].membership.update(generation=1)
    mean = statistics.fmean(peers[index].model.value for index in latest)
    finish(simulation, peers)
    assert_one_model(peers, mean)


@pytest.mark.parametrize(("num_peers", "latest"), [(2, [1]), (4, [0, 2]), (20, [3, 4]), (20, [0, 19])])
def test_all_peers_end_with_mean_of_models_that_are_not_outdated(num_peers, latest):
    simulation, peers = start(num_peers, steps=1000)
    for index, peer in enumerate(peers):
        steps = 500 + index if index in latest else 400
        peer.worth = FinalWorth(Worth(age=steps, max_lag=64), local_step=500, max_lag_if_stopped_early=25)
    mean = statistics.fmean(peers[index].model.value for index in latest)
    finish(simulation, peers)
    assert_one_model(peers, mean)
    assert peers[0].protocol.final_average.outdated_peers.keys() == {*range(num_peers)} - {*latest}


@pytest.mark.parametrize(("num_better", "age", "num_kept"), [(2, 500, 5), (3, 500, 3), (2, 499, 2)])
def test_higher_worth_does_not_outdate_a_majority_of_the_same_age(num_better, age, num_kept):
    simulation, peers = start(5, steps=1000)
    for index, peer in enumerate(peers):
        worth = Worth(90_000, 500, 1000) if index < num_better else Worth(60_000, age, 2000)
        peer.worth = FinalWorth(worth._replace(step_ms=100, max_lag=64), local_step=500)
    mean = statistics.fmean(peer.model.value for peer in peers[:num_kept])
    finish(simulation, peers)
    assert_one_model(peers, mean)
    assert peers[0].protocol.final_average.outdated_peers.keys() == {*range(num_kept, 5)}


@pytest.mark.parametrize("victim", [0, 16, 19])
def test_survivors_get_their_exact_mean_and_name_dead_peer(victim):
    simulation, peers = start(20, steps=1000)
    peers.pop(victim).die(with_machine=True)
    assert_one_model(peers, finish(simulation, peers, within_s=20.0), [(Code.UNREACHABLE, victim)])


@pytest.mark.parametrize("minority", [{0, 1}, {3, 4, 5}])
def test_only_larger_side_of_partition_reports_averaged(minority):
    simulation, peers = start(6, steps=1000)
    simulation.cut_off = minority
    mean = statistics.fmean(peers[index].model.value for index in minority)
    finish(simulation, peers)
    assert [peer.outcome.outcome for peer in peers] == ["partial" if i in minority else "averaged" for i in range(6)]
    assert [peers[index].model.value for index in minority] == pytest.approx([mean] * len(minority))


def test_members_stop_waiting_for_peer_whose_step_has_failed(monkeypatch):
    simulation, peers = start(3, steps=1000)
    failing, join = {peers[0]}, simulation.join_allreduce

    def fail_to_connect_once(peer, part):
        if peer in failing:
            failing.remove(peer)
            peer.allreduce = part._replace(group=part.group._replace(id=b"never begun"))
            peer.end_allreduce_after(0.5, peer.allreduce, None)
        else:
            join(peer, part)

    monkeypatch.setattr(simulation, "join_allreduce", fail_to_connect_once)
    assert_one_model(peers, finish(simulation, peers, within_s=ALLREDUCE_TIMEOUT_S / 2))
    assert not failing


def test_single_peer_finishes_alone():
    simulation, (peer,) = start(1)
    finish(simulation, [peer], within_s=1.0)
    assert peer.outcome == ("alone", peer.outcome.causes, False, False)
    assert named(peer.outcome.causes) == [(Code.NO_OTHERS, None)]


@pytest.mark.parametrize(("num_peers", "pair"), [(3, (0, 1)), (5, (1, 2)), (17, (0, 16))])
def test_one_of_two_peers_that_cannot_reach_each_other_only_gets_the_mean(num_peers, pair):
    simulation, peers = start(num_peers, steps=1000)
    simulation.broken_links = {frozenset(pair)}
    finish(simulation, peers, within_s=30.0)
    assert {peer.outcome.outcome for peer in peers} == {"averaged"}
    assert {peer.model for peer in peers} == {peers[0].model}
    assert peers[0].model.sources == {*range(num_peers)} - {pair[1]}


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(4 * len(FAULTS)))
def test_peers_that_report_averaged_hold_one_model_under_any_fault(seed):
    assert run_final_average_with_faults(seed, sizes=(2, 3, 4, 7, 17, 20)).errors == []


@pytest.mark.parametrize(("checksum", "sends"), [(1, "differences"), (2, "weights")])
def test_references_whose_bits_differ_are_not_used(checksum, sends):
    means = [PartialMean(0, 1, 0, reference=ReferenceVersion(9, 77, each)) for each in (1, checksum)]
    members = [Member("AB"[index], index, mean=mean) for index, mean in enumerate(means)]
    assert next_step(members[0], members).sends == sends
