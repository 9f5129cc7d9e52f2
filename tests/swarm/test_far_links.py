"""Channels of several connections, and peers that cannot reach each other."""

import contextlib
import os
import shutil
import socket
import subprocess
import sys
import sysconfig
import threading
import time
from functools import partial

import pytest

from benchmarks.support.real_peers import start_swarm
from ray_gossip.swarm.network import channel, connections, parallel_tcp
from tests.pages import ROOT
from tests.swarm.changed import PatchedPeer
from tests.swarm.swarms import blocking, gossip
from tests.swarm.test_connections import PATIENT, SIZE, average, connections_of, free_ports


def count_as_far(folder, peer_index):
    """Also breaks one connection while it sends, whenever the file `break` appears."""
    connections.machine_id = lambda: str(peer_index)
    parallel_tcp.FAR_S = 0.0
    channel._DIAL_ROUND_TRIPS = 10**6
    flush = parallel_tcp._Connection.flush

    def flush_or_break(connection):
        with contextlib.suppress(FileNotFoundError):
            if len(connection.unsent) > 2**13:
                (folder / "break").unlink()
                connection.socket.shutdown(socket.SHUT_RDWR)
        flush(connection)

    parallel_tcp._Connection.flush = flush_or_break


def test_broken_connection_costs_one_round_and_a_pair_needs_no_further_port(tmp_path):
    first, last = free_ports(3)
    config = blocking(2, PATIENT, f"swarm.port_range=[{first}, {last}]")
    with start_swarm(config, SIZE, build=partial(PatchedPeer, count_as_far, tmp_path)) as peers:
        for _ in range(3):
            assert average(peers) == [(), ()]
            assert peers.call_all(connections_of) == [16, 16]
            (tmp_path / "break").touch()
            assert "averaged" not in {each.report.outcome for each in peers.call_all(gossip)}
        assert average(peers) == [(), ()]


def fail_with_several_connections(failing_index, folder, peer_index):
    count_as_far(folder, peer_index)
    if peer_index == failing_index:
        del parallel_tcp._Connection.choose_piece_bytes


@pytest.mark.parametrize("failing_index", [0, pytest.param(1, marks=pytest.mark.slow)])
def test_channel_whose_further_connections_fail_goes_on_with_one(tmp_path, failing_index):
    patch = partial(fail_with_several_connections, failing_index)
    with start_swarm(blocking(2, PATIENT), SIZE, build=partial(PatchedPeer, patch, tmp_path)) as peers:
        assert "averaged" not in {each.report.outcome for each in peers.call_all(gossip)}
        assert average(peers) == [(), ()]
        assert peers.call_all(connections_of) == [1, 1]


def fail_and_accept_late(folder, peer_index):
    """The first connection breaks at the end that dials, before the other end has taken it over."""
    count_as_far(folder, peer_index)
    dial, accept = connections.dial, connections.accept
    has_called, has_accepted_again = threading.Event(), threading.Event()

    def dial_and_break(*arguments):
        dialed = dial(*arguments)
        if not has_called.is_set():
            has_called.set()
            dialed.abort()
        return dialed

    def accept_late(*arguments):
        is_first = not has_called.is_set()
        has_called.set()
        accepted = accept(*arguments)
        if is_first:
            has_accepted_again.wait()
        else:
            has_accepted_again.set()
            time.sleep(0.2)
        return accepted

    connections.dial, connections.accept = dial_and_break, accept_late


def test_connection_of_a_failed_round_does_not_reach_the_next_one(tmp_path):
    with start_swarm(blocking(2, PATIENT), SIZE, build=partial(PatchedPeer, fail_and_accept_late, tmp_path)) as peers:
        assert "averaged" not in {each.report.outcome for each in peers.call_all(gossip)}
        assert average(peers) == [(), ()]


@pytest.mark.slow
def test_far_peers_average_with_the_python_of_conda_forge(tmp_path):
    """Ray's images have that Python, whose socket module lacks names. It borrows the packages of this one."""
    installer = next(filter(shutil.which, ["micromamba", "mamba", "conda"]), None)
    if installer is None:
        pytest.skip("needs micromamba, mamba or conda")
    python = f"python={sys.version_info.major}.{sys.version_info.minor}"
    create = [installer, "create", "--yes", "--quiet", "--override-channels", "--channel", "conda-forge"]
    subprocess.run([*create, "--prefix", tmp_path / "conda", python], check=True)

    test = f"{__file__}::{test_broken_connection_costs_one_round_and_a_pair_needs_no_further_port.__name__}"
    environment = os.environ | {"PYTHONPATH": f"{ROOT}:{sysconfig.get_path('purelib')}"}
    subprocess.run([tmp_path / "conda/bin/python", "-m", "pytest", test], env=environment, cwd=ROOT, check=True)


@contextlib.contextmanager
def three_hosts(monkeypatch, *, blocked=(), has_nats=False):
    """Yields a peer on each host. `blocked` lists who cannot connect to whom."""
    monkeypatch.syspath_prepend(ROOT / "benchmarks")
    from support.linked_peers import LinkedPeer
    from support.links import Link, Links, why_not
    from support.peers import start_peers

    if reason := why_not(Link()):
        pytest.skip(reason)
    with Links(3) as links:
        if has_nats:
            links.hide_behind_nat()
        for source, target in blocked:
            # An attempt to connect has no source address yet when it gets its route, unlike an answer.
            rule = ["rule", "add", "from", "0.0.0.0/32", "to", links.places[target].ip_address, "prohibit"]
            subprocess.run(["ip", "-n", links.places[source].namespace, *rule], check=True)
        with start_peers(partial(LinkedPeer, links.places, 1000, {}), 3) as peers:
            yield peers


@pytest.mark.slow
def test_peer_that_cannot_reach_a_member_is_refused_with_the_fix(monkeypatch):
    with three_hosts(monkeypatch, blocked=[(1, 2), (2, 1)]) as peers:
        from support.peers import Peer

        for peer in peers:
            peer.send(Peer.join)
        with pytest.raises(AssertionError, match=r"cannot reach peer-01.*VPN.*announce_maddr"):
            peers[2].receive()
        peers[2].call(Peer.close)

        for peer in peers[:2]:
            peer.receive()
            peer.send(Peer.train, 0.05, 60, 100)
        reports = [report for peer in peers[:2] for report in peer.receive().reports]
    assert sum(each.outcome == "averaged" for each in reports) > 0.9 * len(reports) > 50


@pytest.mark.slow
def test_peer_joins_if_only_the_member_can_connect(monkeypatch):
    with three_hosts(monkeypatch, blocked=[(2, 1)]) as peers:
        from support.peers import Peer

        peers.call_all(Peer.join)
        reports = [report for phase in peers.call_all(Peer.train, 0.05, 60, 100) for report in phase.reports]
    assert sum(len(each.group) == 3 and each.outcome == "averaged" for each in reports) > 0.8 * len(reports) > 50


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("nft"), reason="needs nftables")
def test_peers_that_announce_public_addresses_connect_directly(monkeypatch):
    with three_hosts(monkeypatch, has_nats=True) as peers:
        from support.peers import Peer

        peers.call_all(Peer.join)
        reports = [report for phase in peers.call_all(Peer.train, 0.05, 60, 40) for report in phase.reports]
    assert sum(len(each.group) == 3 and each.outcome == "averaged" for each in reports) > 0.8 * len(reports) > 20
    assert {each.indirect_peers for each in reports} == {()}
