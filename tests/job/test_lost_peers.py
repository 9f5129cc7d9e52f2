"""One short run with a death and a preemption. `test_replacement.py` and `test_preemption.py` have the slow details."""

import os
import signal

from tests.job.networks import ENDLESS
from tests.job.runs import Run
from tests.job.test_preemption import wait_for_rounds
from tests.job.test_replacement import BACK_S, latest_pids


def test_killed_and_preempted_peers_come_back_at_the_step_of_the_swarm(ray, tmp_path):
    with Run(tmp_path / "run", *ENDLESS, "swarm.num_peers=2", address=ray) as run:
        run.wait_until_training()
        for peer_index, ending in enumerate((signal.SIGKILL, signal.SIGTERM)):
            os.kill(latest_pids(run)[peer_index], ending)
            run.wait_for("PeerStarted", count=3 + peer_index, within_s=BACK_S)
            wait_for_rounds(run)
        run.press_ctrl_c()
        assert run.finish().code == 130, run

    (lost,), (left,) = run.events("PeerLost"), run.events("PeerLeft")
    assert (lost["peer_index"], left["peer_index"]) == (0, 1)
    replacement, moved = run.events("PeerStarted")[2:]
    assert 0 < replacement["local_step"] < left["local_step"] <= moved["local_step"]
