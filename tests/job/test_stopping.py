"""Ctrl-C, kill and kill -9 leave no process behind and lose no data."""

from __future__ import annotations

import json
import os
import re
import signal
import time
from pathlib import Path

import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from tests.job.networks import ENDLESS
from tests.job.processes import family, wait_until_gone
from tests.job.runs import RUN_S, Run
from tests.job.waiting import wait_for

TWO_PEERS = (*ENDLESS, "swarm.num_peers=2", "train.eval_every=20")
STOP_S = 15.0  # promised
END_OF_PROCESSES_S = 10.0
RESTART_S = 40.0  # a peer allows its first two attempts 8 s and 30 s


def test_ctrl_c_on_terminal_stops_run_and_leaves_readable_files_but_no_process(ray: str, tmp_path: Path) -> None:
    with Run(tmp_path / "run", *TWO_PEERS, terminal=True, address=ray) as run:
        run.wait_until_training()
        assert sum("p2pd" in process.command for process in run.processes) == 2
        run.press_ctrl_c()
        assert run.finish(within_s=STOP_S).code == 130, run
        wait_until_gone(run.processes, within_s=END_OF_PROCESSES_S)
    assert "Traceback" not in run.stdout
    assert "ray-gossip: stopped by SIGINT" in run.stdout
    assert run.stdout.rfind("\x1b[?25h") > run.stdout.rfind("\x1b[?25l"), "the cursor is back"

    assert run.summary["rounds"]["averaged"] > 0
    assert run.summary["merged_accuracy"] is None
    assert (run.run_dir / "events.jsonl").read_text().endswith("}\n")
    assert any(notice["text"].startswith("interrupted: ") for notice in run.events("Notice"))
    for folder in ("peer-00", "peer-01", "swarm"):
        assert EventAccumulator(str(run.run_dir / folder)).Reload().Scalars("train/loss")


@pytest.mark.slow
def test_sigterm_to_process_group_saves_the_trial_of_a_sweep_on_local_ray(tmp_path: Path) -> None:
    with Run(tmp_path / "run", *TWO_PEERS, "space.seed.grid=[0]", command="tune") as run:
        run.wait_for("SwarmRound", trial="trial-001")
        run.look()
        run.send(signal.SIGTERM)  # `timeout` signals its child, and then the group
        time.sleep(0.2)
        os.killpg(run.pid, signal.SIGTERM)
        assert run.finish(within_s=2 * STOP_S).code == 128 + signal.SIGTERM, run
        wait_until_gone(run.processes, within_s=END_OF_PROCESSES_S)
    assert run.stderr.splitlines()[-1] == "ray-gossip: stopped by SIGTERM"
    assert [*run.run_dir.glob("trial-001/checkpoints/*/manifest.json")]
    assert json.loads((run.run_dir / "report.json").read_text())["trials"]["unfinished"] == 1


@pytest.mark.slow
def test_ctrl_c_during_ray_startup_leaves_no_process(tmp_path: Path) -> None:
    with Run(tmp_path / "run", *TWO_PEERS) as run:
        run.wait_for_process("gcs_server")
        run.press_ctrl_c()
        # it finishes starting Ray, so that it can stop it gracefully
        wait_for(lambda: run.look() is not None and not run.running, within_s=RUN_S, what="the end of its start")
        assert run.finish(within_s=STOP_S).code == 130, run
        wait_until_gone(run.processes, within_s=END_OF_PROCESSES_S)
    assert not run.run_dir.exists()


@pytest.mark.slow
def test_ctrl_c_during_peer_startup_leaves_no_process(tmp_path: Path) -> None:
    with Run(tmp_path / "run", *TWO_PEERS) as run:
        run.wait_for_process("p2pd")
        run.press_ctrl_c()
        assert run.finish(within_s=STOP_S).code == 130, run
        wait_until_gone(run.processes, within_s=END_OF_PROCESSES_S)
    assert run.summary["rounds"]["averaged"] == 0


@pytest.mark.slow
def test_peers_exit_when_driver_is_killed(tmp_path: Path) -> None:
    with Run(tmp_path / "run", *TWO_PEERS) as run:
        run.wait_until_training()
        run.send(signal.SIGKILL)
        run.finish()
        # Ray's agents of a killed cluster follow within a minute
        peers = {process for process in run.processes if "Agent" not in process.command}
        wait_until_gone(peers, within_s=15.0)
    assert run.events("Progress")


@pytest.fixture(scope="session")
def casualties(ray: str, tmp_path_factory: pytest.TempPathFactory) -> Run:
    """A run of four peers: 2 loses its network process, 0 (the first to start) is killed, and 1 raises."""
    folder = tmp_path_factory.mktemp("casualties")
    order = folder / "order"
    words = ("gossip.group_size=4", "train.local_steps=1000", "swarm.max_replacements=0")
    model = "model.factory=tests.job.networks:Fragile"
    with Run(folder / "run", *words, model, f"model.args={{order: {order}, step_s: 0.15}}", address=ray) as run:
        run.wait_until_training()
        pids = {peer["peer_index"]: peer["pid"] for peer in run.events("PeerStarted")}

        network = family(pids[2]) - {process for process in family(pids[2]) if process.pid == pids[2]}
        (network_process,) = (process for process in network if process.parent not in {each.pid for each in network})
        os.kill(network_process.pid, signal.SIGKILL)
        wait_until_gone(network, within_s=10.0)
        wait_for(
            lambda: any(notice.get("code") == "restarted" for notice in run.events("Notice")),
            within_s=RESTART_S,
            what="a new network process",
        )

        killed = family(pids[0])
        os.kill(pids[0], signal.SIGKILL)
        run.wait_for("PeerLost", count=1, within_s=10.0)
        wait_until_gone(killed, within_s=END_OF_PROCESSES_S)

        raising = family(pids[1])
        (folder / str(pids[1])).touch()
        run.wait_for("PeerLost", count=2, within_s=10.0)
        wait_until_gone(raising, within_s=END_OF_PROCESSES_S)

        run.wait_for("SwarmRound", count=len(run.events("SwarmRound")) + 10)
        order.touch()
        assert run.finish().code == 0, run
    return run


@pytest.mark.slow
def test_peer_restarts_killed_network_process_and_averages_again(casualties: Run) -> None:
    (notice,) = (each for each in casualties.events("Notice") if each.get("code") == "restarted")
    assert notice["peer_index"] == 2
    later = [
        r for r in casualties.events("RoundReport") if r["wall_time"] > notice["wall_time"] and r["peer_index"] == 2
    ]
    assert any(report["outcome"] == "averaged" for report in later)


@pytest.mark.slow
def test_killed_peer_is_promptly_reported_lost(casualties: Run) -> None:
    killed, _ = casualties.events("PeerLost")
    assert killed["peer_index"] == 0
    assert killed["cause"].startswith("its process died")


@pytest.mark.slow
def test_peer_exception_is_reported_with_message_and_location(casualties: Run) -> None:
    _, raised = casualties.events("PeerLost")
    assert raised["peer_index"] == 1
    cause, _, place = raised["cause"].splitlines()[0].partition(" (")
    assert cause == "it raised ArithmeticError: a layer of this model has failed"
    assert re.fullmatch(r".*/tests/job/networks\.py, line \d+\)", place)


@pytest.mark.slow
def test_surviving_peers_keep_averaging_and_finish(casualties: Run) -> None:
    _, raised = casualties.events("PeerLost")
    later = [r for r in casualties.events("RoundReport") if r["wall_time"] > raised["wall_time"] + 1.0]
    assert any(report["outcome"] == "averaged" for report in later)
    assert {report["peer_index"] for report in later} == {2, 3}
    assert {finished["peer_index"] for finished in casualties.events("PeerFinished")} == {2, 3}


@pytest.mark.slow
def test_summary_lists_lost_peers(casualties: Run) -> None:
    summary = casualties.summary
    assert [lost["peer_index"] for lost in summary["peers_lost"]] == [0, 1]
    assert summary["peer_accuracy"][:2] == [None, None]
    assert min(summary["peer_accuracy"][2:]) > 0.9
    assert summary["merged_accuracy"] > 0.9


@pytest.mark.slow
def test_run_fails_with_cause_when_no_peer_starts(ray: str, tmp_path: Path) -> None:
    words = ("swarm.num_peers=2", "swarm.start_s=1.5", "model.factory=tests.job.networks:Late")
    with Run(tmp_path / "run", *words, address=ray) as run:
        assert run.finish(within_s=60.0).code == 1, run
    expected = "ray-gossip: no peer came up; peer 0: it did not come up within swarm.start_s=1.5"
    assert run.stderr.splitlines()[-1] == expected
    assert [lost["peer_index"] for lost in run.summary["peers_lost"]] == [0, 1]
