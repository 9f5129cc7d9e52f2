"""A driver does not wait forever for the actor that keeps its lease."""

import sys

import psutil

from tests.job.runs import finish_in

DRIVER = """
import os, sys, time, psutil, ray
from pathlib import Path
from ray_gossip.config.schema import Config
from ray_gossip.config.factory import Factories
from ray_gossip.driver import lease
from ray_gossip.errors import SwarmError

ray.init(address=sys.argv[1])
lease._answer_s = lambda config: 1.0
held = lease.Lease.create(Path.cwd(), Config(), run_id="frozen", checkpoints=None, resumed_step=-1)
(actor,) = lease.find_actors("frozen/").values()
pid = ray.get(actor.__ray_call__.remote(lambda _: os.getpid()))
ray.get(actor.renew.remote(0, lease._this_process()))  # so that the actor ends after this process
Path("pid").write_text(str(pid))
psutil.Process(pid).suspend()

for call in (lambda: lease.Lease.acquire(Path.cwd(), Config()), lambda: held.pickle_factories(Factories())):
    try:
        call()
    except SwarmError as error:
        print(error, flush=True)
with held:
    time.sleep(60)
"""


def test_driver_names_a_frozen_lease_and_exits(ray, tmp_path):
    try:
        done = finish_in(tmp_path, [sys.executable, "-c", DRIVER, ray])
    finally:
        for file in tmp_path.glob("pid"):
            psutil.Process(int(file.read_text())).resume()
    assert done.stdout.count("the run's lease has not answered for 1 s") == 2, done.stderr
    assert "this driver exits, because the run's lease has not answered" in done.stderr
    assert done.returncode == 1
