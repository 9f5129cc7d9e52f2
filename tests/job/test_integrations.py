"""The trainers of Lightning and Hugging Face under a driver."""

from __future__ import annotations

import json
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from tests.job.runs import RUN_S, Run
from tests.job.waiting import wait_for
from tests.trainer_scripts import PEAK_LR

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("trainer", ["lightning", "hugging_face"])
def test_trainer_shares_its_work_and_resumes_from_the_checkpoint_of_the_run(
    ray: str, tmp_path: Path, trainer: str
) -> None:
    """A peer of two processes is stopped in the second of four epochs. A fast and a slow peer go on."""
    size, num_epochs = 960, 4

    def loop(*batch_s: float) -> list[str]:
        args = {"folder": str(tmp_path), "trainer": trainer, "size": size, "epochs": num_epochs, "batch_s": batch_s}
        words = ["train.loop=tests.trainer_scripts:loop", f"train.loop_args={json.dumps(args)}"]
        return [*words, f"swarm.num_peers={len(batch_s)}"]

    def steps(peer_index: object = "*") -> list[dict[str, Any]]:
        lines = [line for path in tmp_path.glob(f"steps-{peer_index}-*") for line in path.read_text().splitlines()]
        return sorted(map(json.loads, lines), key=lambda step: step["at"])

    with Run(tmp_path / "run", *loop(0.05), "swarm.processes_per_peer=2", address=ray) as run:
        wait_for(lambda: any(step["epoch"] == 1 for step in steps()) or not run.running, within_s=RUN_S, what="epoch 1")
        run.press_ctrl_c()
        assert run.finish().code == 130, run
    before = steps()
    with Run(tmp_path / "run", *loop(0.02, 0.1), "swarm.processes_per_peer=1", "--resume", address=ray) as run:
        assert run.finish().code == 0, run
    notices = [each["text"] for each in run.events("Notice") if each["peer_index"] >= 0 and each["code"] != "pace"]
    assert [text for text in notices if "(gossip.rescale)" not in text] == []  # a run says which mean it uses
    assert Counter(index for step in steps() for index in step["indices"]) == dict.fromkeys(range(size), num_epochs)
    assert len(steps(0)) - len(before) > 2 * len(steps(1)) > 0
    resumed = steps()[len(before) :]
    assert (resumed[0]["epoch"], resumed[0]["step"]) == (1, before[-1]["step"] + 1)
    share_per_s = len(resumed) / (resumed[-1]["at"] - resumed[0]["at"]) / len(steps())
    for number, step in enumerate(steps()):  # with uneven peers, the progress is off by up to a second of work
        assert step["lr"] == pytest.approx(PEAK_LR * (1 - number / len(steps())), abs=share_per_s * PEAK_LR)
    assert run.summary["final_outcome"] == ["averaged"] * 2
    assert (run.summary["samples_asked"], run.summary["samples_skipped"]) == (size * num_epochs, 0)
