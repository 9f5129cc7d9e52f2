"""What peers print reaches the run's folder and the driver's output."""

import json
import os
import re
import signal
import subprocess

import pytest

from tests.job.runs import COMMAND, RUN_S, Run, finish, train
from tests.job.test_takeover import driver_pid, head, wait_for_training  # noqa: F401 - `head` is a fixture
from tests.job.waiting import allowed, wait_for

URI = "train.loop_args.uri=s3://me:hunter2@bucket"


def loop(name):
    return ("swarm.num_peers=2", "swarm.final_s=3", f"train.loop=tests.job.printing_loop:{name}")


def test_bug_in_one_peer_is_found_from_the_drivers_output(ray, tmp_path):
    run = train(tmp_path, *loop("buggy"), URI, address=ray)
    assert json.loads(run.stdout)["model"]
    assert "(peer 0) hello from 0, with s3://me:***@bucket\n" in run.stderr
    assert "hello from 1" not in run.stderr
    for text in ("UserWarning: all peers warn", "a worker prints", "(peer 1) only one peer logs", "Traceback"):
        assert run.stderr.count(text) == 1, run
    assert re.search(r'printing_loop.py", line \d+, in buggy\n.*\(peer 1\) +config\["misspelled"\]', run.stderr)
    assert " INFO " not in run.stderr

    of_peer = finish("logs", str(tmp_path), "--peer", "1").stdout
    for text in ("stdout hello from 1", "stdout a worker prints", "stderr KeyError: 'misspelled'", "members: 2"):
        assert text in of_peer
    assert "hello from 0" not in of_peer
    assert re.search("driver WARNING .* peer 1 is lost", finish("logs", str(tmp_path), "--follow").stdout)
    assert finish("logs", str(tmp_path), "--peer", "2").stderr.endswith("no such peer; give 0 to 1\n")


@pytest.mark.slow
def test_output_of_all_ranks_is_printed_above_the_live_table(ray, tmp_path):
    words = (*loop("buggy")[1:], URI, "swarm.num_peers=1", "swarm.processes_per_peer=2")
    with Run(tmp_path, *words, address=ray, terminal=True) as run:
        assert run.finish().code == 0, run
    for rank in (0, 1):
        assert f"rank {rank} begins" in run.stdout
    assert re.search(r"\x1b\[2K\(peer 0\) ", run.stdout), "the table is erased first"


@pytest.mark.slow
def test_flood_is_counted_and_last_lines_outlast_a_segmentation_fault(ray, tmp_path):
    run = train(tmp_path, *loop("flooding"), address=ray)
    log = (tmp_path / "logs/peer-01.log").read_text()
    num_dropped = sum(int(each.replace(",", "")) for each in re.findall(r"\[([\d,]+) bytes were dropped", log))
    assert num_dropped + 100 * log.count("x" * 99) == pytest.approx(30_000_000, abs=100)  # Ray prints a line too
    assert num_dropped > 25_000_000
    for text in ("stdout last words\n", "stderr 100%\n", "stderr \\xff\\x00\n"):
        assert text in log
    assert "(peer 1) Fatal Python error: Segmentation fault" in run.stderr
    assert re.search(r'printing_loop.py", line \d+ in flooding', run.stderr)


@pytest.mark.slow
def test_job_is_followed_across_a_takeover_without_gaps_or_secrets(head, tmp_path):  # noqa: F811
    run_dir, laptop, followed = tmp_path / "run", tmp_path / "laptop", tmp_path / "followed"
    laptop.mkdir()
    words = (*loop("counting"), URI, f"train.loop_args.end={tmp_path / 'end'}", "swarm.placement=STRICT_SPREAD")
    options = ("--run-dir", str(run_dir), "--job-id", "counting", "--no-wait")
    submitted = head.our_submit(*words, *options, folder=laptop, RAY_GOSSIP_LOG_LEVEL="debug")
    assert submitted.returncode == 0, submitted

    follow = [*COMMAND, "logs", "counting", "--follow", "--address", head.dashboard]
    with followed.open("w") as file, subprocess.Popen(follow, cwd=laptop, env=head.environment, stdout=file) as logs:
        try:
            wait_for(lambda: "peer-01 stdout count 9" in followed.read_text(), within_s=60.0, what=followed.read_text)
            os.kill(driver_pid(run_dir), signal.SIGKILL)
            wait_for_training(run_dir, takeovers=1)
            (secret_file,) = head.secrets.iterdir()
            secret = secret_file.read_text().strip()
            (tmp_path / "end").symlink_to(secret_file)
            assert logs.wait(allowed(RUN_S)) == 0
        finally:
            logs.kill()

    text = followed.read_text()
    for peer in ("peer-00", "peer-01"):
        total = int(re.search(rf"{peer} stdout counted (\d+), and read \*\*\*", text)[1])
        counts = [int(each) for each in re.findall(rf"{peer} stdout count (\d+)", text)]
        assert list(dict.fromkeys(counts)) == list(range(total))
        assert len(counts) - total < 40, "only a kill between two writes repeats lines: those of one read"
        for logger in ("ray_gossip.swarm.gossip", "hivemind"):
            assert f"{peer} DEBUG {logger}" in text
    stored = "".join(path.read_text() for path in (run_dir / "logs").iterdir())
    assert secret not in stored + head.job_log("counting")
    assert "hunter2" not in stored
