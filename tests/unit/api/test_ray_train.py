"""Ray Train's configs: what they mean here, and a line for what has no meaning."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import ray.train
import torch
from ray.train import CheckpointConfig, FailureConfig, RunConfig, ScalingConfig

from ray_gossip import GossipTrainer
from ray_gossip.api.ray_train import has_default_run_dir, run_dir_from_run_config, translate_scaling_config
from ray_gossip.errors import ConfigError, ResourceError
from ray_gossip.host.user_loop import is_raised_by_ray_train


def loop(config: dict[str, Any]) -> None:
    """Trains nothing."""


def test_scaling_config_maps_to_swarm_config() -> None:
    scaling = ScalingConfig(
        num_workers=3,
        use_gpu=True,
        resources_per_worker={"CPU": 2, "fast": 1},
        placement_strategy="SPREAD",
        accelerator_type="H100",
    )
    swarm = GossipTrainer(loop, train_loop_config={"lr": 0.1}, scaling_config=scaling).config.swarm
    assert (swarm.num_peers, swarm.gpus_per_peer, swarm.cpus_per_peer, swarm.placement) == (3, 1, 2, "SPREAD")
    assert (swarm.accelerator_type, swarm.resources_per_peer) == ("H100", {"fast": 1})
    assert translate_scaling_config(ScalingConfig(num_workers=2)) == {
        "num_peers": 2,
        "gpus_per_peer": 0.0,
        "cpus_per_peer": 1.0,
        "placement": "PACK",
    }
    assert translate_scaling_config(None) == {}


def test_resource_error_uses_scaling_config_argument_names(tmp_path: Path) -> None:
    trainer = GossipTrainer(loop, scaling_config=ScalingConfig(num_workers=1000), run_dir=tmp_path / "run")
    with pytest.raises(ResourceError, match=r"needs 1,000 CPUs .*resources_per_worker=\{'CPU': 0\.25\}$"):
        trainer.fit()


def test_run_config_maps_to_run_dir() -> None:
    assert run_dir_from_run_config(None) is None
    assert run_dir_from_run_config(RunConfig(name="a")) == Path.home() / "ray_results" / "a"
    assert run_dir_from_run_config(RunConfig(name="a", storage_path="/data")) == Path("/data/a")
    assert run_dir_from_run_config(RunConfig(name="a?", storage_path="s3://b/?region=x")) == "s3://b/a%3F?region=x"


@pytest.mark.parametrize(("most", "replacements"), [(0, 0), (2, 2), (-1, 1_000_000_000)])
def test_max_failures_maps_to_max_replacements(most: int, replacements: int) -> None:
    run = RunConfig(name="a", failure_config=FailureConfig(max_failures=most))
    assert GossipTrainer(loop, run_config=run).config.max_replacements == replacements


def test_elastic_num_workers_maps_to_min_peers_and_num_peers() -> None:
    run = RunConfig(name="a", failure_config=FailureConfig(max_failures=3))
    swarm = GossipTrainer(loop, scaling_config=ScalingConfig(num_workers=(1, 4)), run_config=run).config.swarm
    assert (swarm.min_peers, swarm.num_peers) == (1, 4)


def test_checkpoint_config_maps_to_retention_settings() -> None:
    best = CheckpointConfig(num_to_keep=5, checkpoint_score_attribute="loss", checkpoint_score_order="min")
    checkpoint = GossipTrainer(loop, run_config=RunConfig(name="a", checkpoint_config=best)).config.checkpoint
    assert (checkpoint.keep, checkpoint.best_by) == (5, "min:loss")
    checkpoint = GossipTrainer(loop, run_config=RunConfig(name="a")).config.checkpoint
    assert (checkpoint.keep, checkpoint.best_by) == (2, None)


def test_config_records_loop_name_and_only_serializable_loop_args() -> None:
    plain = GossipTrainer(loop, train_loop_config={"lr": 0.1}).config.train
    assert (plain.loop, plain.loop_args) == ("tests.unit.api.test_ray_train:loop", {"lr": 0.1})
    other = GossipTrainer(loop, train_loop_config={"data": object()}).config.train
    assert (other.loop, other.loop_args) == ("tests.unit.api.test_ray_train:loop", {})


@pytest.mark.parametrize(
    ("arguments", "line"),
    [
        (
            {"scaling_config": ScalingConfig(use_tpu=True)},
            r"scaling_config\.use_tpu=True: it has no meaning for a swarm",
        ),
        ({"scaling_config": 4}, "scaling_config is a int, not Ray Train's ScalingConfig"),
        (
            {"run_config": RunConfig(failure_config=FailureConfig(controller_failure_limit=3))},
            r"failure_config\.controller_failure_limit=3: it has no meaning for a swarm; leave it out",
        ),
        (
            {"scaling_config": ScalingConfig(num_workers=(1, 4))},
            r"swarm\.min_peers needs swarm\.max_replacements: peers come in while the swarm runs",
        ),
        ({"run_config": RunConfig(name="a"), "run_dir": "b"}, "keep one of them"),
        ({"model": "a:b"}, "model=a:b is for runs without a loop of their own"),
        ({"datasets": {"train": None}}, r"has no datasets: give them in train_loop_config, .* peer\.shard_of"),
        ({"config": {"engine": "hivemind"}}, "engine=hivemind needs the optimizer, which train.loop keeps to itself"),
    ],
)
def test_unsupported_ray_train_options_are_rejected_with_one_line_error(arguments: dict[str, Any], line: str) -> None:
    with pytest.raises(ConfigError, match=line) as error:
        GossipTrainer(loop, **arguments)
    assert "\n" not in str(error.value)


def test_exceptions_from_ray_train_are_distinguished_from_other_errors() -> None:
    for call, is_of_theirs in ((lambda: ray.train.report({"loss": 1.0}), True), (lambda: 1 / 0, False)):
        with pytest.raises((RuntimeError, ZeroDivisionError)) as error:
            call()
        assert is_raised_by_ray_train(error.value) == is_of_theirs


async def coroutine(config: dict[str, Any]) -> None:
    """Is never run."""


def generator(config: dict[str, Any]) -> Iterator[int]:
    yield 1


@pytest.mark.parametrize(
    ("function", "arguments", "line"),
    [
        (coroutine, {}, "coroutine has async or yield in it"),
        (generator, {}, "generator has async or yield in it"),
        (lambda a, b: None, {}, r"has the parameters \(a, b\), but is called with \(config\)"),
        (None, {"train_loop_config": {"lr": 1}}, "train_loop_config is for a train_loop_per_worker"),
        (loop, {"scaling_config": RunConfig()}, "scaling_config is a RunConfig, not Ray Train's ScalingConfig"),
        (loop, {"scaling_config": ScalingConfig}, "scaling_config is a type, not Ray Train's ScalingConfig"),
        (loop, {"run_config": RunConfig(name=3)}, r"run_config\.name=3 is not a string"),
        (loop, {"run_config": RunConfig(name="../x", storage_path="/data")}, "is not the name of a single folder"),
    ],
)
def test_invalid_loop_or_config_objects_are_rejected_at_construction(
    function: Any, arguments: dict[str, Any], line: str
) -> None:
    with pytest.raises(ConfigError, match=line):
        GossipTrainer(function, **arguments)


def test_train_loop_config_accepts_tensors_and_arrays() -> None:
    for argument in (torch.ones(3), np.ones(3)):
        assert GossipTrainer(loop, train_loop_config=argument).config.train.loop_args == {}


def test_non_callable_train_loop_is_rejected() -> None:
    with pytest.raises(ConfigError, match="train_loop_per_worker is a int, not a function that trains"):
        GossipTrainer(3)  # type: ignore[arg-type]


ENDS = """
import os, signal, time
from ray_gossip.system.interrupts import exit_on_sigterm
try:
    with exit_on_sigterm(within_s=30.0):
        os.kill(os.getpid(), signal.SIGTERM)
        time.sleep(60)
finally:
    print("in order", signal.getsignal(signal.SIGTERM) is signal.SIG_DFL)
"""


def test_script_runs_cleanup_and_exits_on_sigterm() -> None:
    done = subprocess.run([sys.executable, "-c", ENDS], capture_output=True, text=True, check=False, timeout=100.0)
    assert (done.returncode, done.stdout) == (128 + signal.SIGTERM, "in order True\n"), done


def test_fit_rejects_ray_client_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ray.util.client.ray.is_connected", lambda: True)
    with pytest.raises(ConfigError, match="cannot drive a swarm through Ray Client"):
        GossipTrainer(verbose=False).fit()


def test_run_config_without_name_or_path_uses_default_run_dir() -> None:
    assert has_default_run_dir(None)
    assert has_default_run_dir(RunConfig(failure_config=FailureConfig(max_failures=3)))
    assert not has_default_run_dir(RunConfig(name="a"))
    assert not has_default_run_dir(RunConfig(storage_path="/data"))


def test_unnamed_run_config_gets_new_folder_per_run_and_cannot_resume(
    tmp_path: Path,
) -> None:
    run = RunConfig(storage_path=str(tmp_path))
    assert [GossipTrainer(loop, run_config=run)._resolve_run_dir(run_id) for run_id in "ab"] == [
        tmp_path / "a",
        tmp_path / "b",
    ]
    with pytest.raises(ConfigError, match=r"give RunConfig\(name=\.\.\.\)"):
        GossipTrainer(loop, run_config=run, resume=True).fit()
    assert GossipTrainer(loop, run_config=RunConfig(), run_dir="~/a")._resolve_run_dir("b") == Path.home() / "a"
    named = RunConfig(name="mine", storage_path="~/results")
    assert GossipTrainer(loop, run_config=named, resume=True)._resolve_run_dir("a") == Path.home() / "results" / "mine"
