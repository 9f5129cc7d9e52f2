"""With default settings, the saved model holds the whole training, and the summary counts it truly.

Each sample has a cell in the model, to which training on it adds. So `model.pt` shows which ones it has learned from.
"""

import itertools
import os
import signal
import time
from pathlib import Path

import pytest
import torch

import ray_gossip
from tests.job.machines import start_machines
from tests.job.runs import COMMAND, ROOT, RUN_S, Run
from tests.job.waiting import wait_for

pytestmark = pytest.mark.slow

NUM_PEERS, NUM_SAMPLES, STEP_S = 4, 800, 0.2
FAULT_AFTER = NUM_SAMPLES // 5  # samples
CUT_S = 20.0  # Ray itself gives up a node that is silent for longer
UNREPORTED_S = 3.0  # of a killed peer's last steps, which nobody else knows of


def train(config):
    """Writes down each sample that it trains on. The peers in `stopping` end their loop early."""
    model = torch.nn.ParameterList([torch.zeros(NUM_SAMPLES), torch.zeros(30_000)])
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    peer = ray_gossip.join(model, optimizer=optimizer)
    loader = peer.loader(range(NUM_SAMPLES))

    batches = (batch for _ in loader.epochs(1) for batch in loader)
    num_steps = FAULT_AFTER // NUM_PEERS if peer.peer_index in config["stopping"] else None
    with Path(config["folder"], f"{os.getpid()}.samples").open("w") as log:
        for batch in itertools.islice(batches, num_steps):
            time.sleep(STEP_S)
            optimizer.zero_grad()
            (0.01 * (model[1] * torch.randn(30_000)).sum() - model[0][batch].sum()).backward()
            optimizer.step()
            print(*batch.tolist(), file=log, flush=True)
    peer.leave()


def start_run(folder, *words, stopping=(), **options):
    loop = (f"train.loop={__name__}:train", f"train.loop_args={{folder: {folder}, stopping: {[*stopping]}}}")
    return Run(folder / "run", *loop, f"swarm.num_peers={NUM_PEERS}", *words, **options)


def trained_samples(folder):
    return [int(word) for file in folder.glob("*.samples") for word in file.read_text().split()]


def wait_until_fault_is_due(run, folder):
    def is_due():
        assert run.running, run.finish()
        return len(trained_samples(folder)) >= FAULT_AFTER

    wait_for(is_due, within_s=RUN_S, what="a fifth of the work")


def assert_model_and_counts_are_true(run, folder, *, max_unreported=0):
    cells = torch.load(run.run_dir / "model.pt", weights_only=True)["0"]
    num_learned = int((cells > 0.2 / NUM_PEERS).sum())
    trained = trained_samples(folder)
    counts = {name: run.summary[f"samples_{name}"] for name in ("asked", "trained", "repeated", "skipped")}
    found = f"learned from {num_learned} of {NUM_SAMPLES} samples in {len(trained)} steps; the summary has {counts}"
    print(found)

    assert num_learned >= 0.99 * NUM_SAMPLES, found
    assert set(trained) == set(range(NUM_SAMPLES)), found
    assert (counts["asked"], counts["skipped"]) == (NUM_SAMPLES, 0), found
    assert abs(counts["trained"] - len(trained)) <= max_unreported, found
    assert counts["repeated"] == counts["trained"] - NUM_SAMPLES, found


def test_model_holds_the_work_of_a_killed_peer(ray, tmp_path):
    with start_run(tmp_path, address=ray) as run:
        wait_until_fault_is_due(run, tmp_path)
        os.kill(next(each["pid"] for each in run.events("PeerStarted") if each["peer_index"] == 0), signal.SIGKILL)
        assert run.finish().code == 0, run
    assert [lost["peer_index"] for lost in run.events("PeerLost")] == [0]
    assert_model_and_counts_are_true(run, tmp_path, max_unreported=UNREPORTED_S / STEP_S)


def test_model_holds_the_work_that_follows_an_early_end_of_most_peers(ray, tmp_path):
    with start_run(tmp_path, stopping=[0, 1, 2], address=ray) as run:
        assert run.finish(2 * RUN_S).code == 0, run
    assert not run.events("PeerLost")
    assert_model_and_counts_are_true(run, tmp_path)


def test_model_holds_the_work_of_both_sides_of_a_cut(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(str(ROOT / "benchmarks"))
    from support.links import Link, Links, why_not

    if reason := why_not(Link()):
        pytest.skip(reason)
    with Links(2) as links, start_machines(links.places, ["", ""], folder=tmp_path) as address:
        near, far = links.places
        two_on_each = "swarm.cpus_per_peer=1"
        with start_run(tmp_path, two_on_each, program=near.command(COMMAND), address=address) as run:
            wait_until_fault_is_due(run, tmp_path)
            links.set(far, "down")
            time.sleep(CUT_S)
            links.set(far, "up")
            assert run.finish().code == 0, run
    assert not run.events("PeerLost")
    assert_model_and_counts_are_true(run, tmp_path)
