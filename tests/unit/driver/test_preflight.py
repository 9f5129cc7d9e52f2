"""The findings of the preflight and of `doctor`, without a cluster. With real nodes: `tests/job/test_doctor.py`."""

import os
import re
from dataclasses import replace
from pathlib import Path
from typing import get_args

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ray_gossip.cli.doctor import check_nodes
from ray_gossip.config.gossip import GossipConfig
from ray_gossip.config.loading import load
from ray_gossip.config.schema import Config, parse
from ray_gossip.driver.node_checks import MISSING, NodeFacts, NodeReport, package_versions
from ray_gossip.driver.preflight import (
    check_configs,
    check_gossip_settings,
    check_run_dir,
    check_standalone_peer,
    raise_first_fatal_finding,
)
from ray_gossip.driver.resources import Gpu
from ray_gossip.driver.resume import PYTHON
from ray_gossip.errors import ConfigError, DataError, ResourceError
from ray_gossip.system.addresses import Interface
from tests import simulated_device

ROOT = Path(__file__).parents[3]
SCHEDULES = get_args(GossipConfig.model_fields["schedule"].annotation)
OF_RUNS = [path for path in sorted((ROOT / "configs").glob("*.yaml")) if "space:" not in path.read_text()]


@given(
    schedule=st.sampled_from(SCHEDULES),
    engine=st.sampled_from(["gossip", "hivemind"]),
    num_peers=st.integers(1, 300),
    group_size=st.integers(1, 300),
    data=st.data(),
)
def test_gossip_settings_check_handles_any_valid_config(schedule, engine, num_peers, group_size, data):
    gossip = {"schedule": schedule, "group_size": group_size}
    if group_size > 1:
        gossip["min_group_size"] = data.draw(st.integers(2, group_size))
    config = parse({"engine": engine, "swarm": {"num_peers": num_peers}, "gossip": gossip})
    for finding in check_gossip_settings(config):
        assert finding.where == "config"
        assert "gossip." in finding.problem
        assert finding.fix


@given(num_peers=st.integers(17, 300), least=st.integers(2, 300), schedule=st.sampled_from(SCHEDULES))
def test_all_reduce_warning_suggests_valid_config(num_peers, least, schedule):
    words = [f"swarm.num_peers={num_peers}", f"gossip.schedule={schedule}"]
    words += [f"gossip.group_size={max(num_peers, least)}", f"gossip.min_group_size={least}"]
    warnings = [each for each in check_gossip_settings(load(None, words)) if "all-reduce" in each.problem]

    assert len(warnings) == (0 if schedule == "local" else 1)
    for warning in warnings:
        advised = load(None, [*words, *(word for word in warning.fix.split() if "=" in word)])
        assert advised.gossip.schedule == "grid"


@pytest.mark.parametrize(("num_peers", "group_size", "parts"), [(6, 3, 2), (8, 3, 8), (4, 3, 4), (9, 3, 1), (8, 4, 1)])
def test_robust_groups_that_partition_swarm_are_reported(num_peers, group_size, parts):
    words = [f"swarm.num_peers={num_peers}", f"gossip.group_size={group_size}", "gossip.robust=clip"]
    found = [finding.problem for finding in check_gossip_settings(load(None, words))]
    assert [f"in {parts} parts" in what for what in found] == [True] * (parts > 1)


@pytest.mark.parametrize(
    ("words", "told", "advised"),
    [
        (("swarm.num_peers=37",), "an all-reduce of all 37 peers", ("swarm.num_peers=36",)),
        (("gossip.compression=8bit", "gossip.fragments=8"), "64 times", ("gossip.exact_every=128",)),
        (("gossip.compression=8bit",), "", ()),
        (("gossip.exact_every=1",), "", ()),  # as is asked for
    ],
)
def test_unexpectedly_expensive_exact_rounds_are_reported(words, told, advised):
    words = ("swarm.num_peers=16", "gossip.group_size=4", "gossip.exact_every=30", *words)
    found = [*check_gossip_settings(load(None, [*words]))]
    assert [told in finding.problem for finding in found] == [True] * bool(told)
    assert not [*check_gossip_settings(load(None, [*words, *advised]))]


@pytest.mark.parametrize("path", [None, *OF_RUNS], ids=str)
def test_bundled_configs_pass_gossip_settings_check(path):
    assert not [*check_gossip_settings(load(path, []))]


def test_preflight_lists_all_errors_and_raises_first_one(tmp_path):
    overrides = ["swarm.num_peers=900", "swarm.cpus_per_peer=64", "data.name=cifar10", f"data.root={tmp_path}"]
    config = load(None, [*overrides, "model.weights=nowhere.pt"])
    errors = [type(finding.error) for finding in check_configs([config], address=None)]
    assert errors == [ResourceError, DataError, ConfigError]
    with pytest.raises(ResourceError, match=r"swarm\.num_peers=900"):
        raise_first_fatal_finding(check_configs([config], address=None))


def test_emulated_list_must_fit_default_number_of_peers():
    with pytest.raises(ConfigError, match="is a list of 2, but the swarm starts with 4 peers"):
        raise_first_fatal_finding(check_configs([load(None, ["emulate.slowdown=[1,3]"])], address=None))


def test_gossip_settings_problems_are_reported_without_raising():
    config = load(None, ["swarm.num_peers=2", "gossip.group_size=4", "gossip.min_group_size=3"])
    (finding,) = raise_first_fatal_finding(check_gossip_settings(config))
    assert finding.as_json() == {"where": "config", "problem": finding.problem, "fix": finding.fix, "is_fatal": True}


def test_used_run_dir_raises_for_new_run_but_only_warns_in_doctor(tmp_path):
    (tmp_path / "events.jsonl").touch()
    with pytest.raises(ConfigError, match="already holds a run"):
        raise_first_fatal_finding(check_run_dir(tmp_path))
    assert not [*check_run_dir(tmp_path, resume=True)]
    (warning,) = raise_first_fatal_finding(check_run_dir(tmp_path, must_be_unused=False))
    assert not warning.is_fatal


def test_used_run_dir_error_matches_python_or_cli_syntax(tmp_path):
    (tmp_path / "events.jsonl").touch()
    (in_python,) = check_run_dir(tmp_path, terms=PYTHON)
    assert in_python.problem == f"run_dir {tmp_path} already holds a run: add resume=True, or name a new folder"
    of_peer = next(check_standalone_peer(Config(), tmp_path))
    assert of_peer.problem == f"--run-dir {tmp_path} already holds a run: name a new folder"


RESOURCES = {"CPU": 4.0, "GPU": 2.0}
HEALTHY = NodeFacts(
    versions=package_versions(),
    memory_free=10**10,
    shared_free=10**9,
    temporary_free=10**9,
    most_open_files=4096,
    num_gpus=2,
    mistakes=[],
)


def node(**facts):
    return NodeReport(RESOURCES, facts=replace(HEALTHY, **facts))


@pytest.mark.parametrize(
    ("examined", "problem", "is_fatal"),
    [
        (node(versions={"torch": "1.0"}), "torch is 1.0, but", False),
        (node(versions={"hivemind": MISSING}), "hivemind is missing", True),
        (node(versions={"ray_gossip": "build 0"}), "ray_gossip is build 0, but", True),
        (node(memory_free=10**8), "100 MB of memory are free, but Ray would place 4 peers", True),
        (node(shared_free=10**6), "/dev/shm has 1 MB", False),
        (node(temporary_free=10**6), "/tmp has 1 MB", True),
        (node(most_open_files=900), "a process may open 900 files", True),
        (node(num_gpus=0), "torch sees 0 GPUs but Ray has 2", True),
        (node(mistakes=["no data"]), "no data", True),
        (NodeReport(RESOURCES, clock_offset_s=10.0), "its clock is 10.0 s ahead", True),
        (NodeReport(RESOURCES, clock_offset_s=-2.0), "its clock is 2.0 s behind", False),
        (NodeReport(RESOURCES, listen_error="hivemind is not installed"), "hivemind is not installed", True),
        (NodeReport(RESOURCES, ray_error="it died"), "cannot run a Ray worker: it died", True),
    ],
)
def test_each_node_problem_yields_one_finding_with_fix(examined, problem, is_fatal):
    config = load(None, ["train.loop=mine:train", "swarm.num_peers=4", "swarm.placement=PACK"])
    (finding,) = check_nodes(config, {"healthy": node(), "faulty": examined})
    assert (finding.where, finding.is_fatal) == ("faulty", is_fatal)
    assert problem in finding.problem
    assert finding.fix


def test_doctor_reports_nodes_without_bfloat16_support():
    old = node(gpus_without_bfloat16=[Gpu("cuda:0 (Tesla T4)", has_bfloat16=False)])
    nodes = {"old": old, "new": replace(node(), resources={**RESOURCES, "accelerator_type:A100": 1.0})}
    overrides = ["swarm.gpus_per_peer=1", "train.precision=bf16"]
    (finding,) = check_nodes(load(None, overrides), nodes)
    assert str(finding) == "old: train.precision=bf16, but cuda:0 (Tesla T4) has no bfloat16; use fp16"
    assert not [*check_nodes(load(None, [*overrides, "swarm.accelerator_type=A100"]), nodes)]
    assert not [*check_nodes(load(None, [*overrides, "train.precision=fp16"]), nodes)]


@pytest.mark.slow
@pytest.mark.parametrize("has_bfloat16", [False, True])
def test_local_bf16_run_is_rejected_without_gpu_support(has_bfloat16, tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(f"import torch\ntorch.sim.has_bfloat16 = {has_bfloat16}\n")
    (tmp_path / "nvidia-smi").touch(mode=0o755)  # so the machine may have GPUs
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path) + os.pathsep + simulated_device.environment()["PYTHONPATH"])
    config = load(None, ["swarm.num_peers=2", "swarm.gpus_per_peer=1", "train.precision=bf16"])
    errors = [str(finding.error) for finding in check_configs([config], address=None)]
    assert len(errors) == (0 if has_bfloat16 else 1)
    assert all(re.fullmatch(r"train.precision=bf16, but sim:0 .+ has no bfloat16: use fp16", each) for each in errors)


def test_unreachable_node_is_reported_once_listing_nodes_that_cannot_reach_it():
    addresses = {"a": ("10.0.0.1", 4001), "b": ("10.0.0.2", 4002), "c": ("10.0.0.3", 4003)}
    links = {who: {"a": "", "b": "", "c": "timed out" if who != "c" else ""} for who in "abc"}
    nodes = {who: NodeReport(RESOURCES, address=addresses[who], dial_errors=links[who]) for who in "abc"}
    (finding,) = check_nodes(Config(), nodes)
    assert finding.where == "c"
    assert "10.0.0.3 port 4003 from a, b" in finding.problem


@pytest.mark.parametrize(
    ("own_mbit_per_s", "other", "warns"),
    [(1000, "ib0", True), (100_000, "ib0", False), (0, "ib0", False), (1000, "docker0", False)],
)
def test_doctor_warns_of_a_faster_interface(own_mbit_per_s, other, warns):
    used = Interface("eth0", "192.0.2.1", own_mbit_per_s)
    report = replace(node(interfaces=[Interface(other, "198.51.100.1", 100_000), used]), interface=used)
    found = [(finding.fix, finding.is_fatal) for finding in check_nodes(Config(), {"a": report})]
    assert found == [("set swarm.interface=ib0 if it connects the nodes", False)] * warns
