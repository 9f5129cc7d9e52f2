"""Secrets are masked in what is written or printed, and nothing else is."""

from __future__ import annotations

import os
import pickle
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from ray_gossip import cli
from ray_gossip.api import launch
from ray_gossip.config.loading import dump, load, mask_secrets_in_cli_argument
from ray_gossip.config.masking import check_no_masked_secrets, keys_with_masked_secrets, mask_secrets, masked_config
from ray_gossip.config.schema import Config, parse
from ray_gossip.errors import ConfigError, SwarmError, mask_secret_patterns
from ray_gossip.events.records import Notice
from ray_gossip.telemetry.observer import Observer
from ray_gossip.telemetry.run_log import RunLog
from ray_gossip.tuning import sweep as sweeps


def config_with(**loop_args: Any) -> Config:
    return parse({"train": {"loop": "train:loop", "loop_args": loop_args}})


@pytest.mark.parametrize(
    "name",
    [
        "token",
        "password",
        "api_key",
        "hf_token",
        "WANDB_API_KEY",
        "secret_access_key",
        "AWS_SESSION_TOKEN",
        "apiKey",
        "APIKey",
        "x-api-key",
        "PGPASSWORD",
        "client_secret",
        "use_auth_token",
        "Authorization",
        "private_key",
        "api_key_2",
        "credentials",
        "db_pass",
    ],
)
def test_value_of_secret_key_is_masked(name: str) -> None:
    assert mask_secrets({"a": [{"b": {name: "abc", "lr": 0.1}}]}) == {"a": [{"b": {name: "***", "lr": 0.1}}]}


@pytest.mark.parametrize(
    "name",
    [
        "tokenizer",
        "max_tokens",
        "eos_token",
        "pad_token_id",
        "secret_file",
        "key",
        "label_key",
        "token_path",
        "password_file",
        "mask_token",
        "padToken",
        "forward_pass",
        "author",
        "cost_per_token",
        "special_tokens",
        "api_key_env",
    ],
)
def test_value_of_non_secret_key_is_not_masked(name: str) -> None:
    assert mask_secrets({name: "abc"}) == {name: "abc"}


@pytest.mark.parametrize("value", [True, None, "", 50256, "<|im_start|>", "[MASK]"])
def test_non_secret_value_under_token_key_is_not_masked(value: Any) -> None:
    assert mask_secrets({"token": value}) == {"token": value}


def test_secrets_are_masked_in_numbers_lists_and_command_line_options() -> None:
    tree = {"password": 1234, "api_keys": ["a", "b"], "secrets": {"db": "c"}, "argv": ["--token", "d", "--lr", "1"]}
    assert mask_secrets(tree) == {
        "password": "***",
        "api_keys": ["***", "***"],
        "secrets": {"db": "***"},
        "argv": ["--token", "***", "--lr", "1"],
    }


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("s3://KEY:abc@bucket/a", "s3://KEY:***@bucket/a"),
        ("s3://KEY:a/b+c@bucket/a@b", "s3://KEY:***@bucket/a@b"),
        ("s3:/KEY:abc@bucket", "s3:/KEY:***@bucket"),
        ("redis://:p@ss:w@host:6379", "redis://:***@host:6379"),
        ("https://abc@host/repo.git", "https://***@host/repo.git"),
        ("s3://b/a?region=x&secret_key=abc&scheme=http", "s3://b/a?region=x&secret_key=***&scheme=http"),
        ("abfs://c@account/a?sv=1&sig=a%2Fb", "abfs://c@account/a?sv=1&sig=***"),
        ("from ftp://a:b@c to ftp://d:e@f; retry", "from ftp://a:***@c to ftp://d:***@f; retry"),
        ("host=db password='a b' user=me", "host=db password='***' user=me"),
        ("got {'token': 'abc', 'n': 'd'}", "got {'token': '***', 'n': 'd'}"),
        ("data.args.token=abc; remove it", "data.args.token=***; remove it"),
    ],
)
def test_secret_in_text_is_masked(text: str, expected: str) -> None:
    assert mask_secret_patterns(text) == expected
    assert mask_secret_patterns(expected) == expected


@pytest.mark.parametrize(
    "text",
    [
        "http://host:8265/jobs/a@b",
        "http://[::1]:8265/a@b",
        "ssh://git@host/repo",
        "hf://datasets/a/b@main",
        "s3://b/a?endpoint_override=127.0.0.1:9000",
        "the cluster requires a token: set RAY_AUTH_MODE=token",
        "max_tokens=5 eos_token=end key=image",
    ],
)
def test_text_without_secret_is_left_unchanged(text: str) -> None:
    assert mask_secret_patterns(text) == text


def test_saved_config_masks_secrets_and_overrides_restore_them(tmp_path: Path) -> None:
    config = config_with(hub={"token": "first"}, mirrors=["ftp://me:second@host"], rule="***")
    (file := tmp_path / "config.yaml").write_text(dump(config))
    assert config.train.loop_args["hub"] == {"token": "first"}
    assert load(file).train.loop_args == {"hub": {"token": "***"}, "mirrors": ["ftp://me:***@host"], "rule": "***"}
    assert load(file) == masked_config(config)
    assert keys_with_masked_secrets(load(file)) == ["train.loop_args.hub.token", "train.loop_args.mirrors"]
    restored = load(file, ["train.loop_args.hub.token=first", "train.loop_args.mirrors=['ftp://me:second@host']"])
    check_no_masked_secrets(restored)
    assert restored == config


def test_metric_and_resource_with_secret_like_names_are_not_masked() -> None:
    config = parse({"train": {"metrics": {"token": "a:b"}}, "swarm": {"resources_per_peer": {"license_key": 1}}})
    assert masked_config(config) == config


@pytest.mark.parametrize("command", ["train", "train --resume --run-dir run", "chaos", "peer", "doctor"])
def test_run_from_masked_config_prints_one_line_error(
    command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    Path("config.yaml").write_text(dump(config_with(hf_token="abc")))
    assert cli.main([*command.split(), "config.yaml"]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert line.endswith("set train.loop_args.hf_token=...")
    assert [path.name for path in tmp_path.iterdir()] == ["config.yaml"]


@pytest.mark.parametrize(
    ("argument", "expected"),
    [
        ("data.args.token=a b", "data.args.token=***"),
        ("data.args={token: abc, n: 1}", 'data.args={"token": "***", "n": 1}'),
        ("checkpoint.place=s3://a:b@c", "checkpoint.place=s3://a:***@c"),
        ("optimizer.lr=1e-3", "optimizer.lr=1e-3"),
        ("config.yaml", "config.yaml"),
    ],
)
def test_secret_in_printed_override_is_masked(argument: str, expected: str) -> None:
    assert mask_secrets_in_cli_argument(argument) == expected
    if argument != expected:
        assert keys_with_masked_secrets(load(None, ["data.factory=a:b", expected]))


@pytest.mark.parametrize(
    "override",
    [
        "data.args.token=XYZ",
        "data.args.token=[XYZ",
        "data.args.password=*XYZ",
        "data.args.password=!XYZ",
        "data.args={token: XYZ",
        "data.args=[{token: XYZ}]",
        "data.args.token:XYZ",
        "data=s3://key:XYZ@bucket",
        f"seed=s3://key:{'XYZ' * 50}@bucket",
    ],
)
def test_error_does_not_echo_secret(override: str) -> None:
    with pytest.raises(ConfigError) as raised:
        load(None, [override])
    assert "XYZ" not in repr(raised.value)


def test_config_secret_is_masked_in_error_messages() -> None:
    config_with(token="hf_0123456789")
    assert str(SwarmError("401: hf_0123456789 has expired")) == "401: *** has expired"


def test_config_secret_is_masked_in_messages_after_unpickling() -> None:
    code = "import pickle, sys, ray_gossip.errors as e; pickle.load(sys.stdin.buffer); "
    code += "print(e.to_masked_printable_line(sys.argv[1]))"
    pickled = pickle.dumps(config_with(url="ftp://me:open-sesame@host"))
    command = [sys.executable, "-c", code, "open-sesame is wrong"]
    assert subprocess.check_output(command, input=pickled, timeout=120) == b"*** is wrong\n"


def test_run_log_files_contain_no_secrets(tmp_path: Path) -> None:
    config = config_with(token="hf_9876543210")
    with RunLog(tmp_path, Observer(config), run_id="a") as log:
        log.write(Notice.create("hf_9876543210 cannot read s3://key:XYZ@bucket"))
        log.write_summary()
    content = b"".join(path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())
    assert b"*** cannot read s3://key:***@bucket" in content
    assert b"hf_9876543210" not in content


def test_resumed_sweep_takes_secrets_from_command_line_overrides(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    resumed: list[sweeps.Sweep] = []

    def tune_without_ray(sweep: sweeps.Sweep, **_: Any) -> dict[str, Any]:
        resumed.append(sweep)
        return {"best": {}}

    monkeypatch.setattr(launch, "tune", tune_without_ray)
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr(os, "environ", os.environ.copy())
    overrides = ["data.factory=a:b", "data.args.token=abc", "space.seed.grid=[1, 2]"]
    (tmp_path / "sweep.yaml").write_text(sweeps.load(None, overrides).dump())
    assert cli.main(["tune", *overrides, "--run-dir", str(tmp_path), "--resume"]) == 0
    assert resumed[0].base.data.args == {"token": "abc"}


@pytest.mark.parametrize(
    "args",
    [
        {"url": "https://me@uni.invalid:Zq9xSECRETv8w7abcd@host/repo"},
        {"url": "postgresql://admin@server:Zq9xSECRETv8w7abcd@host/db"},
        {"url": "zip://a.csv::s3://key:Zq9xSECRETv8w7abcd@bucket/d.zip"},
        {"env": [{"name": "HF_TOKEN", "value": "Zq9xSECRETv8w7abcd"}]},
        {"command": "download --token Zq9xSECRETv8w7abcd --lr 1"},
        {"header": "Authorization: Bearer Zq9xSECRETv8w7abcd"},
        *({key: "Zq9xSECRETv8w7abcd"} for key in ("fs.s3a.secret.key", "hf_token_read", "api_key_prod", "KAGGLE_KEY")),
    ],
)
def test_secret_in_less_common_form_is_masked(args):
    assert "SECRET" not in str(mask_secrets({"data": {"args": args}}))


@pytest.mark.parametrize(
    "args",
    [
        {"url": "zip://a.csv::hf://datasets/a/b@main/d.zip"},
        {"url": "ssh://git@host:org/repo@main"},
        {"env": {"name": "HF_HOME", "value": "/data"}, "command": "run --eos-token end --use-token --secret_file a"},
        {"image": "docker://ubuntu:22.04@sha256:abc"},
        {"instance_token": "sks", "drop_token": 0.1, "api_key_file": "key.txt", "sort": {"key": "name"}},
    ],
)
def test_harmless_value_that_resembles_secret_is_not_masked(args):
    assert mask_secrets({"data": {"args": args}}) == {"data": {"args": args}}
