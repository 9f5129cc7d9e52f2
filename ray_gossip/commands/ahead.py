"""Before a run, or in place of it: `doctor`, `plan`, `submit`."""

from __future__ import annotations

import argparse
import os
import sys
from pathlib import Path

from ray_gossip import config as configs
from ray_gossip.commands import parser
from ray_gossip.commands.parser import address, load_config, look_here_for_modules, print_json, split, stream_of
from ray_gossip.environment import RAY, set_environment
from ray_gossip.errors import ConfigError
from ray_gossip.screen import screen
from ray_gossip.stopping import OrderlyStop
from ray_gossip.storage import is_uri
from ray_gossip.user_code_checks import check_source

_STEP_MS, _MBIT_PER_S, _MTBF_HOURS = 100.0, 1000.0, 100.0  # of a plan that is told nothing else
_LEAVE_S = 10.0  # for what asks the nodes to end


def add(commands: parser.Commands) -> None:
    _add_doctor(commands)
    _add_plan(commands)
    _add_submit(commands)


def _add_doctor(commands: parser.Commands) -> None:
    doctor = commands.add_parser(
        "doctor",
        help="what would go wrong with a run, on every node, before it begins",
        description="Ask every node of the Ray cluster that RAY_ADDRESS names, else of a local one, whether a run of "
        "this config can begin and go well there: packages, memory, disks, GPUs, data, clocks, who reaches whom.",
        epilog="exit codes: 0 it would run (what is unwise is told), 1 it would fail, 2 the config is wrong or there "
        "is no cluster; example: RAY_ADDRESS=auto ray-gossip doctor configs/cifar10.yaml swarm.num_peers=16",
    )
    doctor.add_argument("config", nargs="*", metavar="CONFIG.yaml | key=value", help="as for train")
    where = "where the run is to write (default: runs)"
    doctor.add_argument("--run-dir", type=parser.folder, default=Path("runs"), help=where)
    doctor.add_argument("--json", action="store_true", help="last line of standard output: all of it on one line")
    doctor.set_defaults(do=_doctor)


def _add_plan(commands: parser.Commands) -> None:
    plan = commands.add_parser(
        "plan",
        help="what will come of the gossip settings, up to a million peers",
        description="Tell how near the peers of this config stay to each other, what a round costs, and what is lost "
        "with a peer, for its own group size and others. Starts nothing. Or show a run beside its plan.",
        epilog="example: ray-gossip plan configs/cifar10.yaml --peers 64 --step-ms 80 --bandwidth 10000",
    )
    plan.add_argument("config", nargs="*", metavar="CONFIG.yaml | key=value", help="as for train")
    plan.add_argument("--peers", type=parser.count, metavar="N", help="how many (default: swarm.num_peers)")
    size = "how many numbers peers average (default: those of the model, which is made for that)"
    plan.add_argument("--parameters", type=parser.count, metavar="N", help=size)
    for option, default, unit, help in (
        ("--step-ms", _STEP_MS, "MS", "how long a local step takes"),
        ("--bandwidth", _MBIT_PER_S, "MBIT_PER_S", "of a peer's link"),
        ("--mtbf", _MTBF_HOURS, "HOURS", "how long a peer lasts until it is lost, on average"),
    ):
        plan.add_argument(option, type=parser.positive, metavar=unit, help=f"{help} (default: {default:g})")
    nodes = "with gossip.schedule=local (default: 8)"
    plan.add_argument("--peers-per-node", type=parser.count, default=8, metavar="N", help=nodes)
    plan.add_argument("--plot", type=Path, metavar="FILE", help="draw it, as .png or .svg")
    run = "show a run beside what is planned for it, of a folder of several the latest"
    plan.add_argument("--run", type=parser.folder, metavar="RUN_DIR", help=run)
    plan.add_argument("--json", action="store_true", help="last line of standard output: all of it on one line")
    plan.set_defaults(do=_plan)


def _add_submit(commands: parser.Commands) -> None:
    submit = commands.add_parser(
        "submit",
        help="train, or sweep, as a job on a cluster",
        description="Upload this folder to a Ray cluster and run `ray-gossip train` there, or `tune` where the config "
        "has a space: section; show what it says until it ends. Ctrl-C ends the showing, not the job.",
        epilog="exit code: the job's; example: ray-gossip submit configs/cifar10.yaml swarm.num_peers=16 --run-dir "
        "/shared/runs/a --address http://HEAD:8265",
    )
    submit.add_argument("config", nargs="*", metavar="CONFIG.yaml | key=value", help="as for train")
    submit.add_argument("--run-dir", type=parser.place, required=True, help="as for train, absolute: there, not here")
    submit.add_argument("--resume", action="store_true", help="go on with what is in --run-dir; begin it if nothing is")
    where = "of the cluster's dashboard (default: RAY_API_SERVER_ADDRESS, else http://127.0.0.1:8265)"
    submit.add_argument("--address", metavar="URL", help=where)
    submit.add_argument("--job-id", metavar="ID", help="name of the job (default: Ray makes one)")
    submit.add_argument("--no-wait", action="store_true", help="return once it is submitted")
    submit.set_defaults(do=_submit)


def _doctor(options: argparse.Namespace, stop: OrderlyStop) -> int:
    config = load_config(options.config)
    stop.limit_s = _LEAVE_S
    set_environment(RAY)

    from ray_gossip.doctor import diagnose  # loads Ray: after the config is known to be good

    outcome = diagnose(config, address=address(), run_dir=options.run_dir, stream=stream_of(options))
    print_json(options, outcome)
    return int(outcome["exit_code"])


def _plan(options: argparse.Namespace, _: OrderlyStop) -> int:
    from ray_gossip import plan as plans
    from ray_gossip.status import latest_run
    from ray_gossip.telemetry import dump_json

    stream, bytes_per_s = stream_of(options), 1e6 / 8 * (options.bandwidth or _MBIT_PER_S)
    if options.run is not None:
        if options.plot is not None:
            raise ConfigError("--plot draws a plan, not a run: leave it or --run out")
        for name in ("peers", "parameters", "step_ms", "mtbf"):
            if getattr(options, name) is not None:
                raise ConfigError(f"--{name.replace('_', '-')} is measured in a run: leave it or --run out")
        if options.config:
            raise ConfigError(f"--run {options.run} has a config of its own: leave out {options.config[0]}")
        outcome = plans.compare(
            latest_run(options.run), bytes_per_s=bytes_per_s, peers_per_node=options.peers_per_node, stream=stream
        )
    else:
        config = load_config(options.config)
        num_peers = options.peers or config.swarm.num_peers
        plans.check(config, num_peers)
        there = plans.Conditions(
            num_peers=num_peers,
            step_s=(options.step_ms or _STEP_MS) / 1000,
            bytes_per_s=bytes_per_s,
            lifetime_s=3600 * (options.mtbf or _MTBF_HOURS),
            state_bytes=4 * options.parameters if options.parameters else plans.state_bytes(config),
            peers_per_node=options.peers_per_node,
        )
        outcome = plans.plan(config, there, plot=options.plot, stream=stream)
    if options.json:
        print(dump_json(outcome), file=screen(sys.stdout), flush=True)
    return 0


def _submit(options: argparse.Namespace, _: OrderlyStop) -> int:
    from ray_gossip.tuning import sweep as sweeps

    if not (is_uri(options.run_dir) or Path(options.run_dir).is_absolute()):
        raise ConfigError(f"--run-dir {options.run_dir} is not absolute: name a folder of the cluster")
    file, overrides = split(options.config)
    if file is not None and (file.is_absolute() or ".." in file.parts):
        raise ConfigError(f"{file} is not in this folder, which is what the job gets: change to its folder, or copy it")
    if file is not None and file.parts[:1] == ("runs",):
        raise ConfigError(f"{file}: the job gets this folder without runs/: copy the config to another place")
    is_sweep = not {"space", "tune"}.isdisjoint(configs.load_tree(file, overrides))
    look_here_for_modules(file)
    config = sweeps.load(file, overrides).base if is_sweep else configs.load(file, overrides)
    check_source(config)

    from ray_gossip import submission  # loads Ray: after the config is known to be good

    words = ["tune" if is_sweep else "train", *options.config, "--run-dir", options.run_dir]
    return submission.submit(
        [*words, *(["--resume"] if options.resume else [])],
        address=options.address or os.environ.get("RAY_API_SERVER_ADDRESS"),
        job_id=options.job_id,
        wait=not options.no_wait,
        stream=screen(sys.stdout),
        stop_s=config.swarm.stop_s,
    )
