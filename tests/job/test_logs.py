"""What peers print reaches the run's folder and the driver's output."""

import json
import re

import pytest

from tests.job.runs import Run, finish, train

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
