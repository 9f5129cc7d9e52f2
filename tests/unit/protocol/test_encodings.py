"""The choice of encodings in a simulated swarm whose links have rates."""

from benchmarks.support.simulation import Links, SimulatedPeer
from ray_gossip.mixing.bit_budget import MAX_STRIPES
from tests.unit.protocol.swarms import rounds_since, start

STATE_BYTES = 4 * 11_173_962
STEP_S = 1.0


def links(uncompressed_steps):
    """Returns links on which twice the state takes each peer `uncompressed_steps(index)`."""
    return Links(bytes_per_s=lambda index: 2 * STATE_BYTES / uncompressed_steps(index) / STEP_S)


def sent_bits(ended):
    return ended.encoding.bits * ended.encoding.num_stripes / MAX_STRIPES


def test_each_group_sends_what_its_slowest_link_allows():
    simulation, peers = start(16, steps="auto", group_size=4, links=links(lambda index: 7 if index == 0 else 0.2))
    simulation.run(60)
    assert {sent_bits(each) for each in rounds_since(peers[0], 40)} == {4}
    assert {sent_bits(each) for each in rounds_since(peers[5], 40)} == {32}


def test_very_slow_link_builds_references_in_fragments_and_keeps_averaging():
    simulation, peers = start(7, steps="auto", group_size=4, links=links(lambda index: 200 if index == 6 else 0.2))
    simulation.run(60)
    SimulatedPeer(simulation, 7).join()
    simulation.run(600)
    averaged = [each for each in rounds_since(peers[6], 60) if each.outcome == "averaged"]
    assert len(averaged) > 600 / 8
    assert {each.encoding.num_stripes for each in averaged if each.encoding.bits == 32} == {1}
    assert averaged[-1].encoding.bits == 2
