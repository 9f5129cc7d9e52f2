"""`swarm.interface` on two machines that have a second network, which their head lacks."""

from __future__ import annotations

import json
import subprocess

import pytest

from tests.job.machines import start_machines
from tests.job.runs import COMMAND, ROOT, Run, finish_in

pytestmark = pytest.mark.slow

TWO_PEERS = ("swarm.num_peers=2", "swarm.cpus_per_peer=2")


def ip(place, words):
    return subprocess.run(["ip", "-n", place.namespace, *words.split()], check=True, capture_output=True).stdout


def bytes_sent(places, interface):
    return sum(json.loads(ip(place, f"-j -s link show {interface}"))[0]["stats64"]["tx"]["bytes"] for place in places)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(str(ROOT / "benchmarks"))
        from support.links import Link, Links, why_not
    if reason := why_not(Link()):
        pytest.skip(reason)
    with Links(3) as links:
        head, *workers = links.places
        ip(workers[0], f"link add ib0 type veth peer name ib0 netns {workers[1].namespace}")
        for number, place in enumerate(workers, start=2):
            ip(place, f"address add 10.78.0.{number}/24 dev ib0")
            ip(place, "link set ib0 up")
        scripts = ["OPTIONS=--num-cpus=0", "", ""]
        with start_machines(links.places, scripts, folder=tmp_path_factory.mktemp("nodes")) as address:
            yield head.command(COMMAND), address, workers


def test_rounds_use_the_named_interface(cluster, tmp_path):
    program, address, workers = cluster
    model = ("model.factory=tests.job.networks:Wide", "model.args.step_s=0", "train.local_steps=200")
    gossip = ("gossip.steps=1", "gossip.delay=0", "gossip.compression=none", "swarm.interface=ib*")
    before = {name: bytes_sent(workers, name) for name in ("ib0", "eth0")}
    with Run(tmp_path / "run", *TWO_PEERS, *model, *gossip, program=program, address=address) as run:
        assert run.finish().code == 0, run
    sent = {name: bytes_sent(workers, name) - before[name] for name in before}
    print(sent, run.summary["bytes_sent"])
    assert sent["ib0"] > run.summary["bytes_sent"] > 20 * sent["eth0"]


def test_doctor_prints_the_interface_of_each_node_with_peers(cluster, tmp_path):
    program, address, _ = cluster
    command = [*program, "doctor", *TWO_PEERS, "swarm.interface=ib0"]
    done = finish_in(tmp_path, command, environment={"RAY_ADDRESS": address})
    assert sorted(done.stdout.splitlines()[1:]) == [
        "10.77.0.2: peers use ib0 (10.78.0.2, 10 Gbit/s)",
        "10.77.0.3: peers use ib0 (10.78.0.3, 10 Gbit/s)",
        "no problems found",
    ], done


@pytest.mark.parametrize(("command", "code"), [("doctor", 1), ("train", 2), ("peer", 2)])
def test_missing_interface_is_reported_with_the_existing_ones(cluster, tmp_path, command, code):
    program, address, _ = cluster
    words = [*program, command, *TWO_PEERS, "swarm.interface=ib7"]
    done = finish_in(tmp_path, words, environment={"RAY_ADDRESS": address})
    assert done.returncode == code, done
    assert "Traceback" not in done.stdout + done.stderr
    last_line = (done.stderr or done.stdout).splitlines()[-1]
    assert "swarm.interface=ib7 is not up" in last_line
    assert "use eth0 or " in last_line
