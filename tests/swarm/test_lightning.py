"""Lightning's trainers as real peers, without a driver."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]

DEADLINE_S = 300.0
WITH_ONE_PACKAGE = """
import importlib, sys
package, missing = sys.argv[1:]
sys.modules[missing] = None  # as if it were not installed
from ray_gossip.integrations.lightning import GossipCallback
lightning = importlib.import_module(package)
trainer = lightning.Trainer(max_steps=2, accelerator="cpu", callbacks=GossipCallback())
trainer.fit(importlib.import_module(f"{package}.demos.boring_classes").BoringModel())
"""


@pytest.mark.parametrize(
    ("package", "missing"), [("lightning.pytorch", "pytorch_lightning"), ("pytorch_lightning", "lightning")]
)
def test_either_package_of_lightning_is_enough(package: str, missing: str, tmp_path: Path) -> None:
    command = [sys.executable, "-c", WITH_ONE_PACKAGE, package, missing]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert done.returncode == 0, done.stderr
    assert "this is peer 0" in done.stderr


@pytest.mark.parametrize("package", ["lightning.pytorch", "pytorch_lightning"])
def test_callback_belongs_to_both_packages(package: str) -> None:
    from ray_gossip.integrations.lightning import GossipCallback

    assert isinstance(GossipCallback(), pytest.importorskip(package).Callback)
