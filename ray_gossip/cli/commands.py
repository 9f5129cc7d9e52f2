"""Implements the commands that `arguments.py` declares, and reads the environment for them.

Each command takes the parsed options and the handler of stop signals, and returns the exit code. It imports heavy
modules only after its config has loaded, so that help and errors appear immediately.
"""

from __future__ import annotations

import contextlib
import json
import os
import shlex
import sys
import tempfile
from argparse import Namespace
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, TextIO

from ray_gossip.checkpoints.export_path import SUFFIXES, check_export_path
from ray_gossip.cli.config_arguments import (
    extend_module_path,
    load_config,
    load_resumed_config,
    resolve_config_arguments,
    split_config_arguments,
)
from ray_gossip.config.loading import load, load_unvalidated_tree
from ray_gossip.config.masking import check_no_masked_secrets
from ray_gossip.config.schema import Config
from ray_gossip.config.section import UNLIMITED, flags_by_key
from ray_gossip.errors import ConfigError, to_masked_printable_line
from ray_gossip.events.notifier import lines_to_print
from ray_gossip.events.records import Notice
from ray_gossip.system.environment import RAY, TRIAL_CLEANUP_S, TUNE, set_default_env_vars
from ray_gossip.system.installation import require_linux, require_torch
from ray_gossip.system.interrupts import GracefulStop
from ray_gossip.system.mirror import LAST_UPLOAD_S, Mirror, deliver, fetch, print_files
from ray_gossip.system.screen import failsafe_stream
from ray_gossip.system.storage import basename, is_uri, path_outlives_ray_job, reraise_as_config_error, write_atomically
from ray_gossip.system.text_files import list_files, list_paths
from ray_gossip.text import format_count, shell_command

FAULTS_PER_HOUR = 125.0  # the default of `chaos`, and the rate at which fault injection was benchmarked
STEP_MS, MBIT_PER_S, MTBF_HOURS = 100.0, 1000.0, 100.0  # the defaults of `plan`
_SWEEP_STOP_S = TRIAL_CLEANUP_S + 15.0  # the report is written after the trials have ended
LOCAL_PEERS_PER_NODE = 8  # its default for gossip.schedule=local, which needs several
OPTION_KEYS = [key for key, meaning in flags_by_key(Config).items() if meaning.option]

_MAX_FAULTS_PER_PEER_HOUR = 3600
# In the repository, its configs/ and jobs/ are links to the top folders. A wheel has their files.
_TEMPLATES = Path(__file__).with_name("templates")


def handle_train(options: Namespace, stop: GracefulStop) -> int:
    _require_peer_machine("train")
    if options.resume and options.run_dir is not None and split_config_arguments(options.config)[0] is None:
        from ray_gossip.tuning.sweep import holds_sweep

        if holds_sweep(options.run_dir):  # `submit` cannot look into a folder on the cluster
            return handle_tune(Namespace(**vars(options), dry_run=False), stop)
    with _writable_run_dir(options) as run_dir:
        return _run_training(*_load_run_config(options, run_dir), run_dir, options, stop)


def handle_chaos(options: Namespace, stop: GracefulStop) -> int:
    _require_peer_machine("chaos")
    with _writable_run_dir(options) as run_dir:
        config, _ = _load_run_config(options, run_dir)
        overrides = [] if config.train.loop else ["train.epochs=null", f"train.local_steps={UNLIMITED}"]
        if options.rate is not None or not config.faults.is_enabled:
            rate = FAULTS_PER_HOUR if options.rate is None else options.rate
            max_rate = _MAX_FAULTS_PER_PEER_HOUR * config.swarm.num_peers
            if rate > max_rate:
                raise ConfigError(f"--rate {rate:g} is above {max_rate:g}, one fault per second and peer; lower it")
            overrides.append(f"faults.per_peer_hour={rate / config.swarm.num_peers}")
        config, notices = _load_run_config(options, run_dir, overrides)
        return _run_training(config, notices, run_dir, options, stop, duration_s=60 * options.minutes)


@contextlib.contextmanager
def _writable_run_dir(options: Namespace) -> Iterator[Path | None]:
    """Yields the folder of --run-dir. For a URI it is a copy, which is uploaded while the context lasts."""
    place: str | None = options.run_dir
    if place is None or not is_uri(place):
        yield None if place is None else Path(place)
        return
    if not options.resume:
        load_config(options.config)  # a mistake is reported before anything is written
    with Mirror(place) as mirror, mirror.writing():
        yield mirror.folder


def _run_training(
    config: Config,
    notices: Sequence[Notice],
    run_dir: Path | None,
    options: Namespace,
    stop: GracefulStop,
    *,
    duration_s: float | None = None,
) -> int:
    if options.resume and run_dir is None:
        raise ConfigError("--resume needs --run-dir: name the folder of the run to resume or start")
    _check_run_dir_outlives_ray_job(options.run_dir)
    for line in lines_to_print(notices, config.silence):
        print(line, file=_progress_stream(options), flush=True)
    stop.exit_timeout_s = _stop_s(config, options.run_dir) + 4.0  # Ray itself takes 1 to 2 s
    set_default_env_vars(RAY)
    from ray_gossip.api import launch
    from ray_gossip.telemetry.outputs.tensorboard_server import serve_tensorboard

    stream = _progress_stream(options)
    summary = launch.train(
        config,
        address=_ray_address(),
        run_dir=run_dir,
        resume=options.resume,
        duration_s=duration_s,
        stream=stream,
        monitor=partial(serve_tensorboard, stream=stream) if options.tensorboard else None,
    )
    _print_json_if_requested(options, summary)
    return 0


def handle_tune(options: Namespace, stop: GracefulStop) -> int:
    from ray_gossip.tuning import sweep as sweeps
    from ray_gossip.tuning.resume import load_resumed_sweep

    file, overrides = resolve_config_arguments(options.config)
    place: str | None = options.run_dir
    if place is not None:
        sweeps.check_place_has_no_password(place)
    if not options.dry_run:
        _require_peer_machine("tune")
        _check_run_dir_outlives_ray_job(place)
    # A job that is retried repeats its command, so --resume with a config also starts a sweep.
    resume = options.resume and not (options.config and place is not None and sweeps.holds_sweep(place) is False)
    try:
        sweep = load_resumed_sweep(place, file, overrides) if resume else sweeps.load(file, overrides)
    except ConfigError as error:
        if options.resume and not resume and file is None:  # the folder may be mistyped
            raise ConfigError(f"--run-dir {place} holds no sweep to resume, and none can start: {error}") from None
        raise
    if options.resume and not resume:
        notice = f"--resume: {place} holds no sweep, so a new one starts there"
        print(to_masked_printable_line(notice), file=_progress_stream(options))
    if options.dry_run:
        from ray_gossip.tuning.preview import preview_sweep

        preview = preview_sweep(sweep, resumed_place=place if resume else None, stream=_progress_stream(options))
        _print_json_if_requested(options, preview)
        return 0

    extend_module_path(sweep.base.module_path)
    stop.exit_timeout_s = _SWEEP_STOP_S
    set_default_env_vars(RAY | TUNE)
    from ray_gossip.api import launch

    report = launch.tune(sweep, address=_ray_address(), place=place, resume=resume, stream=_progress_stream(options))
    _print_json_if_requested(options, report)
    return 0 if report["best"] is not None else 1


def handle_doctor(options: Namespace, stop: GracefulStop) -> int:
    _require_peer_machine("doctor")
    config = load_config(options.config)
    stop.exit_timeout_s = 10.0
    set_default_env_vars(RAY)
    from ray_gossip.cli.doctor import diagnose

    result = diagnose(config, address=_ray_address(), run_dir=options.run_dir, stream=_progress_stream(options))
    _print_json_if_requested(options, result)
    return int(result["exit_code"])


def handle_plan(options: Namespace, _: GracefulStop) -> int:
    require_torch("plan")
    from ray_gossip.cli.plan import report
    from ray_gossip.cli.plan.conditions import Conditions, build_averaged_state, describe_peer
    from ray_gossip.cli.status import latest_run_dir
    from ray_gossip.telemetry.run_log import dump_json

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
        with _local_copy(options, options.run) as run_dir:
            result = report.compare_run_with_plan(
                latest_run_dir(run_dir),
                bytes_per_s=bytes_per_s,
                peers_per_node=options.peers_per_node,
                is_sharded=options.sharded,
                stream=stream,
            )
    else:
        config = load_config(options.config, needs_secrets=False)
        num_peers = options.peers or config.swarm.num_peers
        report.check_can_predict(config, num_peers)
        averaged = None if options.parameters else build_averaged_state(config)
        default_per_node = LOCAL_PEERS_PER_NODE if config.gossip.schedule == "local" else 1
        conditions = Conditions(
            num_peers=num_peers,
            step_s=(options.step_ms or STEP_MS) / 1000,
            bytes_per_s=bytes_per_s,
            lifetime_s=3600 * (options.mtbf or MTBF_HOURS),
            state_bytes=4 * (options.parameters if averaged is None else averaged.size),
            peers_per_node=options.peers_per_node or default_per_node,
        )
        conditions = describe_peer(config, conditions, is_sharded=options.sharded, averaged=averaged)
        result = report.print_plan(config, conditions, plot=options.plot, stream=stream)
    if options.json:
        print(dump_json(result, ensure_ascii=True), file=failsafe_stream(sys.stdout), flush=True)
    return 0


def handle_submit(options: Namespace, _: GracefulStop) -> int:
    if not (is_uri(options.run_dir) or Path(options.run_dir).is_absolute()):
        raise ConfigError(f"--run-dir {options.run_dir} is not absolute: name a folder on the cluster, or a URI")
    stream = failsafe_stream(sys.stdout)
    name, given = split_config_arguments(options.config)
    file, config = None, Config()
    if name is not None and Path(name).is_absolute() and not Path(name).exists():
        stream.write(f"{to_masked_printable_line(name)} is not on this machine, so the job reads it on the cluster\n")
        is_sweep = Path(name).name == "sweep.yaml"
    else:
        file, config, is_sweep = _check_submitted_config(options)
    if is_sweep:
        from ray_gossip.tuning.sweep import check_place_has_no_password

        check_place_has_no_password(options.run_dir)
    from ray_gossip.cli import submission

    return submission.submit(
        "tune" if is_sweep else "train",
        [*([name] if name is not None and file is None else []), *given, *(["--resume"] if options.resume else [])],
        run_dir=options.run_dir,
        config_file=file,
        needed_files=_files_to_upload(config),
        address=options.address,
        job_id=options.job_id,
        wait=not options.no_wait,
        stream=stream,
        stop_s=max(_stop_s(config, options.run_dir), _SWEEP_STOP_S if is_sweep else 0.0),
    )


def _check_submitted_config(options: Namespace) -> tuple[Path | None, Config, bool]:
    """Runs the checks that need no cluster. Returns the config's file, the config, and whether it is a sweep."""
    from ray_gossip.tuning import sweep as sweeps

    file, overrides = resolve_config_arguments(options.config)
    tree = load_unvalidated_tree(file, overrides)
    is_sweep = not {"space", "tune"}.isdisjoint(tree)
    if options.resume and file is None:
        with contextlib.suppress(ConfigError):  # the overrides may be valid only with the saved config
            return None, sweeps.load(None, overrides).base if is_sweep else load(None, overrides), is_sweep
        return None, Config(), is_sweep
    if is_sweep:
        sweep = sweeps.load(file, overrides)
        sweep.check_no_masked_secrets()
        sweep.sample_points()  # raises for a variant whose keys contradict each other
        config = sweep.base
    else:
        config = load(file, overrides)
        check_no_masked_secrets(config)
    if file is not None and config.module_path == str(file.parent.resolve()):
        raise ConfigError(f"{file} names modules in its folder, but the job gets only the current one: change folders")
    from ray_gossip.driver import preflight

    if not is_sweep:
        preflight.raise_first_fatal_finding(preflight.check_listed_peers(config))
    preflight.raise_first_fatal_finding(preflight.check_user_code_for_cluster(config))
    preflight.raise_first_fatal_finding(preflight.check_text(config, is_on_cluster=True))
    return file, config, is_sweep


def _files_to_upload(config: Config) -> list[Path]:
    """Returns the data files that the config names by a relative path."""
    paths = list_paths(config.data.args.get("path")) if "path" in config.data.source.args else []
    return [file for path in paths if not path.is_absolute() for file in list_files(path)]


def _stop_s(config: Config, place: str | None) -> float:
    """Returns the time that a graceful stop may take."""
    return config.swarm.stop_s + (LAST_UPLOAD_S if place is not None and is_uri(place) else 0.0)


def handle_peer(options: Namespace, stop: GracefulStop) -> int:
    _require_peer_machine("peer")
    config = load_config(options.config)
    stop.exit_timeout_s = config.swarm.stop_s + 4.0
    from ray_gossip.cli import standalone

    summary = standalone.run_peer(config, options, stream=_progress_stream(options))
    _print_json_if_requested(options, summary)
    return 0


def handle_data_prepare(options: Namespace, _: GracefulStop) -> int:
    _require_peer_machine("data prepare")
    config = load_config(options.config)
    from ray_gossip.cli.data_prepare import prepare

    return prepare(config.data, stream=failsafe_stream(sys.stdout))


def handle_init(options: Namespace, _: GracefulStop) -> int:
    folder: Path = options.folder
    names, first_config = ("config.yaml", "train.py"), "config.yaml"
    if options.configs:
        names, first_config = ("configs", "jobs"), "configs/quickstart.yaml"
    paths = [folder / name for name in names]

    with reraise_as_config_error(f"cannot write to {folder}"):
        files = {file: source for path in paths for file, source in _template_files(_TEMPLATES / path.name, path)}
        for file in files:
            if file.exists():
                raise ConfigError(f"{file} already exists: move it away, or name another folder")
        for file, source in files.items():
            write_atomically(file, source.read_bytes())

    cd = "" if folder == Path() else f"cd {shlex.quote(str(folder))} && "
    print(f"wrote {' and '.join(map(str, paths))}; next: {cd}ray-gossip train {first_config}")
    return 0


def _template_files(source: Path, target: Path) -> Iterator[tuple[Path, Path]]:
    """Yields the target and the source of a file, or of each file in a folder."""
    if not source.is_dir():
        yield target, source
    elif source.name != "__pycache__":
        for each in sorted(source.iterdir()):
            yield from _template_files(each, target / each.name)


def handle_keys(options: Namespace, _: GracefulStop) -> int:
    from ray_gossip.config.key_reference import describe_keys
    from ray_gossip.tuning.settings import SweepConfig

    print(describe_keys(SweepConfig, options.prefix), file=failsafe_stream(sys.stdout))
    return 0


def handle_status(options: Namespace, _: GracefulStop) -> int:
    from ray_gossip.cli import status

    stream = failsafe_stream(sys.stdout)
    place, is_on_cluster = _find_results(options)
    others = [_find_results(options, name) for name in options.others]
    places = [place, *(other for other, _ in others)]
    if others and options.watch:
        raise ConfigError("--watch shows one run: omit it to compare several")
    if any(is_there != is_on_cluster for _, is_there in others):
        raise ConfigError("only some of these runs are in a folder on the cluster: fetch those, and compare the copies")
    if is_on_cluster:
        if options.watch:
            raise ConfigError(f"--watch cannot read {place} on the cluster: omit it, or use ray-gossip logs --follow")
        return _run_on_cluster(["status", *places, *(["--json"] if options.json else [])], options)
    if others:
        return status.compare_runs(places, stream, as_json=options.json)
    if (sweep := status.latest_sweep(place)) is not None:
        return status.show_sweep(sweep, stream, as_json=options.json, watch=options.watch)
    with status.open_run(place) as (run_dir, refresh):
        if options.json:
            return status.show_status_as_json(run_dir, stream)
        return status.show_status(run_dir, stream, watch=options.watch, refresh=refresh)


def handle_stop(options: Namespace, _: GracefulStop) -> int:
    from ray_gossip.api import launch
    from ray_gossip.cli import status
    from ray_gossip.telemetry.lease_file import read_lease_file
    from ray_gossip.telemetry.replay import replay_run

    place, stream = options.run_dir, failsafe_stream(sys.stdout)
    if options.address is not None or _is_job_id(place):  # only the dashboard may be in reach
        from ray_gossip.cli import submission

        if submission.stop_job(place, address=options.address, stream=stream):
            return 0
        place, _is_on_cluster = _find_results(options)
        if place != options.run_dir and submission.stop_job(place, address=options.address, stream=stream):
            return 0  # a job of another name had resumed the run
        return _run_on_cluster(["stop", place], options)

    with status.open_run(place) as (found, _refresh):
        launch.check_not_moved(found)
        lease = read_lease_file(found)
        run = replay_run(found)
    if not is_uri(place) and found != Path(place):  # the latest run below it may not be the one without a driver
        raise ConfigError(f"{place} is not the folder of one run: name the run to stop, such as {found}")
    if lease is not None:
        set_default_env_vars(RAY)
        with _writable_run_dir(Namespace(run_dir=place, resume=True)) as run_dir:
            launch.stop_live_peers(run_dir or found, lease, stream=stream)
        text = f"no peer of {place} trains any more"
    elif run.summary is not None or run.is_abandoned:
        text = f"no peer of {place} trains: the run has ended already"
    else:
        text = f"no peer of {place} trains without a driver; to stop its driver, use Ctrl-C or kill, or name its job"
    print(to_masked_printable_line(text), file=stream)
    return 0


def handle_why(options: Namespace, _: GracefulStop) -> int:
    from ray_gossip.cli import status

    place, is_on_cluster = _find_results(options)
    if is_on_cluster:
        given = [f"--{name}={value}" for name in ("peer", "round") if (value := getattr(options, name)) is not None]
        return _run_on_cluster(["why", place, *given], options)
    with status.open_run(place) as (run_dir, _refresh):
        return status.explain_rounds(run_dir, failsafe_stream(sys.stdout), peer=options.peer, round=options.round)


def handle_logs(options: Namespace, _: GracefulStop) -> int:
    from ray_gossip.cli.logs import show_logs, wait_for_driver

    place, is_on_cluster = _find_results(options)
    submitted_at: float | None = options.submitted_at
    if options.follow and _is_job_id(options.run_dir):
        from ray_gossip.cli import submission

        submitted_at = submission.live_job_start_time(options.run_dir, address=options.address)

    if is_on_cluster:
        given = [] if options.peer is None else [f"--peer={options.peer}"]
        given += ["--follow"] if options.follow else []
        given += [] if submitted_at is None else [f"--submitted-at={submitted_at}"]
        return _run_on_cluster(["logs", place, *given], options)
    if submitted_at is not None:
        wait_for_driver(place, submitted_at=submitted_at)
    show_logs(place, failsafe_stream(sys.stdout), peer=options.peer, follow=options.follow)
    return 0


def handle_checkpoints(options: Namespace, _: GracefulStop) -> int:
    from ray_gossip.cli import status

    if options.checkpoint is not None and options.export is None:
        print("ray-gossip: --checkpoint is skipped: it needs --export FILE", file=failsafe_stream(sys.stderr))

    stream = failsafe_stream(sys.stdout)
    place, is_on_cluster = _find_results(options)
    if is_on_cluster:
        return (
            _export_from_cluster(place, options) if options.export else _run_on_cluster(["checkpoints", place], options)
        )

    with status.open_run(place, also=lambda name: name == "model.json") as (run_dir, _refresh):
        if options.export is None:
            return status.show_checkpoints(run_dir, stream)
        require_torch("--export")
        if options.print_files:
            with tempfile.TemporaryDirectory() as folder:
                line = status.export_checkpoint(run_dir, Path(folder, options.export), step=options.checkpoint)
                print_files(folder, is_run=False)
        else:
            line = f"{options.export}: {status.export_checkpoint(run_dir, options.export, step=options.checkpoint)}"
    print(to_masked_printable_line(line), file=stream)
    return 0


def _export_from_cluster(place: str, options: Namespace) -> int:
    from ray_gossip.cli.submission import export_from_cluster

    check_export_path(options.export)
    step = [] if options.checkpoint is None else [f"--checkpoint={options.checkpoint}"]
    description = export_from_cluster(["checkpoints", place, *step], options.export, address=options.address)
    print(to_masked_printable_line(f"{options.export}: {description}"), file=failsafe_stream(sys.stdout))
    return 0


def handle_fetch(options: Namespace, _: GracefulStop) -> int:
    from ray_gossip.telemetry.outputs.status_text import file_lines, format_labelled_lines

    if options.print_files:
        print_files(options.run_dir)
        return 0
    place, is_on_cluster = _find_results(options)
    folder: Path = options.to or Path("runs") / basename(place)
    if not is_on_cluster and not is_uri(place):
        raise ConfigError(f"{place} is a folder: if it is on a cluster, add --address, or name its job")
    names = _download(place, folder, address=options.address)
    lines = [("fetched", f"{format_count(len(names), 'file')} to {folder}")]
    lines += file_lines(str(folder), has_model="model.pt" in names)[1:]
    if "events.jsonl" in names and "model.pt" not in names:
        address = [] if options.address is None else ["--address", options.address]
        export = shell_command(["ray-gossip", "checkpoints", options.run_dir, *address, "--export", "model.pt"])
        lines.append(("model", f"none, because the run has not finished; for that of a checkpoint, run {export}"))
    failsafe_stream(sys.stdout).write(format_labelled_lines(lines))
    return 0


def handle_upload(options: Namespace, _: GracefulStop) -> int:
    names = deliver(options.folder, options.uri)
    line = f"uploaded {format_count(len(names), 'file')} to {options.uri}"
    print(to_masked_printable_line(line), file=failsafe_stream(sys.stdout), flush=True)
    return 0


def handle_sample(options: Namespace, _: GracefulStop) -> int:
    require_torch("sample")
    import torch

    from ray_gossip.models import gpt

    torch.set_num_threads(1)  # more only wait for each other on so little work
    if options.seed is None:
        torch.seed()
    else:
        torch.manual_seed(options.seed % 2**64)
    with _local_copy(options, options.model) as path:
        model = gpt.load_model(path / "model.pt" if path.is_dir() else path)
    text = gpt.sample(model, options.prompt, num_bytes=options.num_bytes, temperature=options.temperature)
    print(text, file=failsafe_stream(sys.stdout))
    return 0


def handle_predict(options: Namespace, _: GracefulStop) -> int:
    require_torch("predict")
    from ray_gossip.cli.predict import predict

    stream, error_stream = failsafe_stream(sys.stdout), failsafe_stream(sys.stderr)
    # `load_model` reads only what it needs of a URI.
    with contextlib.nullcontext(options.run) if is_uri(options.run) else _local_copy(options, options.run) as run:
        return predict(str(run), options.images, stream=stream, error_stream=error_stream)


@contextlib.contextmanager
def _local_copy(options: Namespace, name: str) -> Iterator[Path]:
    """Yields a path of this machine as it is, and otherwise a temporary copy of the run that a name stands for."""
    place, is_on_cluster = _find_results(options, name)
    if not is_on_cluster and not is_uri(place):
        yield Path(place)
        return

    with tempfile.TemporaryDirectory(prefix="ray-gossip-") as parent:
        folder = Path(parent, basename(place))
        _download(place, folder, address=options.address)
        yield folder


def _download(place: str, folder: Path, *, address: str | None) -> list[str]:
    """Copies a run from a URI, or from a folder on the cluster. Returns the names of its files."""
    if is_uri(place):
        return fetch(place, folder)
    from ray_gossip.cli.submission import fetch_from_cluster

    return fetch_from_cluster(place, folder, address=address)


def _is_job_id(name: str) -> bool:
    return not (is_uri(name) or "/" in name or name == "runs" or name.endswith(SUFFIXES) or os.path.lexists(name))


def _find_results(options: Namespace, other: str | None = None) -> tuple[str, bool]:
    """Returns the folder or URI that a folder, a URI or a job's id stands for, and whether only the cluster sees it."""
    name: str = other or options.run_dir
    if not _is_job_id(name):
        return name, options.address is not None and not is_uri(name)
    from ray_gossip.cli import submission

    place, line = submission.find_job(name, address=options.address)
    print(line, file=failsafe_stream(sys.stderr), flush=True)
    return place, not is_uri(place)


def _run_on_cluster(arguments: Sequence[str], options: Namespace) -> int:
    from ray_gossip.cli import submission

    return submission.run_on_cluster(arguments, address=options.address, stream=failsafe_stream(sys.stdout))


def _load_run_config(options: Namespace, run_dir: Path | None, more: Sequence[str] = ()) -> tuple[Config, list[Notice]]:
    """Returns the config of `train` or `chaos` with more overrides, and notices. --resume starts from the saved one."""
    if not options.resume or run_dir is None:
        return load_config([*options.config, *more]), []
    return load_resumed_config(run_dir, [*options.config, *more])


def _require_peer_machine(command: str) -> None:
    require_linux(command)
    require_torch(command)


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
