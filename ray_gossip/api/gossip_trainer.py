"""Runs training from Python, with the interface of Ray's trainers: build a trainer, call `fit()`, read the result."""

from __future__ import annotations

import contextlib
import inspect
import os
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ray_gossip.api.callbacks import RunContext, UserCallbacks
from ray_gossip.api.ray_train import (
    callbacks_from_run_config,
    has_default_run_dir,
    has_generated_name,
    reject_unsupported_arguments,
    run_dir_from_run_config,
    translate_checkpoint_config,
    translate_failure_config,
    translate_scaling_config,
)
from ray_gossip.api.result import Checkpoint, Result
from ray_gossip.api.script_runs import ScriptRuns
from ray_gossip.config.factory import Factories, Factory, bind_loop_arguments, qualified_name
from ray_gossip.config.loading import to_config
from ray_gossip.config.masking import remember_secrets
from ray_gossip.config.schema import Config, parse
from ray_gossip.errors import ConfigError, ResourceError
from ray_gossip.events.notifier import lines_to_print
from ray_gossip.events.records import Notice
from ray_gossip.system.installation import require_linux
from ray_gossip.system.interrupts import exit_on_sigterm
from ray_gossip.system.mirror import LAST_UPLOAD_S, Mirror
from ray_gossip.system.screen import failsafe_stream
from ray_gossip.system.storage import dirname, is_uri, join_path, path_outlives_ray_job
from ray_gossip.telemetry.state.summary import Summary

if TYPE_CHECKING:
    from ray_gossip.tuning.trial import WithinTrial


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
        run_config: Ray Train's RunConfig. Its name and storage_path give the folder or URI of the results.
            FailureConfig(max_failures=...) limits how often a peer is replaced, for loops that continue from
            `peer.local_step`. CheckpointConfig selects the checkpoints to keep, for loops that call `peer.checkpoint`:
            the latest num_to_keep, and the best. Its callbacks are called in a thread of this process.
        model: a function that builds the model, or its name as package.module:function. Overrides `model.name`; see
            the key `model.factory`.
        data: the same for the data set; see the key `data.factory`.
        config: all other settings: a Config, a mapping such as {"gossip": {"group_size": 4}}, or a YAML file.
        num_peers, cpus_per_peer, gpus_per_peer: override the config's `swarm` section.
        run_dir: a new folder or URI for the results. Default: runs/<run id>.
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
        named = run_dir_from_run_config(run_config)
        self._run_dir = named if run_dir is None else _to_folder_or_uri(run_dir)
        remember_secrets(self._run_dir)
        self._callbacks = callbacks_from_run_config(run_config)

        self._notices: list[Notice] = []
        if resume and self._run_dir is not None and not isinstance(config, Config):
            source = config if config is None or isinstance(config, Mapping) else Path(config)
            config, self._notices = _resumed_config(self._run_dir, source or {})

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
        self._run_config = run_config
        self._scaling_config = scaling_config

    def fit(self) -> Result:
        """Trains until the run ends.

        Raises:
            UserError: one line that names the problem and the fix.
            SwarmError: the run could not continue. What it wrote so far is readable in its folder.
            KeyboardInterrupt, SystemExit: after a graceful stop by Ctrl-C or SIGTERM.
        """
        require_linux("GossipTrainer.fit")
        from ray_gossip.api.launch import new_run_id

        if (folder := self.config.module_path) is not None and (folder := str(Path(folder).absolute())) not in sys.path:
            sys.path.append(folder)

        run_id = new_run_id()
        trial = _current_trial(resume=self._resume)
        if trial is not None and self._has_default_folder:
            place: Path | str = trial.run_dir
        else:
            place = self._resolve_run_dir(run_id) or Path("runs", run_id)
        path = place.absolute() if isinstance(place, Path) else place

        is_restart = self._register_for_restarts(str(path))

        context = RunContext(
            run_id=run_id,
            run_config=self._run_config,
            train_loop_config=self._factories.loop_config,
            scaling_config=self._scaling_config,
        )
        with UserCallbacks(self._callbacks, context, num_peers=self.config.swarm.num_peers) as callbacks:
            summary = self._train(place, trial=trial, resume=self._resume or is_restart, callbacks=callbacks)
            metrics = {**summary["reported"], **summary}
            if isinstance(path, Path):
                metrics |= {key: str(Path(summary[key]).absolute()) for key in ("run_dir", "model") if summary[key]}
            result = Result(metrics=metrics, path=path, checkpoint=Checkpoint(path))
            callbacks.report_result(result)
        return result

    def _train(
        self, place: Path | str, *, trial: WithinTrial | None, resume: bool, callbacks: UserCallbacks
    ) -> Summary:
        """Returns the summary, once all files are at `place`."""
        from ray_gossip.api import launch
        from ray_gossip.driver.cluster import connected_cluster_address
        from ray_gossip.driver.resume import PYTHON

        address = connected_cluster_address() or os.environ.get("RAY_ADDRESS")
        stop_s = self.config.swarm.stop_s + (LAST_UPLOAD_S if is_uri(place) else 0.0)
        with contextlib.ExitStack() as stack:
            stack.enter_context(exit_on_sigterm(within_s=stop_s + 4.0))
            if self._scaling_config is not None:
                stack.enter_context(_add_scaling_config_hint_to_errors())

            stream = failsafe_stream(sys.stdout) if self._verbose else stack.enter_context(Path(os.devnull).open("w"))
            if trial is None and not path_outlives_ray_job(place):
                stream.write("the results are in this job's working directory, which Ray deletes: give run_dir\n")
            stream.write("".join(f"{line}\n" for line in lines_to_print(self._notices, self.config.silence)))

            if isinstance(place, str):
                mirror = stack.enter_context(Mirror(place))
                stack.enter_context(mirror.writing(option=PYTHON.run_dir))
                place = mirror.folder
            return launch.train(
                self.config,
                address=None if address in (None, "", "local") else address,
                run_dir=place,
                trial=trial,
                resume=resume,
                stream=stream,
                factories=self._factories,
                terms=PYTHON,
                on_record=callbacks.observe,
            )

    def _register_for_restarts(self, place: str) -> bool:
        """Tells `python -m ray_gossip.run` of this run. Returns whether the script began it before it was killed."""
        runs = ScriptRuns.current
        if runs is None:
            return False
        if self._run_dir is None or self._has_generated_name:
            raise ConfigError("a restarted script must find its run again: give run_dir, or RunConfig(name=...)")
        runs.add(place)
        return place in runs.of_earlier_attempts

    def _resolve_run_dir(self, run_id: str) -> Path | str | None:
        """Returns the folder or URI of the results.

        The run id replaces a name that Ray Train generated, because such a name differs between processes and is the
        same for two runs that share a RunConfig.
        """
        if self._run_dir is None or not self._has_generated_name:
            return self._run_dir
        if self._resume:
            raise ConfigError("resume=True needs the name of the run to resume: give RunConfig(name=...)")
        if isinstance(self._run_dir, str):
            return join_path(dirname(self._run_dir), run_id)
        return self._run_dir.with_name(run_id)


def _to_folder_or_uri(run_dir: Path | str) -> Path | str:
    """Returns a folder as a Path, and a URI as a string."""
    if not is_uri(run_dir):
        return Path(run_dir).expanduser()
    if not isinstance(run_dir, str):
        raise ConfigError(f"run_dir={run_dir} is a URI in a Path, which drops one of its slashes: give a string")
    return run_dir


def _resumed_config(place: Path | str, source: Mapping[str, Any] | Path) -> tuple[Config, list[Notice]]:
    """Returns the saved config of a run with the given settings applied, and notices."""
    from ray_gossip.driver.resume import config_for_resume

    if isinstance(place, Path):
        return config_for_resume(place, source)
    with Mirror(place, lambda name: name in ("config.yaml", "events.jsonl", "summary.json")) as mirror:
        mirror.download()
        return config_for_resume(mirror.folder, source)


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
