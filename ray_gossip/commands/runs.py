"""Training: `train`, `chaos`, `tune`."""

from __future__ import annotations

import argparse
from functools import partial

from ray_gossip.commands import parser
from ray_gossip.commands.parser import (
    address,
    check_outlives_job,
    load_config,
    look_here_for_modules,
    print_json,
    split,
    stream_of,
)
from ray_gossip.config import Config
from ray_gossip.environment import RAY, TUNE, set_environment
from ray_gossip.errors import ConfigError
from ray_gossip.stopping import OrderlyStop

_WITHOUT_END = 1_000_000_000  # local steps
_MOST_PER_PEER = 3600
_RATE = 125.0  # faults in an hour, as what is known of such storms was measured at


def add(commands: parser.Commands) -> None:
    train = commands.add_parser(
        "train",
        help="train one swarm",
        description="Train one swarm on the Ray cluster that RAY_ADDRESS names, else on a local one.",
        epilog="example: ray-gossip train configs/quickstart.yaml gossip.group_size=4 swarm.num_peers=8",
    )
    chaos = commands.add_parser(
        "chaos",
        help="train one swarm while its parts are killed and stopped",
        description="Train as `train` does, for some minutes, while its processes are killed, stopped and cut off by "
        "chance; then tell how it got over that.",
        epilog="example: ray-gossip chaos configs/quickstart.yaml --rate 125 --minutes 5",
    )
    for command in (train, chaos):
        command.add_argument(
            "config",
            nargs="*",
            metavar="CONFIG.yaml | key=value",
            help="one config file, and overrides of its keys",
        )
        command.add_argument(
            "--run-dir", type=parser.folder, help="new folder for the results (default: runs/<run id>)"
        )
        resume = "go on with the run in --run-dir, from its latest checkpoint; where there is none, begin it"
        command.add_argument("--resume", action="store_true", help=resume)
        command.add_argument(
            "--json", action="store_true", help="last line of standard output: summary.json on one line"
        )
        command.add_argument("--tensorboard", action="store_true", help="start TensorBoard beside it, and say where")
    rate = "faults an hour, of the whole swarm (default: what faults: in the config says, else 125); 0: none"
    chaos.add_argument("--rate", type=parser.not_negative, metavar="N", help=rate)
    minutes = "how long to train, whatever train.local_steps says (default: 10)"
    chaos.add_argument("--minutes", type=parser.positive, default=10.0, metavar="M", help=minutes)
    train.set_defaults(do=_train)
    chaos.set_defaults(do=_chaos)
    tune = commands.add_parser(
        "tune",
        help="sweep over keys of the config",
        description="Run a swarm for each point of the config's space: section, on the Ray cluster that RAY_ADDRESS "
        "names, else on a local one.",
        epilog="example: ray-gossip tune configs/tune_digits.yaml tune.num_samples=20 --run-dir runs/sweep",
    )
    tune.add_argument(
        "config",
        nargs="*",
        metavar="CONFIG.yaml | key=value",
        help="one config file, and overrides of its keys; a key that is overridden is not swept",
    )
    tune.add_argument(
        "--run-dir", type=parser.place, help="folder for the results, or a URI (default: runs/sweep-<id>)"
    )
    tune.add_argument("--resume", action="store_true", help="go on with the sweep in --run-dir; begin it if none is")
    tune.add_argument("--json", action="store_true", help="last line of standard output: report.json on one line")
    tune.set_defaults(do=_tune)


def _train(options: argparse.Namespace, stop: OrderlyStop) -> int:
    return _trained(load_config(options.config), options, stop)


def _chaos(options: argparse.Namespace, stop: OrderlyStop) -> int:
    config = load_config(options.config)
    words = [] if config.train.loop else [f"train.local_steps={_WITHOUT_END}"]
    if options.rate is not None or not config.faults.are_asked_for:
        rate, most = _RATE if options.rate is None else options.rate, _MOST_PER_PEER * config.swarm.num_peers
        if rate > most:
            raise ConfigError(f"--rate {rate:g} is above {most:g}, a fault a second for each of the peers; lower it")
        words.append(f"faults.per_peer_hour={rate / config.swarm.num_peers}")
    return _trained(load_config([*options.config, *words]), options, stop, for_s=60 * options.minutes)


def _trained(config: Config, options: argparse.Namespace, stop: OrderlyStop, *, for_s: float | None = None) -> int:
    if options.resume and options.run_dir is None:
        raise ConfigError("--resume goes on with the run in --run-dir, or begins it there: name the folder")
    check_outlives_job(options.run_dir)
    stop.limit_s = config.swarm.stop_s + 4.0  # Ray itself takes 1 to 2 s
    set_environment(RAY)

    from ray_gossip import driver  # loads rich, numpy: after the config is known to be good
    from ray_gossip.board import board

    stream = stream_of(options)
    summary = driver.train(
        config,
        address=address(),
        run_dir=options.run_dir,
        resume=options.resume,
        duration_s=for_s,
        stream=stream,
        monitor=partial(board, stream=stream) if options.tensorboard else None,
    )
    return print_json(options, summary)


def _tune(options: argparse.Namespace, stop: OrderlyStop) -> int:
    from ray_gossip.tuning import sweep as sweeps

    look_here_for_modules(split(options.config)[0])
    place: str | None = options.run_dir
    check_outlives_job(place)
    # a job that is tried again gives the same command each time
    goes_on = options.resume and not (options.config and place is not None and sweeps.is_new(place))
    sweep = sweeps.load_earlier(place) if goes_on else None
    if sweep is None or options.config:
        asked_for = sweeps.load(*split(options.config))
        if sweep is not None and asked_for != sweep:
            raise ConfigError(f"--resume goes on with {place}/sweep.yaml; this is another sweep: leave it out")
        sweep = asked_for
    stop.limit_s = 30.0  # of which Tune gives its trials 15
    set_environment(RAY | TUNE)

    from ray_gossip import driver  # loads rich, numpy: after the config is known to be good

    report = driver.tune(
        sweep,
        address=address(),
        place=place,
        resume=goes_on,
        stream=stream_of(options),
    )
    print_json(options, report)
    return 0 if report["best"] is not None else 1  # no trial has come to anything
