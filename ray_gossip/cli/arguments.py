"""The command line: its commands, options and exit codes. `commands.py` implements the commands.

Exit codes: 0 on success; 1 if the run failed; 2 for a user error, before anything started; 128 + n after a graceful
stop by signal n, so 130 after Ctrl-C.
"""

from __future__ import annotations

import argparse
import math
import os
import re
import sys
from collections.abc import Callable, Sequence
from fractions import Fraction
from pathlib import Path
from typing import Any, NoReturn

from ray_gossip import __version__
from ray_gossip.cli import commands
from ray_gossip.cli.restarts import run_with_restarts
from ray_gossip.errors import SwarmError, UserError, to_masked_printable_line
from ray_gossip.system.interrupts import GracefulStop
from ray_gossip.system.log import LEVEL_VARIABLE, configure_logger
from ray_gossip.system.screen import failsafe_stream, flush_or_redirect_to_devnull
from ray_gossip.system.storage import is_ray_job, is_uri
from ray_gossip.text import did_you_mean_suffix

_Subparsers = Any  # what `add_subparsers` returns; argparse has no public name for it
_Handler = Callable[[argparse.Namespace, GracefulStop], int]

_MIN_NUMBER = 1e-6
_MAX_NUMBER = 1e12
_COUNT_SUFFIXES = {"k": 10**3, "M": 10**6, "B": 10**9}
# A comma separates thousands, so 1,5k is refused. Fraction would take minutes for a long exponent.
_COUNT = re.compile(r"(?=\.?[0-9])[0-9]{0,20}([,_][0-9]{3}){0,6}(\.[0-9]{0,20})?([eE][-+]?[0-9]{1,2})?")
_CONFIG_HELP = "one config file, and overrides of its keys"
_STATUS_EXIT_CODES = "exit codes: 0 healthy, 2 no run found, 3 the run has a problem, 4 its driver stopped writing"


def main(arguments: Sequence[str] | None = None) -> int:
    """Runs `ray-gossip` and returns its exit code."""
    try:
        options = parse_arguments(arguments)
        can_fork = "ray" not in sys.modules  # a script of the user's may have connected to Ray
        if is_ray_job() and options.command in ("train", "tune") and can_fork:
            return run_with_restarts(_run_command, options)
        return _run_command(options)
    finally:
        for stream in (sys.stdout, sys.stderr):
            flush_or_redirect_to_devnull(stream)


def parse_arguments(arguments: Sequence[str] | None) -> argparse.Namespace:
    """Parses the command line. The result's `handler` is the function that implements the command."""
    parser = _Parser(
        prog="ray-gossip",
        description="Train one network on many GPUs by gossip averaging, without a parameter server.",
    )
    parser.add_argument("--version", action="version", version=f"ray-gossip {__version__}")
    subparsers = parser.add_subparsers(dest="command", required=True, metavar="COMMAND")
    _add_train_commands(subparsers)
    _add_tune_command(subparsers)
    _add_doctor_command(subparsers)
    _add_plan_command(subparsers)
    _add_submit_command(subparsers)
    _add_stop_command(subparsers)
    _add_peer_command(subparsers)
    _add_setup_commands(subparsers)
    _add_inspection_commands(subparsers)
    _add_logs_command(subparsers)
    _add_result_commands(subparsers)
    # Config arguments may come before and after options, which argparse does not support.
    options, extra = parser.parse_known_args(arguments)
    if unknown := [argument for argument in extra if argument.startswith("-")]:
        known = re.findall(r"(?<!\w)--[a-z][\w-]*", subparsers.choices[options.command].format_help())
        hint = did_you_mean_suffix(unknown[0].partition("=")[0], known)
        parser.error(f"unknown option {unknown[0]}{hint}")
    for argument in [*getattr(options, "config", ()), *extra]:
        if argument.startswith(("–", "—", "−")):
            parser.error(f"{argument} begins with a typographic dash; type --{argument[1:].lstrip('-')}")
    extra += [name for name in getattr(options, "others", ()) if re.match(r"[\w.]+=", name) and not Path(name).exists()]
    if extra and "config" not in options:
        parser.error(f"{options.command} takes no {extra[0]}")
    options.config = [*getattr(options, "config", ()), *extra]
    for key in commands.OPTION_KEYS:
        if (value := getattr(options, key.replace(".", "_"), None)) is not None:
            options.config.append(f"{key}={value}")
    return options


def _run_command(options: argparse.Namespace) -> int:
    stop = GracefulStop(always_handle=os.environ.get("RAY_JOB_STOP_SIGNAL"))
    try:
        configure_logger()
        with stop:
            code: int = options.handler(options, stop)
            return code
    except UserError as error:
        message, code = str(error), 2
    except PermissionError as error:
        if error.filename is None:
            raise
        message = f"{error.filename}: {error.strerror}: it belongs to another user"
        code = 2
    except SwarmError as error:
        message, code = str(error), 1
    except KeyboardInterrupt:
        message = f"stopped by {stop.signal.name}"
        code = 128 + stop.signal
    print(f"ray-gossip: {message}", file=failsafe_stream(sys.stderr))
    return code


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        """Prints one line instead of the usage."""
        print(
            to_masked_printable_line(f"{self.prog}: {message}; see {self.prog} --help"),
            file=failsafe_stream(sys.stderr),
            flush=True,
        )
        self.exit(2)

    def print_help(self, file: Any = None) -> None:
        """Tolerates a closed pipe, on which some versions of argparse fail, such as that of Python 3.11.2."""
        super().print_help(failsafe_stream(sys.stdout) if file is None else file)


# Commands


def _add_command(subparsers: _Subparsers, name: str, handler: _Handler, **texts: str) -> argparse.ArgumentParser:
    parser: argparse.ArgumentParser = subparsers.add_parser(name, **texts)
    parser.set_defaults(handler=handler)
    return parser


def _add_config_command(
    subparsers: _Subparsers, name: str, handler: _Handler, *, config_help: str = _CONFIG_HELP, **texts: str
) -> argparse.ArgumentParser:
    """Adds a command that takes a config."""
    parser = _add_command(subparsers, name, handler, **texts)
    parser.add_argument("config", nargs="*", metavar="CONFIG.yaml | key=value", help=config_help)
    group = parser.add_argument_group("options for config keys")
    for key in commands.OPTION_KEYS:
        option = f"--{key.replace('.', '_')}"
        group.add_argument(option, option.replace("_", "-"), metavar="VALUE", help=f"same as {key}=VALUE")
    return parser


def _add_json_option(parser: argparse.ArgumentParser, content: str) -> None:
    parser.add_argument("--json", action="store_true", help=f"print {content} as the last line of standard output")


def _add_address_option(parser: argparse.ArgumentParser) -> None:
    text = "the cluster's dashboard (default: RAY_API_SERVER_ADDRESS, else RAY_ADDRESS, else http://127.0.0.1:8265)"
    parser.add_argument("--address", metavar="URL", help=text)


def _add_train_commands(subparsers: _Subparsers) -> None:
    train = _add_config_command(
        subparsers,
        "train",
        commands.handle_train,
        help="train one swarm",
        description="Train one swarm on the Ray cluster at RAY_ADDRESS, or on a local one if it is not set.",
        epilog="example: ray-gossip train configs/quickstart.yaml swarm.num_peers=8 optimizer.lr=0.1",
    )
    chaos = _add_config_command(
        subparsers,
        "chaos",
        commands.handle_chaos,
        help="train one swarm while injecting faults",
        description="Train for some minutes while processes are killed, suspended and disconnected at random, then "
        "report how the swarm recovered.",
        epilog="example: ray-gossip chaos configs/quickstart.yaml --rate 125 --minutes 5",
    )
    for parser in (train, chaos):
        text = "new folder or URI for the results (default: runs/<run id>)"
        parser.add_argument("--run-dir", type=_parse_folder_or_uri, help=text)
        text = "resume the run in --run-dir from its latest checkpoint, or start it if there is none"
        parser.add_argument("--resume", action="store_true", help=text)
        _add_json_option(parser, "summary.json")
        parser.add_argument("--tensorboard", action="store_true", help="start TensorBoard and print its address")
    text = f"faults per hour in the swarm, 0 for none (default: the config's faults, else {commands.FAULTS_PER_HOUR:g})"
    chaos.add_argument("--rate", type=_parse_non_negative_number, metavar="N", help=text)
    text = "how long to train; overrides the config's length (default: 10)"
    chaos.add_argument("--minutes", type=_parse_positive_number, default=10.0, metavar="M", help=text)


def _add_tune_command(subparsers: _Subparsers) -> None:
    parser = _add_config_command(
        subparsers,
        "tune",
        commands.handle_tune,
        config_help=f"{_CONFIG_HELP}; an overridden key is not swept",
        help="run a hyperparameter sweep",
        description="Train a swarm for each point of the config's space: section, on the Ray cluster at RAY_ADDRESS, "
        "or on a local one if it is not set.",
        epilog="example: ray-gossip tune configs/tune_digits.yaml tune.num_samples=20 --run-dir runs/sweep",
    )
    parser.add_argument(
        "--run-dir", type=_parse_folder_or_uri, help="folder or URI for the results (default: runs/sweep-<id>)"
    )
    text = "resume the sweep in --run-dir, or start it if there is none"
    parser.add_argument("--resume", action="store_true", help=text)
    parser.add_argument("--dry-run", action="store_true", help="list the trials, and start none")
    _add_json_option(parser, "report.json")


def _add_doctor_command(subparsers: _Subparsers) -> None:
    parser = _add_config_command(
        subparsers,
        "doctor",
        commands.handle_doctor,
        help="check a config on every node before a run",
        description="Check whether this config can run on every node of the Ray cluster at RAY_ADDRESS, or of a local "
        "one if it is not set: packages, memory, disks, GPUs, data, clocks and connectivity.",
        epilog="exit codes: 0 no errors (warnings are printed), 1 the run would fail, 2 invalid config or no cluster; "
        "example: RAY_ADDRESS=auto ray-gossip doctor configs/cifar10.yaml swarm.num_peers=16",
    )
    text = "folder that the run would write to (default: runs)"
    parser.add_argument("--run-dir", type=_parse_folder, default=Path("runs"), help=text)
    _add_json_option(parser, "all results as JSON")


def _add_plan_command(subparsers: _Subparsers) -> None:
    parser = _add_config_command(
        subparsers,
        "plan",
        commands.handle_plan,
        help="predict the effect of the gossip settings, for up to a million peers",
        description="Predict how close the peers stay to each other, what a round and a lost peer cost, and whether "
        "DDP would be faster, for this config's group size and others. Starts no peer. With --run, compare a run with "
        "its prediction.",
        epilog="example: ray-gossip plan configs/cifar10.yaml --peers 64 --step-ms 80 --bandwidth 10000",
    )
    parser.add_argument("--peers", type=_parse_count, metavar="N", help="number of peers (default: swarm.num_peers)")
    text = "number of averaged parameters (default: build the model and count them)"
    parser.add_argument("--parameters", type=_parse_count, metavar="N", help=text)
    for option, default, unit, text in (
        ("--step-ms", commands.STEP_MS, "MS", "duration of a local step"),
        ("--bandwidth", commands.MBIT_PER_S, "MBIT_PER_S", "bandwidth of each node's link"),
        ("--mtbf", commands.MTBF_HOURS, "HOURS", "mean time between failures of one peer"),
    ):
        parser.add_argument(option, type=_parse_positive_number, metavar=unit, help=f"{text} (default: {default:g})")
    text = (
        "peers on each node, which share its link "
        f"(default: 1; {commands.LOCAL_PEERS_PER_NODE} with gossip.schedule=local; with --run, the run's)"
    )
    parser.add_argument("--peers-per-node", type=_parse_count, metavar="N", help=text)
    parser.add_argument("--sharded", action="store_true", help="the model is sharded among the ranks of each peer")
    parser.add_argument("--plot", type=Path, metavar="FILE", help="save a plot as .png or .svg")
    text = "compare this run, or the latest run in this folder, with its prediction"
    parser.add_argument("--run", type=_parse_folder_or_uri, metavar="RUN_DIR", help=text)
    _add_address_option(parser)
    _add_json_option(parser, "all results as JSON")


def _add_submit_command(subparsers: _Subparsers) -> None:
    parser = _add_config_command(
        subparsers,
        "submit",
        commands.handle_submit,
        help="submit a run or a sweep as a Ray job",
        description="Upload the current folder to a Ray cluster, run `ray-gossip train` there, or `tune` if the config "
        "has a space: section, and follow the job's output. Ctrl-C stops following; the job continues.",
        epilog="exit code: that of the job; example: ray-gossip submit configs/cifar10.yaml swarm.num_peers=16 "
        "--run-dir /shared/runs/a --address http://HEAD:8265",
    )
    parser.add_argument(
        "--run-dir",
        type=_parse_folder_or_uri,
        required=True,
        help="URI or absolute path on the cluster, for the results",
    )
    text = "resume the run or sweep in --run-dir, or start it if there is none"
    parser.add_argument("--resume", action="store_true", help=text)
    _add_address_option(parser)
    parser.add_argument("--job-id", metavar="ID", help="name of the job and its retries (default: chosen by Ray)")
    parser.add_argument("--no-wait", action="store_true", help="return as soon as the job is submitted")


def _add_stop_command(subparsers: _Subparsers) -> None:
    parser = _add_command(
        subparsers,
        "stop",
        commands.handle_stop,
        help="stop a job, or peers that train without a driver",
        description="Save a checkpoint of a job, or of peers whose driver was killed, and free their GPUs.",
    )
    text = "folder or URI of the run, or the id of its Ray job"
    parser.add_argument("run_dir", type=_parse_folder_or_uri, metavar="RUN_DIR", help=text)
    _add_address_option(parser)


def _add_peer_command(subparsers: _Subparsers) -> None:
    parser = _add_config_command(
        subparsers,
        "peer",
        commands.handle_peer,
        help="run a single peer without Ray",
        description="Run one peer in this process. It starts a new swarm or joins a running one, which may run under "
        "Ray. Prints its address and the command with which other peers join.",
        epilog="example: ray-gossip peer configs/cifar10.yaml --host_maddr /ip4/0.0.0.0/tcp/4011 --gossip_group_size 8",
    )

    def add(option: str, **settings: Any) -> None:
        parser.add_argument(option, option.replace("_", "-"), **settings)  # hivemind's spelling, and ours

    multiaddrs: dict[str, Any] = {"action": "append", "default": [], "metavar": "MULTIADDR"}
    add("--initial_peer", **multiaddrs, help="address of a peer of the swarm to join (default: start a new swarm)")
    text = "address to listen on (default: a free TCP port on 127.0.0.1, or on the interface towards --initial_peer)"
    add("--host_maddr", **multiaddrs, help=text)
    text = "address at which others reach this peer behind a NAT or in a container; by default, it listens on that port"
    add("--announce_maddr", **multiaddrs, help=text)
    text = "key file for the peer id, created if missing; with a port in --host_maddr, the address stays the same"
    add("--identity_path", type=Path, metavar="FILE", help=text)
    text = (
        "file with the swarm's secret, needed to join peers of another machine or user; the initial peer creates it "
        "and prints its path (default: RAY_GOSSIP_SECRET_FILE)"
    )
    add("--secret_file", type=Path, metavar="FILE", help=text)
    text = "new folder for the results (default: runs/<run id>-peer-<index>)"
    parser.add_argument("--run-dir", type=_parse_folder, help=text)
    _add_json_option(parser, "summary.json")


def _add_setup_commands(subparsers: _Subparsers) -> None:
    data = subparsers.add_parser("data", help="prepare data sets")
    _add_config_command(
        data.add_subparsers(dest="action", required=True, metavar="ACTION"),
        "prepare",
        commands.handle_data_prepare,
        help="check and decode a data set ahead of time",
        description="Check a config's data set, download it if data.download=true, and decode it if needed, so that no "
        "peer has to wait for it. It prints the size of each class, and what is skipped. Run this on every node.",
        epilog="example: ray-gossip data prepare configs/tiny_imagenet.yaml data.root=/data",
    )
    init = _add_command(
        subparsers,
        "init",
        commands.handle_init,
        help="create a config and a training loop to start from",
        description="Create config.yaml and train.py, a working training loop for you to adapt.",
        epilog="example: ray-gossip init digits && cd digits && ray-gossip train config.yaml",
    )
    text = "where to create them (default: the current folder)"
    init.add_argument("folder", nargs="?", type=_parse_folder, default=Path(), metavar="FOLDER", help=text)
    text = "create configs/ and jobs/ instead: the configs and the job files that the manual uses"
    init.add_argument("--configs", action="store_true", help=text)
    keys = _add_command(
        subparsers,
        "keys",
        commands.handle_keys,
        help="list the config keys",
        description="List the config keys, each with its purpose, values and default, and when to change it.",
        epilog="example: ray-gossip keys gossip",
    )
    keys.add_argument("prefix", nargs="?", default="", metavar="PREFIX", help="list only keys with this prefix")


def _add_inspection_commands(subparsers: _Subparsers) -> None:
    status = _add_command(
        subparsers,
        "status",
        commands.handle_status,
        help="show the status of a run, or the ranking of a sweep",
        description="Show the status table of a running or finished run, or the ranking and verdict of a sweep.",
        epilog=_STATUS_EXIT_CODES,
    )
    why = _add_command(
        subparsers,
        "why",
        commands.handle_why,
        help="explain why rounds did not average",
        description="Show a run's latest failed or incomplete rounds with their causes, which peers averaged with "
        "each other, and which settings to change.",
        epilog=_STATUS_EXIT_CODES,
    )
    checkpoints = _add_command(
        subparsers,
        "checkpoints",
        commands.handle_checkpoints,
        help="list, verify or export the checkpoints of a run",
        description="List a run's checkpoints, latest first, and read all their files to verify that --resume can use "
        "them. With --export, save the averaged model of one checkpoint instead.",
        epilog="exit codes: 0 the latest is valid, 2 no run found, 3 no checkpoint, or the latest is damaged",
    )
    for parser in (status, why, checkpoints):
        text = "folder, URI or job id of a run, or a folder of several runs to use the latest (default: runs)"
        parser.add_argument(
            "run_dir", nargs="?", type=_parse_folder_or_uri, default="runs", metavar="RUN_DIR", help=text
        )
        _add_address_option(parser)
    status.add_argument("others", nargs="*", type=_parse_folder_or_uri, metavar="OTHER", help="runs to compare it with")
    status.add_argument("--watch", action="store_true", help="refresh every second until the run ends")
    status.add_argument("--json", action="store_true", help="print one JSON object instead of the table")
    why.add_argument("--peer", type=int, metavar="N", help="show only this peer")
    why.add_argument("--round", type=int, metavar="R", help="show only this round, even if it averaged")
    text = "save the mean of the peers' models as a state_dict in a new .pt or .safetensors file"
    checkpoints.add_argument("--export", type=Path, metavar="FILE", help=text)
    checkpoints.add_argument("--print-files", action="store_true", help=argparse.SUPPRESS)  # as for fetch
    text = "the checkpoint to export (default: the latest valid one)"
    checkpoints.add_argument("--checkpoint", type=int, metavar="N", help=text)


def _add_logs_command(subparsers: _Subparsers) -> None:
    parser = _add_command(
        subparsers,
        "logs",
        commands.handle_logs,
        help="show what the peers of a run have printed and logged",
        description="Show the output of all peers, and ray_gossip's own log, in the order of time. For more detail, "
        f"start the run with {LEVEL_VARIABLE}=debug.",
        epilog="example: ray-gossip logs runs/digits --peer 1 --follow",
    )
    text = (
        "folder or URI of a run, or a folder of several runs to use the latest; or the id of a Ray job (default: runs)"
    )
    parser.add_argument("run_dir", nargs="?", type=_parse_folder_or_uri, default="runs", metavar="RUN_DIR", help=text)
    parser.add_argument("--peer", type=int, metavar="N", help="show only this peer")
    parser.add_argument("-f", "--follow", action="store_true", help="also show new lines, until the run ends")
    parser.add_argument("--submitted-at", type=float, help=argparse.SUPPRESS)  # what logs runs on a cluster
    _add_address_option(parser)


def _add_result_commands(subparsers: _Subparsers) -> None:
    fetch = _add_command(
        subparsers,
        "fetch",
        commands.handle_fetch,
        help="download the model and the curves of a run or a sweep",
        description="Download all files of a run or a sweep from its URI or its folder on a cluster, except the "
        "checkpoints. A second call updates the copy.",
        epilog="example: ray-gossip fetch s3://bucket/runs/a",
    )
    fetch.add_argument("run_dir", type=_parse_folder_or_uri, metavar="RUN_DIR", help="its --run-dir, or its job's id")
    fetch.add_argument("--print-files", action="store_true", help=argparse.SUPPRESS)  # what fetch runs on a cluster
    fetch.add_argument("--to", type=_parse_folder, metavar="FOLDER", help="where to put them (default: runs/<name>)")
    _add_address_option(fetch)
    upload = _add_command(
        subparsers,
        "upload",
        commands.handle_upload,
        help="deliver the files of a run whose bucket was down",
        description="Upload the files that a run has kept because it could not reach its URI. The run prints this "
        "command.",
        epilog="example: ray-gossip upload /tmp/ray-gossip-k3x9 s3://bucket/runs/a",
    )
    upload.add_argument("folder", type=_parse_folder, metavar="FOLDER", help="where the run has kept its files")
    upload.add_argument("uri", metavar="URI", help="its --run-dir, or a new URI")
    predict = _add_command(
        subparsers,
        "predict",
        commands.handle_predict,
        help="classify images with the model of a run",
        description="Print a line for each image: its path, its class and the probability, separated by tabs.",
        epilog="example: ray-gossip predict runs/photos cat.jpg more-photos/",
    )
    text = "folder, URI or job id of a finished run; RUN_DIR/checkpoints or RUN_DIR/checkpoints/N; or an export"
    predict.add_argument("run", metavar="RUN_DIR", help=text)
    _add_address_option(predict)
    predict.add_argument("images", nargs="+", metavar="IMAGE", help="an image, or a folder of images")

    sample = _add_command(
        subparsers,
        "sample",
        commands.handle_sample,
        help="continue a prompt with a trained GPT",
        description="Continue a prompt with the model of a run with model.name=gpt and data.name=text.",
        epilog='example: ray-gossip sample runs/gpt --prompt "The "',
    )
    text = "folder, URI or job id of the run, or its model.pt"
    sample.add_argument("model", type=_parse_folder_or_uri, metavar="RUN_DIR", help=text)
    _add_address_option(sample)
    sample.add_argument("--prompt", default="", help="the text to continue")
    text = "length of the continuation (default: 500)"
    sample.add_argument("--num-bytes", "--num_bytes", type=_parse_count, default=500, metavar="N", help=text)
    text = "lower is more predictable, and 0 takes the likeliest byte (default: 0.8)"
    sample.add_argument("--temperature", type=_parse_non_negative_number, default=0.8, metavar="T", help=text)
    sample.add_argument("--seed", type=int, metavar="N", help="repeats a sample (default: random)")


# Option types


def _parse_folder_or_uri(text: str) -> str:
    if not text:
        raise argparse.ArgumentTypeError("expected a folder, got an empty string")
    return text


def _parse_folder(text: str) -> Path:
    if is_uri(_parse_folder_or_uri(text)):
        raise argparse.ArgumentTypeError(
            f"{text} is a URI, which this option does not take; name a folder, such as one from fetch"
        )
    return Path(text)


def _parse_non_negative_number(text: str) -> float:
    try:
        value = float(text)
    except ValueError:
        value = math.nan
    if not 0 <= value < math.inf:
        raise argparse.ArgumentTypeError(f"expected a number of 0 or more, got {text}")
    return value


def _parse_positive_number(text: str) -> float:
    if not _MIN_NUMBER <= (value := _parse_non_negative_number(text)) <= _MAX_NUMBER:
        raise argparse.ArgumentTypeError(f"expected a number from {_MIN_NUMBER:g} to {_MAX_NUMBER:g}, got {text}")
    return value


def _parse_count(text: str) -> int:
    """Parses a positive integer such as 1500, 1,500 or 1.5k."""
    number, factor = (text[:-1], _COUNT_SUFFIXES[text[-1]]) if text[-1:] in _COUNT_SUFFIXES else (text, 1)
    value = factor * Fraction(re.sub("[,_]", "", number)) if _COUNT.fullmatch(number) else Fraction(0)
    if value.denominator != 1 or not 1 <= value <= _MAX_NUMBER:
        raise argparse.ArgumentTypeError(f"expected a whole number from 1 to {_MAX_NUMBER:g}, got {text}")
    return int(value)
