"""Which ends of a job's driver lead to a restart. The driver is a function that ends as it is told."""

import subprocess
import sys

import pytest

JOB = """
import os, signal, sys, time
from argparse import Namespace
from ray_gossip.cli.restarts import run_with_restarts

def die():
    os.kill(os.getpid(), signal.SIGKILL)

def run(options):
    if "handler" in options:
        return print("stop", flush=True)
    signal.signal(signal.SIGTERM, lambda *_: print("signal", flush=True))
    print("resume" if options.resume else "start", flush=True)
    exec(sys.argv[1])
    return 0

sys.exit(run_with_restarts(run, Namespace(command="train", run_dir="/run", resume="--resume" in sys.argv)))
"""


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("driver", "code", "output"),
    [
        ("options.resume or die()", 0, "start resume"),
        ("die()", 137, "start" + 5 * " resume"),
        ("sys.exit(2)", 2, "start"),
        ("1 / 0", 1, "start"),
        ("signal.raise_signal(15); die()", 137, "start signal stop"),
        ("os.kill(os.getppid(), 15); signal.pause()", 0, "start signal"),
        ("os.kill(os.getppid(), 9); time.sleep(2)", -9, "start signal"),
        ("os.killpg(0, 15); time.sleep(1)", 0, "start signal"),
    ],
)
def test_only_killed_driver_is_restarted_and_each_signal_arrives_once(driver, code, output):
    command = [sys.executable, "-c", JOB, driver]
    done = subprocess.run(command, capture_output=True, text=True, start_new_session=True, timeout=60, check=False)
    assert (done.returncode, done.stdout.split()) == (code, output.split()), done


def test_first_driver_resumes_if_the_user_has_asked_for_it():
    done = subprocess.run([sys.executable, "-c", JOB, "pass", "--resume"], capture_output=True, text=True, check=True)
    assert done.stdout == "resume\n"
