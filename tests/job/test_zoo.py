"""Models as people have them, trained by two peers from end to end."""

from __future__ import annotations

from pathlib import Path

import pytest

from ray_gossip.causes import Code
from tests.job.runs import train


TWO_PEERS = (
    *("swarm.num_peers=2", "gossip.steps=10", "gossip.overlap=false", "gossip.matchmaking_s=20"),
    *("train.local_steps=60", "train.eval_every=1000"),
)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "at_least", "averaged_bytes"),
    [("Frozen", 0.85, 4 * 650), ("Several", 0.9, 4 * 5002)],
)
def test_the_averaged_model_is_as_accurate_as_its_peers(
    kind: str, at_least: float, averaged_bytes: int, ray: str, tmp_path: Path
) -> None:
    run = train(tmp_path / "run", *TWO_PEERS, f"model.factory=tests.zoo:{kind}", address=ray)
    summary = run.summary
    assert summary["merged_accuracy"] >= at_least, summary
    assert summary["merged_accuracy"] >= max(summary["peer_accuracy"]) - 0.03
    assert summary["rounds"]["averaged"] >= 12
    # A peer whose rounds began early may start one more after its groupmate has finished.
    causes = [report["cause"] for report in run.events("RoundReport") if report["outcome"] != "averaged"]
    assert all(Code.IS_DONE in cause for cause in causes), causes
    assert summary["averaged_bytes"] == averaged_bytes
    assert summary["merged_batch_norm"] == ("recalibrated" if kind == "Several" else "none")
