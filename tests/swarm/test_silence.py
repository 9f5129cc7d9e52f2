"""What a script without a driver prints."""

import re
import subprocess
import sys

import pytest

SCRIPT = """
import sys, torch, ray_gossip
from torch import distributed

distributed.init_process_group("gloo", store=distributed.HashStore(), rank=0, world_size=1)
model = ray_gossip.GossipDataParallel(torch.nn.Linear(2, 2), config={"silence": sys.argv[1:]})
model.peer.step()
model.peer.leave()
model.peer.step()
model.peer.step()
distributed.destroy_process_group()
"""
CODES = ["job_layout", "address", "pace", "final_average", "steps_after_leave"]


@pytest.mark.parametrize("silence", [CODES[:2], CODES[2:]])
def test_script_prints_all_but_the_silenced_notices_with_their_codes(silence):
    done = subprocess.run([sys.executable, "-c", SCRIPT, *silence], capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    assert re.findall(r"ray_gossip: (\S+)", done.stderr) == [f"[{code}]" for code in CODES if code not in silence]
