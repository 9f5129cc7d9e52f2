"""Implements the commands that `arguments.py` declares, and reads the environment for them.

Each command takes the parsed options and the handler of stop signals, and returns the exit code. It imports heavy
modules only after its config has loaded, so that help and errors appear immediately.
"""

from __future__ import annotations

import importlib.resources
import json
import os
import shlex
import sys
from argparse import Namespace
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, TextIO

from ray_gossip import config as configs
from ray_gossip.config import Config
from ray_gossip.config.section import UNLIMITED
from ray_gossip.errors import ConfigError
from ray_gossip.system.environment import RAY, TUNE, set_default_env_vars
from ray_gossip.system.interrupts import GracefulStop
from ray_gossip.system.screen import failsafe_stream
from ray_gossip.system.storage import is_uri, path_outlives_ray_job, write_atomically
from ray_gossip.text import format_count, shell_command

FAULTS_PER_HOUR = 125.0  # the default of `chaos`, and the rate at which fault injection was benchmarked
STEP_MS, MBIT_PER_S, MTBF_HOURS = 100.0, 1000.0, 100.0  # the defaults of `plan`
PEER_OPTION_KEYS = [key for key, meaning in configs.flags_by_key(Config).items() if meaning.option]

_MAX_FAULTS_PER_PEER_HOUR = 3600
_TEMPLATES = ("config.yaml", "train.py")


def handle_train(options: Namespace, stop: GracefulStop) -> int:
    return _run_training(_load_run_config(options), options, stop)


def handle_chaos(options: Namespace, stop: GracefulStop) -> int:
    config = _load_run_config(options, show_notices=False)
    overrides = [] if config.train.loop else ["train.epochs=null", f"train.local_steps={UNLIMITED}"]
    if options.rate is not None or not config.faults.is_enabled:
        rate = FAULTS_PER_HOUR if options.rate is None else options.rate
        max_rate = _MAX_FAULTS_PER_PEER_HOUR * config.swarm.num_peers
        if rate > max_rate:
            raise ConfigError(f"--rate {rate:g} is above {max_rate:g}, one fault per second and peer; lower it")
        overrides.append(f"faults.per_peer_hour={rate / config.swarm.num_peers}")
    return _run_training(_load_run_config(options, overrides), options, stop, duration_s=60 * options.minutes)


def _run_training(config: Config, options: Namespace, stop: GracefulStop, *, duration_s: float | None = None) -> int:
    if options.resume and options.run_dir is None:
        raise ConfigError("--resume needs --run-dir: name the folder of the run to resume or start")
    _check_run_dir_outlives_ray_job(options.run_dir)
    stop.exit_timeout_s = config.swarm.stop_s + 4.0  # Ray itself takes 1 to 2 s
    set_default_env_vars(RAY)
    from ray_gossip.api import launch
    from ray_gossip.telemetry.tensorboard_server import serve_tensorboard

    stream = _progress_stream(options)
    summary = launch.train(
        config,
        address=_ray_address(),
        run_dir=options.run_dir,
        resume=options.resume,
        duration_s=duration_s,
        stream=stream,
        monitor=partial(serve_tensorboard, stream=stream) if options.tensorboard else None,
    )
    _print_json_if_requested(options, summary)
    return 0


def handle_tune(options: Namespace, stop: GracefulStop) -> int:
    from ray_gossip.tuning import sweep as sweeps

    file, overrides = split_config_arguments(options.config)
    _extend_module_path(file)
    place: str | None = options.run_dir
    _check_run_dir_outlives_ray_job(place)
    # A job that is retried repeats its command, so --resume with a config also starts a sweep.
    resume = options.resume and not (options.config and place is not None and sweeps.is_sweep_file_known_missing(place))
    sweep = sweeps.load_saved_sweep(place) if resume else None
    if sweep is None or options.config:
        requested = sweeps.load(file, overrides)
        requested = requested if sweep is None else requested.with_earlier_defaults_of(sweep)
        if sweep is not None and requested.dump() != sweep.dump():  # the stored one is masked
            raise ConfigError(
                f"--resume continues {place}/sweep.yaml, but this is another sweep: give its config, or none"
            )
        sweep = requested
    stop.exit_timeout_s = 30.0  # Tune gives its trials 15 s of these
    set_default_env_vars(RAY | TUNE)
    from ray_gossip.api import launch

    report = launch.tune(sweep, address=_ray_address(), place=place, resume=resume, stream=_progress_stream(options))
    _print_json_if_requested(options, report)
    return 0 if report["best"] is not None else 1


def handle_doctor(options: Namespace, stop: GracefulStop) -> int:
    config = _load_config(options.config)
    stop.exit_timeout_s = 10.0
    set_default_env_vars(RAY)
    from ray_gossip.cli.doctor import diagnose

    result = diagnose(config, address=_ray_address(), run_dir=options.run_dir, stream=_progress_stream(options))
    _print_json_if_requested(options, result)
    return int(result["exit_code"])


def handle_plan(options: Namespace, _: GracefulStop) -> int:
    from ray_gossip.cli import plan as plans
    from ray_gossip.cli.status import latest_run_dir
    from ray_gossip.telemetry import dump_json

    stream = _progress_stream(options)
    bytes_per_s = 1e6 / 8 * (options.bandwidth or MBIT_PER_S)
    if options.run is not None:
        if options.plot is not None:
            raise ConfigError("--plot draws a plan, not a run: omit --plot or --run")
        for name in ("peers", "parameters", "step_ms", "mtbf"):
            if getattr(options, name) is not None:
                raise ConfigError(f"--{name.replace('_', '-')} is measured in a run: omit it or --run")
        if options.config:
            raise ConfigError(f"--run {options.run} has its own config: omit {options.config[0]}")
        result = plans.compare_run_with_plan(
            latest_run_dir(options.run),
            bytes_per_s=bytes_per_s,
            peers_per_node=options.peers_per_node,
            is_sharded=options.sharded,
            stream=stream,
        )
    else:
        config = _load_config(options.config, needs_secrets=False)
        num_peers = options.peers or config.swarm.num_peers
        plans.check_can_predict(config, num_peers)
        conditions = plans.Conditions(
            num_peers=num_peers,
            step_s=(options.step_ms or STEP_MS) / 1000,
            bytes_per_s=bytes_per_s,
            lifetime_s=3600 * (options.mtbf or MTBF_HOURS),
            state_bytes=4 * options.parameters if options.parameters else plans.averaged_state_bytes(config),
            peers_per_node=options.peers_per_node,
        )
        conditions = plans.describe_peer(config, conditions, is_sharded=options.sharded)
        result = plans.print_plan(config, conditions, plot=options.plot, stream=stream)
    if options.json:
        print(dump_json(result), file=failsafe_stream(sys.stdout), flush=True)
    return 0


def handle_submit(options: Namespace, _: GracefulStop) -> int:
    from ray_gossip.tuning import sweep as sweeps

    if not (is_uri(options.run_dir) or Path(options.run_dir).is_absolute()):
        raise ConfigError(f"--run-dir {options.run_dir} is not absolute: name a folder on the cluster")
    file, overrides = split_config_arguments(options.config)
    if file is not None and (file.is_absolute() or ".." in file.parts):
        raise ConfigError(f"{file} is not in this folder, which is all that the job gets: copy it, or change folders")
    if file is not None and file.parts[:1] == ("runs",):
        raise ConfigError(f"{file}: the job gets this folder without runs/: copy the config to another place")
    is_sweep = not {"space", "tune"}.isdisjoint(configs.load_unvalidated_tree(file, overrides))
    _extend_module_path(file)
    if is_sweep:
        sweep = sweeps.load(file, overrides)
        sweep.check_no_masked_secrets()
        config = sweep.base
    else:
        config = _load_config(options.config)
    from ray_gossip.driver import preflight

    preflight.raise_first_fatal_finding(preflight.check_user_source(config))  # the job runs the other checks
    from ray_gossip.cli import submission

    arguments = ["tune" if is_sweep else "train", *options.config, "--run-dir", options.run_dir]
    return submission.submit(
        [*arguments, *(["--resume"] if options.resume else [])],
        address=options.address or os.environ.get("RAY_API_SERVER_ADDRESS"),
        job_id=options.job_id,
        wait=not options.no_wait,
        stream=failsafe_stream(sys.stdout),
        stop_s=config.swarm.stop_s,
    )


def handle_peer(options: Namespace, stop: GracefulStop) -> int:
    values = {key: getattr(options, key.replace(".", "_")) for key in PEER_OPTION_KEYS}
    arguments = [*options.config, *(f"{key}={value}" for key, value in values.items() if value is not None)]
    config = _load_config(arguments)
    stop.exit_timeout_s = config.swarm.stop_s + 4.0
    from ray_gossip.cli import standalone

    summary = standalone.run_peer(
        config,
        host_maddrs=options.host_maddr,
        announce_maddrs=options.announce_maddr,
        initial_peers=options.initial_peer,
        identity_path=options.identity_path,
        secret_file=options.secret_file,
        run_dir=options.run_dir,
        stream=_progress_stream(options),
        join_command=shell_command(
            ["ray-gossip", "peer", *map(configs.mask_secrets_in_cli_argument, arguments), "--initial_peer"]
        ),
    )
    _print_json_if_requested(options, summary)
    return 0


def handle_data_prepare(options: Namespace, _: GracefulStop) -> int:
    config = _load_config(options.config)
    from rich.console import Console
    from rich.progress import Progress

    from ray_gossip import data

    with Progress(console=Console(stderr=True), transient=True, disable=not sys.stderr.isatty()) as bar:
        task = bar.add_task("decoding", total=None)
        dataset = data.load(config.data, on_progress=lambda done, total: bar.update(task, completed=done, total=total))
    if dataset.has_images:
        channels, height, width = dataset.in_shape
        kind = "images"
        shape = f"{height}x{width} in {format_count(channels, 'channel')}"
    else:
        kind, shape = "samples", f"shape {list(dataset.in_shape)}"
    print(
        f"{config.data.name or config.data.factory} is ready: {dataset.num_train:,} training and "
        f"{len(dataset.test_labels):,} test {kind}, {shape}, {dataset.labels_are}",
        file=failsafe_stream(sys.stdout),
    )
    return 0


def handle_init(options: Namespace, _: GracefulStop) -> int:
    folder: Path = options.folder
    paths = [folder / name for name in _TEMPLATES]
    templates = importlib.resources.files("ray_gossip.cli") / "templates"
    try:
        for path in paths:
            if path.exists():
                raise ConfigError(f"{path} already exists: move it away, or name another folder")
        for path in paths:
            write_atomically(path, (templates / path.name).read_bytes())
    except OSError as error:
        raise ConfigError(f"cannot write to {folder}: {error.strerror}") from None
    cd = "" if folder == Path() else f"cd {shlex.quote(str(folder))} && "
    print(f"wrote {' and '.join(map(str, paths))}; next: {cd}ray-gossip train config.yaml")
    return 0


def handle_keys(options: Namespace, _: GracefulStop) -> int:
    from ray_gossip.config.key_reference import describe_keys
    from ray_gossip.tuning.settings import SweepConfig

    print(describe_keys(SweepConfig, options.prefix), file=failsafe_stream(sys.stdout))
    return 0


def handle_status(options: Namespace, _: GracefulStop) -> int:
    from ray_gossip.cli import status
    from ray_gossip.telemetry import dump_json, replay_run

    run_dir = status.latest_run_dir(options.run_dir)
    if options.json:
        run = replay_run(run_dir)
        print(dump_json(status.status_as_json(run)), file=failsafe_stream(sys.stdout))
        return status.status_exit_code(run)
    return status.show_status(run_dir, failsafe_stream(sys.stdout), watch=options.watch)


def handle_why(options: Namespace, _: GracefulStop) -> int:
    from ray_gossip.cli import status

    run_dir = status.latest_run_dir(options.run_dir)
    return status.explain_rounds(run_dir, failsafe_stream(sys.stdout), peer=options.peer, round=options.round)


def handle_checkpoints(options: Namespace, _: GracefulStop) -> int:
    from ray_gossip.cli import status

    run_dir = status.latest_run_dir(options.run_dir)
    if options.export is not None:
        return status.export_checkpoint(
            run_dir, options.export, step=options.checkpoint, stream=failsafe_stream(sys.stdout)
        )
    return status.show_checkpoints(run_dir, failsafe_stream(sys.stdout))


def split_config_arguments(arguments: Sequence[str]) -> tuple[Path | None, list[str]]:
    """Splits arguments into the config file and overrides. A file with = in its name is written ./a=b.yaml."""
    files = [argument for argument in arguments if "=" not in argument or "/" in argument.partition("=")[0]]
    if len(files) > 1:
        raise ConfigError(f"{files[0]} and {files[1]}: name one config file; overrides are written key=value")
    return (Path(files[0]) if files else None), [argument for argument in arguments if argument not in files]


def _load_config(arguments: Sequence[str], *, needs_secrets: bool = True) -> Config:
    file, overrides = split_config_arguments(arguments)
    _extend_module_path(file)
    config = configs.load(file, overrides)
    if needs_secrets:
        configs.check_no_masked_secrets(config)
    return config


def _load_run_config(options: Namespace, more: Sequence[str] = (), *, show_notices: bool = True) -> Config:
    """Returns the config of `train` or `chaos`, with more overrides. With --resume, it starts from the saved one."""
    if not options.resume or options.run_dir is None:
        return _load_config([*options.config, *more])
    from ray_gossip.driver.resume import config_for_resume

    file, overrides = split_config_arguments([*options.config, *more])
    _extend_module_path(file)
    config, notices = config_for_resume(options.run_dir, file, overrides)
    functions = {
        "train.loop": config.train.loop,
        "model.factory": config.model.factory,
        "data.factory": config.data.factory,
    }
    for key, name in functions.items():
        if name is not None and (name.startswith("__main__:") or "<" in name):  # <lambda>, <locals>
            raise ConfigError(
                f"{key}={name} was passed by a script, and cannot be imported: run that script with resume=True, or "
                f"set {key}=package.module:function"
            )
    for notice in notices if show_notices else ():
        print(notice, file=_progress_stream(options), flush=True)
    return config


def _extend_module_path(file: Path | None) -> None:
    """Looks for the user's modules first in the current folder, as `python -m` does, and last next to the config."""
    try:
        cwd = str(Path.cwd())
    except FileNotFoundError:
        raise ConfigError("the current folder no longer exists: change to another") from None
    if "" not in sys.path and cwd not in sys.path:
        sys.path.insert(0, cwd)
    if file is not None and (config_dir := str(file.absolute().parent)) not in sys.path:
        sys.path.append(config_dir)


def _check_run_dir_outlives_ray_job(place: str | Path | None) -> None:
    if not path_outlives_ray_job(place):
        raise ConfigError("Ray deletes a job's working directory: name a folder that stays, as an absolute --run-dir")


def _ray_address() -> str | None:
    address = os.environ.get("RAY_ADDRESS", "local")
    return None if address in ("", "local") else address


def _progress_stream(options: Namespace) -> TextIO:
    """Returns the stream for human-readable output. With --json, standard output is reserved for the result."""
    return failsafe_stream(sys.stderr if options.json else sys.stdout)


def _print_json_if_requested(options: Namespace, result: Mapping[str, Any]) -> None:
    if options.json:
        print(json.dumps(result), file=failsafe_stream(sys.stdout), flush=True)
