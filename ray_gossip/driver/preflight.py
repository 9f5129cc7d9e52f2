"""Checks a run before it starts. `train`, `tune`, `submit`, `peer` and `doctor` all use these checks.

Each `check_*` function lazily yields findings, cheapest first. A run passes them to `raise_first_fatal_finding`, which
stops at the first error; `doctor` prints them all. Only `check_cluster_capacity` and `check_checkpoint_place` import
Ray and need a connected cluster.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, ParamSpec

from ray_gossip.config.factory import NAMED, Factories
from ray_gossip.config.gossip import MIN_ROBUST_GROUP
from ray_gossip.config.own_groups import label_components
from ray_gossip.config.schema import Config
from ray_gossip.config.swarm import SwarmConfig
from ray_gossip.driver.resources import Gpu, check_swarm_fits, list_gpus, local_machine_resources
from ray_gossip.driver.resume import COMMAND_LINE, OptionNames
from ray_gossip.driver.user_code_checks import (
    check_user_code_in_process,
    check_user_code_in_subprocess,
)
from ray_gossip.errors import ConfigError, DataError, UserError, to_masked_printable_line
from ray_gossip.images.layout import find_class_folders
from ray_gossip.mixing import schedule
from ray_gossip.system import storage
from ray_gossip.system.folders import check_writable
from ray_gossip.system.text_files import list_paths, read_text
from ray_gossip.telemetry.earlier_runs import has_untrained_run
from ray_gossip.telemetry.run_log import RUN_FILES

_P = ParamSpec("_P")

_MAX_ALLREDUCE_PEERS = 16  # up to this many peers, one group of all works well
_MIN_ROUND_S = 0.02  # two peers on one machine need 0.01 s for a tiny model: see `benchmarks/wire.py`
_GOOD_GROUP_SIZE = 8  # enough for a swarm of any size: see `ray-gossip plan`
_SCHEDULE_ROUNDS = 8  # enough to see each kind of group that a schedule forms


@dataclass(frozen=True)
class Finding:
    """A problem that a check found.

    Attributes:
        where: "config", "here" (this machine), "cluster", or the names of nodes.
        problem: what is wrong.
        fix: the key to set or the command to run. Empty if `problem` includes it.
        is_fatal: the run would fail or not do what its config says. Otherwise it would only run worse than it could.
        error: what a run raises instead of starting. None if it starts anyway.
    """

    where: str
    problem: str
    fix: str = ""
    is_fatal: bool = True
    error: UserError | None = field(default=None, compare=False)

    def __str__(self) -> str:
        return to_masked_printable_line(f"{self.where}: {self.problem}" + (f"; {self.fix}" if self.fix else ""))

    def as_warning(self) -> Finding:
        """Returns the same finding as one that does not stop a run."""
        return replace(self, is_fatal=False, error=None)

    def as_json(self) -> dict[str, Any]:
        """Returns the finding for `doctor --json`."""
        return {"where": self.where, "problem": self.problem, "fix": self.fix, "is_fatal": self.is_fatal}


def raise_first_fatal_finding(findings: Iterable[Finding]) -> list[Finding]:
    """Raises the first error without running the remaining checks. Returns the findings if none has an error."""
    warnings = []
    for finding in findings:
        if finding.error is not None:
            raise finding.error
        warnings.append(finding)
    return warnings


def run_check_and_yield_findings(
    where: str, check: Callable[_P, object], *args: _P.args, **kwargs: _P.kwargs
) -> Iterator[Finding]:
    """Calls `check` and yields a finding if it raises a UserError."""
    try:
        check(*args, **kwargs)
    except UserError as error:
        yield Finding(where, str(error), error=error)


# Output folders


def check_run_dir(
    run_dir: Path,
    *,
    resume: bool = False,
    must_be_unused: bool = True,
    can_resume: bool = True,
    terms: OptionNames = COMMAND_LINE,
) -> Iterator[Finding]:
    """Checks that a run can write to `run_dir` and overwrites nothing there.

    Args:
        must_be_unused: if False, existing files are only a warning.
        can_resume: whether the caller has an option to resume, which a message may then suggest.
        terms: how messages name the caller's options.
    """
    if unwritable := list(run_check_and_yield_findings("here", check_writable, run_dir, terms.run_dir)):
        yield from unwritable
        return
    for finding in run_check_and_yield_findings(
        "here", _require_unused_run_dir, run_dir, terms, resume=resume, can_resume=can_resume
    ):
        yield finding if must_be_unused else finding.as_warning()


def _require_unused_run_dir(run_dir: Path, terms: OptionNames, *, resume: bool, can_resume: bool) -> None:
    if not (run_dir / "events.jsonl").exists():
        _require_files_absent(run_dir, RUN_FILES, option=terms.run_dir)
    elif not resume and not has_untrained_run(run_dir):
        fix = f"add {terms.resume}, or name a new folder" if can_resume else "name a new folder"
        raise ConfigError(f"{terms.run_dir} {run_dir} already holds a run: {fix}")


def require_usable_sweep_dir(place: str, *, resume: bool, sweep_file: str, report_files: Sequence[str]) -> None:
    """Raises ConfigError unless a sweep can write to this folder or URI, and overwrites nothing there.

    A sweep writes `sweep_file` first and `report_files` last.
    """
    if storage.is_uri(place):
        storage.check_uri(place)
    else:
        check_writable(Path(place))
    if resume:
        return
    try:
        storage.read(place, sweep_file)
    except OSError:
        if not storage.is_uri(place):
            _require_files_absent(Path(place), report_files)
    else:
        raise ConfigError(f"--run-dir {place} already holds a sweep: add --resume, or name a new folder")


def _require_files_absent(folder: Path, names: Sequence[str], *, option: str = "--run-dir") -> None:
    for name in names:
        if (folder / name).exists():
            raise ConfigError(f"{option} {folder} would overwrite the {name} that is there: name a new folder")


# Configs, before Ray is imported


def check_configs(
    configs: Sequence[Config], *, address: str | None, factories: Factories = NAMED, swarms: Sequence[SwarmConfig] = ()
) -> Iterator[Finding]:
    """Runs the checks that this machine can do for a run, or for all runs of a sweep.

    Args:
        address: the Ray cluster, or None if the peers run on this machine. A cluster's nodes may have resources, files
            and packages that this machine lacks, so those are checked only for None.
        swarms: further swarms that have to fit, such as those that a searcher may suggest.
    """
    yield from check_ray_address(address)
    for config in configs:
        yield from check_listed_peers(config)
    if address is None:
        machine = local_machine_resources()
        for swarm in [*(config.swarm for config in configs), *swarms]:
            yield from run_check_and_yield_findings("here", check_swarm_fits, swarm, [machine])
        for config in {(each.data.source, each.data.root, each.model.weights): each for each in configs}.values():
            yield from _check_input_files(config)
    for config in {each.data.model_dump_json(include={"name", "args"}): each for each in configs}.values():
        yield from check_text(config, is_on_cluster=address is not None)

    # On a cluster, or with GPUs of several kinds, it depends on where a peer is placed. The peer checks it there.
    in_bfloat16 = [*filter(_needs_bfloat16, configs)] if address is None else []
    with ThreadPoolExecutor(1) as pool:  # both checks wait for a subprocess that imports torch
        gpus = pool.submit(list_gpus) if in_bfloat16 else None
        yield from run_check_and_yield_findings(
            "here", check_user_code_in_subprocess, configs, factories=factories, is_on_cluster=address is not None
        )
    if gpus is not None and not any(gpu.has_bfloat16 for gpu in gpus.result()):
        yield from check_gpus_support_bfloat16("here", in_bfloat16[0], gpus.result())


def check_gpus_support_bfloat16(where: str, config: Config, gpus_without_bfloat16: Sequence[Gpu]) -> Iterator[Finding]:
    """Checks that peers can be placed on these GPUs."""
    if _needs_bfloat16(config) and gpus_without_bfloat16:
        name, _, fix = gpus_without_bfloat16[0]
        problem = f"train.precision=bf16, but {name} has no bfloat16"
        yield Finding(where, problem, fix, error=ConfigError(f"{problem}: {fix}"))


def _needs_bfloat16(config: Config) -> bool:
    return config.train.precision == "bf16" and config.swarm.gpus_per_peer > 0 and config.train.loop is None


def check_standalone_peer(config: Config, run_dir: Path) -> Iterator[Finding]:
    """Checks a peer that runs in this process. Its last check imports torch and the user's modules here."""
    yield from check_run_dir(run_dir, can_resume=False)
    yield from check_text(config)
    yield from run_check_and_yield_findings("here", check_user_code_in_process, config)


def check_node_has_files_and_modules(config: Config) -> Iterator[Finding]:
    """Checks that the machine on which it is called has the files and modules that a peer needs."""
    yield from _check_input_files(config)
    yield from check_text(config)
    yield from run_check_and_yield_findings("here", check_user_code_in_subprocess, [config])


def check_text(config: Config, *, is_on_cluster: bool = False) -> Iterator[Finding]:
    """Checks the files of `data.name=text`. The nodes of a cluster may have absolute paths that this machine lacks."""
    if config.data.source.file_format == "text" and config.train.loop is None:
        paths = list_paths(config.data.args.get("path"))
        if not is_on_cluster or all(path.exists() or not path.is_absolute() for path in paths):
            yield from run_check_and_yield_findings("here", read_text, **config.data.args)


def check_user_code_for_cluster(config: Config) -> Iterator[Finding]:
    """Checks the functions that the config names, as far as this machine can import them."""
    yield from run_check_and_yield_findings("here", check_user_code_in_subprocess, [config], is_on_cluster=True)


def check_ray_address(address: str | None) -> Iterator[Finding]:
    """Checks that `address` can be a Ray cluster. Given a URL, Ray would only report an unknown host."""
    if address is None or "://" not in address:
        return
    if address.startswith("ray://"):
        problem = f"cannot drive a swarm through Ray Client ({address}): use ray job submit"
    else:
        problem = (
            f"RAY_ADDRESS={address} is where jobs are submitted (ray job submit --address {address} -- ...); to train "
            "from here, set RAY_ADDRESS=auto on a node of the cluster, or RAY_ADDRESS=HEAD:6379 elsewhere"
        )
    yield Finding("here", problem, error=ConfigError(problem))


def _check_input_files(config: Config) -> Iterator[Finding]:
    if (folder := config.data.dataset_folder_if_missing()) is not None:
        problem = (
            f"data.name={config.data.name}: there is no {folder}; unpack the published archive in "
            f"data.root={folder.parent}, or set data.download=true"
        )
        yield Finding("here", problem, error=DataError(problem))
    if config.data.source.is_image_folder:
        yield from run_check_and_yield_findings("here", find_class_folders, config.data)
    weights = config.model.weights
    if weights is not None and not weights.expanduser().is_file():
        problem = f"model.weights={weights}: there is no such file"
        yield Finding("here", problem, error=ConfigError(problem))


# The connected cluster


def check_cluster_capacity(swarms: Sequence[SwarmConfig]) -> Iterator[Finding]:
    """Checks that the cluster can hold each swarm. With an autoscaler, a swarm that does not fit is only a warning."""
    from ray_gossip.driver.cluster import can_autoscale, live_node_resources

    for swarm in swarms:
        for finding in run_check_and_yield_findings("cluster", check_swarm_fits, swarm, live_node_resources()):
            yield replace(finding.as_warning(), fix="the autoscaler may add nodes") if can_autoscale() else finding


def check_checkpoint_place(place: str) -> Iterator[Finding]:
    """Checks that the driver can write to `place`. For a URI, all nodes must be able to, because it has no relay."""
    from ray_gossip.driver.node_checks import check_storage

    findings = run_check_and_yield_findings(
        "cluster", check_storage, place, key="checkpoint.place=", must_be_shared=storage.is_uri(place)
    )
    for finding in findings:
        yield replace(finding, problem=f"cannot save checkpoints: {finding.problem}")


# Gossip settings


def check_listed_peers(config: Config) -> Iterator[Finding]:
    """Checks that `gossip.groups` and the lists of `emulate` fit the peers that a driver starts."""
    yield from run_check_and_yield_findings("config", config.gossip.check_groups_fit, config.swarm.num_peers)
    if problem := config.emulate.describe_wrong_length(config.swarm.num_peers):
        yield Finding("config", problem, error=ConfigError(problem))


def check_gossip_settings(config: Config) -> Iterator[Finding]:
    """Finds gossip settings that are valid but probably unintended. A run logs these findings and starts anyway."""
    gossip, num_peers = config.gossip, config.swarm.num_peers
    if gossip.group_size == 1 or num_peers == 1 or config.engine == "hivemind" or gossip.averages_gradients:
        return
    if gossip.seconds is not None and gossip.seconds < _MIN_ROUND_S:
        problem = f"gossip.seconds={gossip.seconds:g} is shorter than a round, which takes at least {_MIN_ROUND_S:g} s"
        yield Finding("config", problem, "raise gossip.seconds: 1 or more suits most models", is_fatal=False)
    largest = _largest_group_size(config)
    if largest < gossip.resolved_min_group_size:
        setting = "gossip.groups" if gossip.groups else f"gossip.schedule={gossip.schedule}"
        problem = (
            f"no group reaches gossip.min_group_size={gossip.resolved_min_group_size}: with {num_peers} peers and "
            f"{setting} the largest has {largest}, so a group averages only if it is complete"
        )
        yield Finding("config", problem, f"lower gossip.min_group_size to {largest} or less")
    is_robust = gossip.robust != "none" and gossip.schedule != "hivemind"
    if is_robust and not gossip.exact_every and (num_parts := _count_connected_peer_groups(config)) > 1:
        problem = (
            f"gossip.robust={gossip.robust} skips groups of fewer than {MIN_ROBUST_GROUP}; without them, "
            f"gossip.schedule={gossip.schedule} with gossip.group_size={gossip.group_size} leaves {num_peers} peers "
            f"in {num_parts} parts that never average with each other"
        )
        yield Finding("config", problem, "raise gossip.group_size, or set gossip.robust=none")
    has_varying_groups = gossip.groups or gossip.schedule == "local"  # most rounds may have smaller ones
    if largest == num_peers > _MAX_ALLREDUCE_PEERS and not has_varying_groups:
        key = "gossip.schedule=all" if gossip.schedule == "all" else f"gossip.group_size={gossip.group_size}"
        problem = (
            f"{key} makes one group of all {num_peers} peers, so each round is an all-reduce that waits for the "
            "slowest link and fails if any peer does"
        )
        group_size = max(_GOOD_GROUP_SIZE, gossip.resolved_min_group_size)
        fix = f"gossip.schedule=grid gossip.group_size={group_size} mixes as well in a few rounds"
        yield Finding("config", problem, fix, is_fatal=False)
    if gossip.exact_every and gossip.schedule != "all":
        yield from _check_exact_round_cost(config)


def _check_exact_round_cost(config: Config) -> Iterator[Finding]:
    gossip, num_peers = config.gossip, config.swarm.num_peers
    sides = schedule.grid_shape(num_peers, gossip.group_size)
    if sides is None and num_peers > _MAX_ALLREDUCE_PEERS:
        fits = next(fewer for fewer in range(num_peers, 1, -1) if schedule.grid_shape(fewer, gossip.group_size))
        problem = (
            f"gossip.exact_every={gossip.exact_every} runs an all-reduce of all {num_peers} peers each time: groups "
            f"of at most gossip.group_size={gossip.group_size} cannot reach the exact mean of that many"
        )
        yield Finding("config", problem, f"set swarm.num_peers={fits}, or gossip.exact_every=0", is_fatal=False)
    num_stages = len(sides or (num_peers,))
    cost = num_stages * gossip.fragments * 32 // gossip.bits  # in normal rounds
    if cost > max(gossip.exact_every, num_stages):
        problem = (
            f"an exact round sends {cost} times the bytes of a normal one, so with "
            f"gossip.exact_every={gossip.exact_every} exact rounds cause most of the traffic"
        )
        fix = f"raise gossip.exact_every to {2 * cost}, or lower gossip.fragments"
        yield Finding("config", problem, fix, is_fatal=False)


def _largest_group_size(config: Config) -> int:
    if config.gossip.schedule == "hivemind":  # its matchmaking fills each group
        return min(config.gossip.group_size, config.swarm.num_peers)
    return max(map(len, _scheduled_groups(config)))


def _count_connected_peer_groups(config: Config) -> int:
    """Counts the connected components of the swarm if only groups large enough for a robust mean link peers."""
    groups = (group for group in _scheduled_groups(config) if len(group) >= MIN_ROBUST_GROUP)
    return len(set(label_components(groups, num_peers=config.swarm.num_peers)))


def _scheduled_groups(config: Config) -> Iterator[tuple[int, ...]]:
    gossip, num_peers = config.gossip, config.swarm.num_peers
    for round in range(_SCHEDULE_ROUNDS):
        yield from schedule.groups_for_round(
            gossip.resolved_schedule,
            round=round,
            num_members=num_peers,
            group_size=gossip.group_size,
            nodes=[0] * num_peers,
            cross_every=gossip.cross_every,
        )
