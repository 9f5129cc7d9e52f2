"""A run on several machines: each a Ray node with a network of its own, all on one bridge."""

from __future__ import annotations

import math
import os
import signal
import subprocess
import time
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest

from tests.job.machines import start_machines
from tests.job.networks import ENDLESS
from tests.job.runs import COMMAND, ROOT, Run
from tests.job.waiting import wait_for

pytestmark = pytest.mark.slow

CUT_S = 20.0  # Ray itself gives up a node that is silent for longer
SPLIT_S = 5.0  # until both halves have noticed
AGAIN_S = 90.0  # on a machine that is busy
ASKED = (*ENDLESS, "swarm.num_peers=4", "swarm.cpus_per_peer=1", "gossip.group_size=2")


@dataclass
class Machines:
    """Three, with room for two peers each, and a swarm of four. Ray usually, but not always, leaves one empty."""

    run: Run
    links: Any  # of `benchmarks/support/links.py`

    def peers_at(self, place: Any) -> set[int]:
        where = {each["peer_index"]: each["node"] for each in self.run.events("PeerStarted")}
        return {peer for peer, address in where.items() if address == place.ip_address}

    def far(self) -> Any:
        """The machine with the most peers, other than that of the driver."""
        return max(self.links.places[1:], key=lambda place: len(self.peers_at(place)))

    def groups(self, since: float, until: float = math.inf) -> list[set[int]]:
        """That have averaged between these times."""
        rounds = [each for each in self.run.events("RoundReport") if since < each["wall_time"] < until]
        return [{*each["group"]} for each in rounds if each["outcome"] == "averaged"]

    def distances(self, since: float) -> list[float]:
        """Consensus distance before rounds of all four."""
        rounds = [each for each in self.run.events("SwarmRound") if each["num_peers"] == 4]
        return [each["consensus_distance_before"] for each in rounds if each["wall_time"] > since]


@pytest.fixture(scope="module")
def machines(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machines]:
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(str(ROOT / "benchmarks"))
        from support.links import Link, Links, why_not
    if reason := why_not(Link()):
        pytest.skip(reason)
    folder = tmp_path_factory.mktemp("machines")
    with Links(3) as links, start_machines(links.places, [""] * 3, folder=folder) as address:
        driver = links.places[0].command(COMMAND)
        with Run(folder / "run", *ASKED, program=driver, address=address) as run:
            run.wait_until_training()
            yield Machines(run, links)


def test_partitioned_swarm_keeps_averaging_and_converges_after_reconnecting(machines: Machines) -> None:
    """It takes 20 s in which nothing else happens, so that Ray's own deadlines are met as they are."""
    far = machines.far()
    there = machines.peers_at(far)
    here = {0, 1, 2, 3} - there
    wait_for(lambda: len(machines.distances(0)) >= 12, within_s=AGAIN_S, what="rounds of all")
    usual = max(machines.distances(0)[4:])

    began = time.time()
    machines.links.set(far, "down")
    time.sleep(CUT_S)
    machines.links.set(far, "up")
    ended = time.time()

    def is_mixed(group: set[int]) -> bool:
        return bool(group & here and group & there)

    wait_for(lambda: any(map(is_mixed, machines.groups(ended))), within_s=AGAIN_S, what="a round of both halves")
    wait_for(lambda: machines.distances(ended), within_s=AGAIN_S, what="a round of all")  # by then, all have told
    apart = machines.groups(began + SPLIT_S, until=ended)
    for half in (here, there):
        assert len(half) == 1 or sum(group <= half for group in apart) >= 6, "each member reports its group's round"
    wait_for(lambda: machines.distances(ended)[-1] <= usual, within_s=AGAIN_S, what=f"{usual} after {apart}")
    assert not machines.run.events("PeerLost"), "a connection that was reset is no death"


def test_peers_of_dead_machine_are_replaced_on_another_machine(machines: Machines) -> None:
    far = machines.far()
    gone = machines.peers_at(far)
    began = time.time()
    pids = subprocess.run(["ip", "netns", "pids", far.namespace], check=True, capture_output=True, text=True).stdout
    for number in (signal.SIGSTOP, signal.SIGKILL):  # else some see others die
        for pid in pids.split():
            os.kill(int(pid), number)
    wait_for(lambda: not machines.peers_at(far), within_s=AGAIN_S, what="replacements elsewhere")
    lost = [each for each in machines.run.events("PeerLost") if each["wall_time"] > began]
    assert {each["peer_index"] for each in lost} == gone
    assert all(each["is_replaced"] for each in lost)
    came = max(each["wall_time"] for each in machines.run.events("PeerStarted"))
    assert came > began
    assert machines.run.events("PeerStarted")[-1]["local_step"] > 0
    wait_for(lambda: gone <= set().union(*machines.groups(came)), within_s=AGAIN_S, what="rounds of the replacements")
