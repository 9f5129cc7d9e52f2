"""Checkpoints on two machines, of which only the driver's has the run's folder."""

import os
import signal
from pathlib import Path

import pytest

from ray_gossip.checkpoints.manifest import describe_checkpoint_damage, list_manifests
from tests.job.machines import start_machines
from tests.job.processes import family
from tests.job.runs import COMMAND, ROOT, RUN_S, Run
from tests.job.waiting import wait_for

pytestmark = pytest.mark.slow

MODEL = ("model.factory=tests.job.networks:Wide", "model.args={step_s: 0.2, width: 20000}")  # a file has several pieces
SWARM = ("swarm.num_peers=2", "swarm.placement=STRICT_SPREAD", "swarm.driver_grace_s=1", "train.local_steps=1000000")


@pytest.fixture
def start_run(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(str(ROOT / "benchmarks"))
    from support.links import Link, Links, why_not

    if reason := why_not(Link()):
        pytest.skip(reason)
    (runs := tmp_path / "runs").mkdir()
    scripts = ["", f"mount -t tmpfs -o ro tmpfs {runs}"]
    with Links(2) as links, start_machines(links.places, scripts, folder=tmp_path) as address:
        driver = links.places[0].command(COMMAND)
        yield lambda *words: Run(runs / "run", *words, program=driver, address=address)


def has_relay():
    return any("RelayActor" in process.command for process in family(os.getpid()))


def test_run_saves_and_resumes_through_the_drivers_node(start_run):
    """The first checkpoint is saved after the driver was killed, and the second at Ctrl-C."""
    with start_run(*MODEL, *SWARM) as run:
        run.wait_until_training()
        wait_for(has_relay, within_s=RUN_S, what="the relay")
        run.send(signal.SIGKILL)
        place = str(run.run_dir / "checkpoints")
        (first,) = wait_for(lambda: list_manifests(place), within_s=RUN_S, what="a checkpoint")
        wait_for(lambda: not has_relay(), within_s=RUN_S, what="the end of the relay")
    assert len({each["node"] for each in run.events("PeerStarted")}) == len(first.peers) == 2
    assert describe_checkpoint_damage(place, first) == ""

    num_rounds = len(run.events("SwarmRound"))
    with start_run("--resume") as run:
        run.wait_for("SwarmRound", count=num_rounds + 1)
        run.press_ctrl_c()
        assert run.finish().code == 130, run
    resumed_at = {each["peer_index"]: each["local_step"] for each in run.events("PeerStarted")[2:]}
    assert resumed_at == {file.peer_index: file.local_step for file in first.peers}
    assert not run.events("PeerLost")

    second, _ = list_manifests(place)
    assert (len(second.peers), describe_checkpoint_damage(place, second)) == (2, "")
    assert second.samples > first.samples
    assert [*run.run_dir.glob("checkpoints/**/.*")] == []
    assert [*Path(os.environ["RAY_TMPDIR"]).rglob("ray_gossip-*-checkpoint")] == [], "the copy for the resume"
    wait_for(lambda: not has_relay(), within_s=RUN_S, what="the end of the relay")
