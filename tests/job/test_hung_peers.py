"""A peer whose process is stopped, or whose training hangs: nobody waits for it for ever."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.job.runs import Run
from tests.job.waiting import wait_for

pytestmark = pytest.mark.slow
HANG_S = 15


def hang_and_wait_for_loss(run: Run, order: Path) -> tuple[dict[str, Any], str]:
    """Makes one peer hang. Returns the record of its loss, and its stacks."""
    run.wait_until_training()
    order.touch()
    (lost,) = run.wait_for("PeerLost", within_s=60.0)
    assert f"it hangs for swarm.hang_s={HANG_S};" in lost["cause"]
    (stacks,) = (each["text"] for each in run.events("Notice") if 'Thread "train loop"' in each["text"])
    stuck = Path("/proc", order.with_suffix(".pid").read_text(), "exe")  # a zombie has none
    wait_for(lambda: not stuck.exists(), within_s=15.0, what="the end of the stuck process")
    return lost, stacks


def seconds_until_it_trains_again(run: Run, lost: dict[str, Any], order: Path) -> float:
    def later_reports() -> list[float]:
        own = [each["wall_time"] for each in run.events("Progress") if each["peer_index"] == lost["peer_index"]]
        return [at for at in own if at > lost["wall_time"]]

    first, *_ = wait_for(later_reports, within_s=120.0, what="a step of the replacement")
    return first - order.with_suffix(".pid").stat().st_mtime


def test_peer_with_deadlocked_data_loader_is_replaced(ray: str, tmp_path: Path) -> None:
    """The loop also pauses for longer than the limit in `no_hang_timeout`, and the other peer waits as long."""
    order = tmp_path / "hang"
    words = (
        "train.loop=tests.job.hanging_loop:train",
        f"train.loop_args={{folder: {tmp_path}, pause_s: {HANG_S + 2}}}",
    )
    swarm = ("swarm.num_peers=2", f"swarm.hang_s={HANG_S}", "swarm.max_replacements=1")
    with Run(tmp_path / "run", *words, *swarm, address=ray) as run:
        lost, stacks = hang_and_wait_for_loss(run, order)
        print(f"trains again after {seconds_until_it_trains_again(run, lost, order):.1f} s: {lost['cause']}")
        (tmp_path / "enough").touch()
        assert run.finish().code == 0, run
    assert "dataloader.py" in stacks
    assert len(run.events("PeerLost")) == 1
    assert len(run.events("PeerFinished")) == 2


def test_peer_with_hanging_rank_is_replaced(ray: str, tmp_path: Path) -> None:
    order = tmp_path / "hang"
    words = ("model.factory=tests.job.hanging_loop:StuckRank", f"model.args={{order: {order}, step_s: 0.05}}")
    swarm = ("swarm.num_peers=2", "swarm.processes_per_peer=2", f"swarm.hang_s={HANG_S}")
    with Run(tmp_path / "run", *words, *swarm, "train.local_steps=100000", address=ray) as run:
        lost, stacks = hang_and_wait_for_loss(run, order)
        print(f"trains again after {seconds_until_it_trains_again(run, lost, order):.1f} s: {lost['cause']}")
    assert "hang_if_ordered" in stacks.partition("Rank 1:")[2]
