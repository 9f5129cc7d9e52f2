"""Runs training from Python, with the interface of Ray's trainers: build a trainer, call `fit()`, read the result."""

from __future__ import annotations

import contextlib
import inspect
import os
import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ray_gossip.api.ray_train import (
    has_default_run_dir,
    has_generated_name,
    reject_unsupported_arguments,
    run_dir_from_run_config,
    translate_checkpoint_config,
    translate_failure_config,
    translate_scaling_config,
)
from ray_gossip.config import Config, parse, to_config
from ray_gossip.config.factory import Factories, Factory, bind_loop_arguments, qualified_name
from ray_gossip.config.masking import remember_secrets
from ray_gossip.errors import ConfigError, ResourceError
from ray_gossip.system.interrupts import exit_on_sigterm
from ray_gossip.system.screen import failsafe_stream
from ray_gossip.system.storage import is_uri, path_outlives_ray_job

if TYPE_CHECKING:
    from ray_gossip.tuning.trial import WithinTrial


@dataclass(frozen=True)
class Checkpoint:
    """The averaged model of a run, in a folder that holds `model.pt`."""

    path: Path

    @contextlib.contextmanager
    def as_directory(self) -> Iterator[Path]:
        """Yields the folder. Unlike in Ray Train, it remains after the context exits."""
        yield self.path

    def state_dict(self) -> dict[str, Any]:
        """Loads the model's tensors on the CPU, for `load_state_dict`."""
        import torch

        state: dict[str, Any] = torch.load(self.path / "model.pt", map_location="cpu", weights_only=True)
        return state


@dataclass(frozen=True, kw_only=True)
class Result:
    """The result of a run."""

    metrics: dict[str, Any]  # the content of summary.json: merged_accuracy, peer_accuracy, rounds, samples_per_s, ...
    path: Path  # the run's folder: TensorBoard, events.jsonl, config.yaml, ...
    checkpoint: Checkpoint
    error: None = None  # as in Ray's results; `fit` raises instead


def _is_callable_but_not_module(value: object) -> bool:
    """Returns whether `value` is a callable other than a torch module, without importing torch."""
    classes = {f"{base.__module__}.{base.__qualname__}" for base in type(value).__mro__}
    return callable(value) and "torch.nn.modules.module.Module" not in classes


class GossipTrainer:
    """Trains one model by gossip averaging on a Ray cluster.

    Give it either a training loop, as for Ray Train's TorchTrainer, or a model and data. It uses the connected cluster,
    else the one at RAY_ADDRESS, else starts a local one. Functions must be picklable by cloudpickle.

    Args:
        train_loop_per_worker: a training function with one argument or none. It runs in every peer, and calls
            `ray_gossip.join(model)`.
        train_loop_config: the argument of that function. Default: {}.
        scaling_config: Ray Train's ScalingConfig: the number of peers and their resources. Overrides the config's
            `swarm` section.
        run_config: Ray Train's RunConfig. Its name and storage_path give the folder of the results.
            FailureConfig(max_failures=...) limits how often a peer is replaced, for loops that continue from
            `peer.local_step`. CheckpointConfig selects the checkpoints to keep, for loops that call `peer.checkpoint`:
            the latest num_to_keep, and the best.
        model: a function that builds the model, or its name as package.module:function. Overrides `model.name`; see
            `ray_gossip.config.ModelConfig.factory`.
        data: the same for the data set; see `ray_gossip.config.DataConfig.factory`.
        config: all other settings: a Config, a mapping such as {"gossip": {"group_size": 4}}, or a YAML file.
        num_peers, cpus_per_peer, gpus_per_peer: override the config's `swarm` section.
        run_dir: a new folder for the results. Default: runs/<run id>.
        resume: resume the run in `run_dir` from its latest checkpoint, or start it if there is none, so that the same
            script can be run again after a failure. Settings that are not given keep their saved values; a Config gives
            them all.
        verbose: show the progress on standard output.
        of_torch_trainer: other arguments of Ray Train's TorchTrainer. Each raises an error that says what to use.

    Raises:
        ConfigError: one line that names the key and the fix.
    """

    def __init__(
        self,
        train_loop_per_worker: Factory | None = None,
        *,
        train_loop_config: Any = None,
        scaling_config: Any = None,
        run_config: Any = None,
        model: Factory | str | None = None,
        data: Factory | str | None = None,
        config: Config | Mapping[str, Any] | Path | str | None = None,
        num_peers: int | None = None,
        cpus_per_peer: float | None = None,
        gpus_per_peer: float | None = None,
        run_dir: Path | str | None = None,
        resume: bool = False,
        verbose: bool = True,
        **of_torch_trainer: Any,
    ) -> None:
        reject_unsupported_arguments(of_torch_trainer)
        remember_secrets(train_loop_config)  # it is not part of the config if it holds more than plain data
        if run_dir is not None and is_uri(run_dir):
            raise ConfigError(f"run_dir={run_dir} is a URI, which only the command line takes; name a folder")
        named = run_dir_from_run_config(run_config)
        self._run_dir = named if run_dir is None else Path(run_dir).expanduser()
        self._notices: list[str] = []
        if resume and self._run_dir is not None and not isinstance(config, Config):
            from ray_gossip.driver.resume import config_for_resume

            source = config if config is None or isinstance(config, Mapping) else Path(config)
            config, self._notices = config_for_resume(self._run_dir, source or {})
        values = to_config(config).model_dump()
        values["swarm"] |= translate_scaling_config(scaling_config) | translate_failure_config(run_config)
        values["checkpoint"] |= translate_checkpoint_config(run_config)
        if run_dir is not None and not has_default_run_dir(run_config):
            raise ConfigError("run_dir and run_config.name both name the folder of the results: keep one of them")
        loop = train_loop_per_worker
        if loop is None and train_loop_config is not None:
            raise ConfigError("train_loop_config is for a train_loop_per_worker, but none was given")
        if loop is not None:
            argument = values["train"]["loop_args"] if train_loop_config is None else train_loop_config
            values["train"] |= _build_train_section_for_user_loop(loop, argument, others={"model": model, "data": data})
        swarm = {"num_peers": num_peers, "cpus_per_peer": cpus_per_peer, "gpus_per_peer": gpus_per_peer}
        values["swarm"] |= {key: value for key, value in swarm.items() if value is not None}
        for section, given in (("model", model), ("data", data)):
            if given is not None and not isinstance(given, str) and not _is_callable_but_not_module(given):
                raise ConfigError(
                    f"{section} is a {type(given).__name__}: give a function that builds it, such as "
                    f"{section}=lambda: ..., because each peer builds its own"
                )
            if given is not None:
                values[section] |= {"name": None, "factory": given if isinstance(given, str) else qualified_name(given)}
        self.config = parse(values)
        self._factories = Factories(
            model=None if isinstance(model, str) else model,
            data=None if isinstance(data, str) else data,
            loop=loop,
            loop_config=train_loop_config,
        )
        if resume and self._run_dir is None:
            raise ConfigError("resume=True needs run_dir: name the folder of the run to resume or start")
        self._resume = resume
        self._verbose = verbose
        self._has_default_folder = run_dir is None and has_default_run_dir(run_config)
        self._has_generated_name = run_dir is None and named is not None and has_generated_name(run_config)
        self._has_scaling_config = scaling_config is not None

    def fit(self) -> Result:
        """Trains until the run ends.

        Raises:
            UserError: one line that names the problem and the fix.
            SwarmError: the run could not continue. What it wrote so far is readable in its folder.
            KeyboardInterrupt, SystemExit: after a graceful stop by Ctrl-C or SIGTERM.
        """
        from ray_gossip.api import launch
        from ray_gossip.driver.cluster import connected_cluster_address
        from ray_gossip.driver.resume import PYTHON

        if (folder := self.config.module_path) is not None and (folder := str(Path(folder).absolute())) not in sys.path:
            sys.path.append(folder)
        trial = _current_trial(resume=self._resume)
        address = connected_cluster_address() or os.environ.get("RAY_ADDRESS")
        with contextlib.ExitStack() as stack:
            stack.enter_context(exit_on_sigterm(within_s=self.config.swarm.stop_s + 4.0))
            if self._has_scaling_config:
                stack.enter_context(_add_scaling_config_hint_to_errors())
            stream = failsafe_stream(sys.stdout) if self._verbose else stack.enter_context(Path(os.devnull).open("w"))
            if trial is not None and self._has_default_folder:
                run_dir: Path | None = trial.run_dir
            else:
                run_dir = self._resolve_run_dir(launch.new_run_id())
            if trial is None and not path_outlives_ray_job(run_dir):
                stream.write("the results are in this job's working directory, which Ray deletes: give run_dir\n")
            stream.write("".join(f"{notice}\n" for notice in self._notices))
            summary = launch.train(
                self.config,
                address=None if address in (None, "", "local") else address,
                run_dir=run_dir,
                trial=trial,
                resume=self._resume,
                stream=stream,
                factories=self._factories,
                terms=PYTHON,
            )
        path = Path(summary["run_dir"]).absolute()
        places = {key: str(Path(summary[key]).absolute()) for key in ("run_dir", "model") if summary[key]}
        return Result(metrics={**summary["reported"], **summary, **places}, path=path, checkpoint=Checkpoint(path))

    def _resolve_run_dir(self, run_id: str) -> Path | None:
        """Returns the folder of the results.

        The run id replaces a name that Ray Train generated, because such a name differs between processes and is the
        same for two runs that share a RunConfig.
        """
        if self._run_dir is None or not self._has_generated_name:
            return self._run_dir
        if self._resume:
            raise ConfigError("resume=True needs the name of the run to resume: give RunConfig(name=...)")
        return self._run_dir.with_name(run_id)


@contextlib.contextmanager
def _add_scaling_config_hint_to_errors() -> Iterator[None]:
    """Adds the names of ScalingConfig's arguments to a ResourceError, which names config keys."""
    try:
        yield
    except ResourceError as error:
        names = "scaling_config's num_workers or resources_per_worker, such as resources_per_worker={'CPU': 0.25}"
        raise ResourceError(f"{error}; here these are {names}") from error


def _current_trial(*, resume: bool) -> WithinTrial | None:
    """Returns the Ray Tune trial in which `fit` was called, if any. Outside a trial, it does not import Ray Tune."""
    if "ray.tune" not in sys.modules:
        return None
    from ray_gossip.tuning.trial import current_trial

    return current_trial(resume=resume)


def _build_train_section_for_user_loop(loop: Factory, argument: Any, *, others: Mapping[str, Any]) -> dict[str, Any]:
    """Checks a loop and returns its keys for the `train` section. They include its argument if that is plain data."""
    if not _is_callable_but_not_module(loop):
        raise ConfigError(f"train_loop_per_worker is a {type(loop).__name__}, not a function that trains")
    for name, given in others.items():
        if given is not None:
            value = given if isinstance(given, str) else qualified_name(given)
            raise ConfigError(f"{name}={value} is for runs without a loop of their own: the loop builds its own")
    name = qualified_name(loop)
    if inspect.iscoroutinefunction(loop) or inspect.isgeneratorfunction(loop):
        raise ConfigError(f"train_loop_per_worker={name} has async or yield in it: calling it would not run its body")
    with contextlib.suppress(TypeError, ValueError):  # a function written in C may have no signature
        bind_loop_arguments("train_loop_per_worker", name, inspect.signature(loop), argument)
    keys = {"loop": name, "loop_args": {} if argument is None else argument}
    try:
        parse({"train": keys})
    except ConfigError:
        return {"loop": name}
    return keys
