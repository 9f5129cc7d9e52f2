"""Config files and overrides, their error messages, `ray-gossip keys` and `ray-gossip init`."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from ray_gossip import cli, data
from ray_gossip.cli.config_arguments import load_config
from ray_gossip.cli.standalone import single_peer_config
from ray_gossip.config.data import DataConfig
from ray_gossip.config.key_reference import USUAL_KEYS, describe_keys
from ray_gossip.config.loading import MAX_BYTES, YamlError, dump, load, read_yaml, to_config, write_yaml
from ray_gossip.config.schema import parse
from ray_gossip.config.section import flags_by_key
from ray_gossip.config.unused_settings import unused_setting_notices
from ray_gossip.driver.preflight import check_configs, raise_first_fatal_finding
from ray_gossip.errors import ConfigError, DataError
from ray_gossip.tuning.settings import SweepConfig

# 17 lines that expand to 131,072 values
BOMB = "a: &a [1, 1]\n" + "\n".join(f"{chr(n + 1)}: &{chr(n + 1)} [*{chr(n)}, *{chr(n)}]" for n in range(97, 113))


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("010", 10),
        ("0o17", 15),
        ("-0x1f", -31),
        ("1_000", 1000),
        ("1e-3", 0.001),
        ("5.0e-4", 0.0005),
        ("1:30:00", "1:30:00"),
        ("2026-11-26", "2026-11-26"),
        ("yes", True),
        ("'yes'", "yes"),
        ("=", "="),
        ("${x}", "${x}"),
        ("a: &a [1]\nb: *a", {"a": [1], "b": [1]}),
        ("", None),
    ],
)
def test_yaml_scalars_parse_to_expected_value_and_type(text, value):
    read = read_yaml(text)
    assert (read, type(read)) == (value, type(value))
    assert read_yaml(write_yaml(read)) == value


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ("a: 1\nb: 2\na: 3", 3),
        ("g:\n  a: 1\nh: {b: 1,\n b: 2}", 4),
        ("a: {b: 1\nc: 2\n", 2),
        ("a:\n\tb: 1", 2),
        ("a: !!binary aGk=", 1),
        ("a: " + "[" * 200, 1),
        ("a: " + "9" * 5000, 1),
        ("a: " + "9" * 30, 1),
        ("a: &x [*x]", None),
        (BOMB, None),
        ("1: a", None),
        ("a: \x00", 1),
    ],
)
def test_invalid_yaml_is_rejected_with_line_number(text, line):
    with pytest.raises(YamlError) as error:
        read_yaml(text)
    assert error.value.line == line


@pytest.mark.parametrize(
    ("content", "named"),
    [
        (b"gossip: {steps: 3\n", "config.yaml, line 2"),
        (b"seed: 1\nseed: 2\n", "config.yaml, line 2"),
        (b"3", "config.yaml"),
        (b"seed: 1\n\xff\n", "config.yaml, line 2"),
        (b"seed: 1\n" * MAX_BYTES, "config.yaml"),
        (b"gossip.steps: 3\n", "gossip: {steps: ...}"),
        (b"gossip: [1]\n", "gossip=[1]"),
    ],
)
def test_invalid_config_file_raises_one_line_error_with_location(content, named, tmp_path):
    (tmp_path / "config.yaml").write_bytes(content)
    with pytest.raises(ConfigError) as error:
        load(tmp_path / "config.yaml", ["seed=3"])
    assert named in str(error.value)
    assert "\n" not in str(error.value)


@pytest.mark.parametrize(
    ("word", "named"),
    [
        ("gossip.steps", "key=value"),
        ("a..b=3", "key=value"),
        ("gossip.steps=[3", "gossip.steps"),
        ("gossip.steps=" + "9" * 5000, "gossip.steps"),
        ("gossip=3; gossip.steps=3", "gossip=3"),
        ("data.root=\udc80", "data.root"),
        ("data.root=~nobody-of-this-name/x", "data.root"),
        ("data.root=" + "a" * 300, "data.root"),
        ("gossip.gro\nup=3", "did you mean gossip.groups?"),
        ("data.name=cifar10", "data.root"),
        ("data.name=cifar", "'cifar10'"),
        ("model.name=resnet34", "resnet18"),
    ],
)
def test_invalid_override_raises_one_line_error_naming_key(word, named):
    with pytest.raises(ConfigError) as error:
        load(None, word.split("; "))
    assert named in str(error.value)
    assert "\n" not in str(error.value)
    assert len(str(error.value)) < 2100


@pytest.mark.parametrize("value", [float("nan"), float("inf"), b"x", {1: 2}, 2**70, "\udc80", object()])
def test_factory_argument_must_be_plain_data(value):
    with pytest.raises(ConfigError, match=r"data\.args: x"):
        parse({"data": {"factory": "a:b", "args": {"x": value}}})


CONFIGS = Path(__file__).parents[3] / "configs"


@pytest.mark.parametrize(
    ("overrides", "skipped_keys"),
    [
        (["data.download=true"], ["data.download"]),
        (["data.cutout=2"], ["data.cutout"]),
        (["data.cutout=2", "data.augment=standard"], []),
        (["data.dirichlet_alpha=0.1"], ["data.dirichlet_alpha"]),
        (["data.shards=label_sorted"], []),
        (["data.shards=dirichlet", "data.dirichlet_alpha=0.1"], []),
        (["data.name=cifar10", "data.root=/d", "data.cache=/c"], ["data.cache"]),
        (["model.norm=group"], ["model.norm"]),
        (["model.norm=group", "model.name=resnet20"], []),
        (["train.local_steps=50", "optimizer.warmup_steps=49"], []),
        (["train.local_steps=50", "optimizer.warmup_steps=50"], ["optimizer.warmup_steps"]),
        (["train.epochs=2", "optimizer.warmup_steps=50"], ["optimizer.warmup_steps"]),
        (["train.epochs=1", "data.batch_size=512"], ["train.epochs"]),
        (["train.epochs=2", "data.batch_size=512"], []),
        (["train.loop=mine:loop", "train.local_steps=1"], []),
    ],
)
def test_setting_without_effect_is_reported(overrides, skipped_keys):
    assert [line.partition("=")[0] for line in unused_setting_notices(load(None, overrides))] == skipped_keys


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        (["train.epochs="], "train.epochs= has no value: give a number"),
        (["train.epochs=1e30"], r"train.epochs=1e\+30 should be less than or equal to"),
    ],
)
def test_empty_or_huge_number_of_epochs_is_rejected(overrides, message):
    with pytest.raises(ConfigError, match=message):
        load(None, overrides)


@pytest.mark.parametrize(
    ("overrides", "args"),
    [
        (["optimizer.args={}"], {}),
        (["optimizer.args={}", "optimizer.args.dampening=0"], {"dampening": 0}),
        (["optimizer.args={dampening: 0}"], {"nesterov": True, "dampening": 0}),
    ],
)
def test_override_with_empty_mapping_clears_arguments_of_file(overrides, args, tmp_path):
    (tmp_path / "config.yaml").write_text("optimizer: {args: {nesterov: true}}")
    assert load(tmp_path / "config.yaml", overrides).optimizer.args == args


def test_batch_size_larger_than_dataset_is_rejected():
    num_train = data.load(DataConfig()).num_train
    load(None, [f"data.batch_size={num_train}"])
    with pytest.raises(ConfigError, match=f"batch_size={num_train + 1}"):
        load(None, [f"data.batch_size={num_train + 1}"])


def test_missing_local_data_is_reported_before_run_starts(tmp_path):
    config = load(None, ["data.name=cifar10", f"data.root={tmp_path}"])
    with pytest.raises(DataError, match=f"there is no {tmp_path}/cifar-10-batches-py"):
        raise_first_fatal_finding(check_configs([config], address=None))
    raise_first_fatal_finding(check_configs([config], address="127.0.0.1:6379"))  # a cluster's nodes may have the data
    (tmp_path / "cifar-10-batches-py").mkdir()
    raise_first_fatal_finding(check_configs([config], address=None))


def test_relative_data_root_is_resolved_but_tilde_is_kept():
    here = load(None, ["data.name=cifar10", "data.root=some/folder"])
    assert here.data.root == Path.cwd() / "some" / "folder"
    assert load(None, ["data.name=cifar10", "data.root=~/data"]).data.root == Path("~/data")


@pytest.mark.parametrize(
    "path", sorted(set(CONFIGS.glob("*.yaml")) - set(CONFIGS.glob("tune_*.yaml"))), ids=lambda path: path.stem
)
def test_shipped_configs_round_trip_and_have_no_unused_settings(path):
    config = load(path)
    assert to_config(read_yaml(dump(config))) == config
    assert unused_setting_notices(config) == []


def test_keys_command_lists_every_key_with_default_range_and_description():
    entries = [entry for entry in describe_keys(SweepConfig).split("\n\n") if not entry.startswith("# ")]
    others = [key for key in flags_by_key(SweepConfig) if key not in USUAL_KEYS]
    heads = [entry.partition("\n")[0] for entry in entries]
    assert [re.split(r"[= ]", head)[0] for head in heads] == [*USUAL_KEYS, *others]
    assert all("\n    " in entry for entry in entries), entries
    assert not any(word in head for head in heads for word in ("typing", "Annotated", "Field", "class", "NoneType"))
    assert "gossip.robust=none    (none | clip | trimmed)" in heads

    assert "gossip.alpha=1.0    (number above 0 to 1)" in heads
    assert "data.cutout    (integer from 0 to 10,000 | unset)" in heads
    assert "seed=0    (integer from 0 to 4,294,967,295)" in heads
    assert "train.eval_every=100    (integer from 1 to 1e9)" in heads


def test_keys_of_a_section_begin_with_the_usual_ones():
    heads = re.findall(r"^(?:# .*|[\w.]+)", describe_keys(SweepConfig, "checkpoint"), re.MULTILINE)
    assert heads[:4] == ["# The usual keys", "checkpoint.every_s", "# The other keys", "checkpoint.every_steps"]


def test_keys_are_found_without_their_section():
    assert re.findall(r"^[\w.]+", describe_keys(SweepConfig, "steps"), re.MULTILINE) == ["gossip.steps", "train.steps"]


def test_keys_command_filters_by_prefix(capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    assert cli.main(["keys", "gossip.m"]) == 0
    shown = capsys.readouterr().out.splitlines()
    assert [line.partition("=")[0].split()[0] for line in shown if line[:1].strip()] == [
        "gossip.min_group_size",
        "gossip.max_pause_s",
        "gossip.matchmaking_s",
    ]
    assert max(map(len, shown)) <= 80
    assert cli.main(["keys", "gosip"]) == 2
    assert "did you mean gossip?" in capsys.readouterr().err


def test_saved_config_of_own_loop_leaves_out_defaults_of_built_in_loop():
    given = load(None, ["train.loop=a:b", "train.report_s=2"])
    tree = read_yaml(dump(given))
    assert {"model", "data", "optimizer"}.isdisjoint(tree)
    assert tree["train"] == {"loop": "a:b", "loop_args": {}, "report_s": 2, "max_restores": 3}
    assert to_config(tree) == given


def test_saved_config_finds_modules_next_to_the_original(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    (tmp_path / "mine").mkdir()
    (tmp_path / "mine" / "own_net.py").touch()
    (tmp_path / "mine" / "a.yaml").write_text("model: {factory: 'own_net:build'}")
    (tmp_path / "saved.yaml").write_text(dump(load_config(["mine/a.yaml"])))
    sys.path.remove(str(tmp_path / "mine"))
    assert load_config(["saved.yaml"]).module_path == "mine"
    assert str(tmp_path / "mine") in sys.path


def test_saved_config_of_job_does_not_point_into_its_working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RAY_JOB_CONFIG_JSON_ENV_VAR", "{}")
    tree = read_yaml(dump(load(None, ["data.name=cifar10", "data.root=data", "data.cache=/a"])))
    assert (tree["data"]["root"], tree["data"]["cache"]) == ("data", "/a")


def test_init_writes_config_and_training_loop_and_prints_next_command(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert cli.main(["init"]) == 0
    assert "ray-gossip train config.yaml" in capsys.readouterr().out
    assert load(tmp_path / "config.yaml").train.loop == "train:train_loop"
    compile((tmp_path / "train.py").read_text(), "train.py", "exec")
    assert cli.main(["init", "a b/c"]) == 0
    assert "cd 'a b/c' && ray-gossip train" in capsys.readouterr().out


def shipped_files(root):
    files = [path for name in ("configs", "jobs") for path in (root / name).rglob("*") if path.is_file()]
    return {path.relative_to(root): path.read_bytes() for path in files if path.suffix != ".pyc"}


def test_init_writes_the_shipped_configs_and_jobs_but_overwrites_none(tmp_path, capsys):
    (tmp_path / "jobs").mkdir()
    (tmp_path / "jobs/tune.py").write_text("mine")
    assert cli.main(["init", "--configs", str(tmp_path)]) == 2
    assert "tune.py already exists" in capsys.readouterr().err
    assert not (tmp_path / "configs").exists()

    (tmp_path / "jobs/tune.py").unlink()
    assert cli.main(["init", "--configs", str(tmp_path)]) == 0
    assert "ray-gossip train configs/quickstart.yaml" in capsys.readouterr().out
    assert shipped_files(tmp_path) == shipped_files(Path(__file__).parents[3])


@pytest.mark.thorough
def test_wheel_has_the_shipped_configs_and_jobs(tmp_path):
    root, source = Path(__file__).parents[3], tmp_path / "source"
    for name in ("ray_gossip", "configs", "jobs"):
        shutil.copytree(root / name, source / name, symlinks=True, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(root / name, source)
    build = "from setuptools.build_meta import build_wheel; build_wheel('..')"
    subprocess.run([sys.executable, "-c", build], cwd=source, check=True, capture_output=True)

    shutil.unpack_archive(next(tmp_path.glob("*.whl")), tmp_path / "installed", "zip")
    assert shipped_files(tmp_path / "installed/ray_gossip/cli/templates") == shipped_files(root)


def test_init_rejects_existing_files_and_unwritable_folder(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text("mine")
    for words, message in (([], "train.py already exists"), (["train.py"], "train.py"), (["x" * 300], "too long")):
        assert cli.main(["init", *words]) == 2
        assert message in capsys.readouterr().err
    assert not (tmp_path / "config.yaml").exists()


def test_peer_command_rejects_config_with_custom_loop(capsys):
    assert cli.main(["peer", "train.loop=tests.job.loops:anything"]) == 2
    assert "train.loop needs a driver" in capsys.readouterr().err


@pytest.mark.parametrize(
    "words", [["gossip.robust=clip"], ["swarm.min_peers=2"], ["faults.plan=[{kind: kill, peer: 3, at_s: 5}]"]]
)
def test_standalone_peer_config_can_be_reloaded(words, tmp_path):
    (tmp_path / "config.yaml").write_text(dump(single_peer_config(load(None, words))))
    assert load(tmp_path / "config.yaml", []).swarm.num_peers == 1


@pytest.mark.parametrize(
    ("override", "ending"),
    [
        ("gossip.compression=false", "got false; write one of auto, none, 8bit, 4bit, 2bit"),
        ("data.augment=off", "got false; write one of auto, none, standard, resized_crop"),
        ("gossip.group_size=true", "does not take true or false, got true"),
    ],
)
def test_boolean_for_key_with_choices_lists_them(override, ending):
    with pytest.raises(ConfigError) as error:
        load(None, [override])
    assert str(error.value).endswith(ending)


def test_unknown_compression_lists_the_choices():
    with pytest.raises(ConfigError, match="should be 'auto', 'none', '8bit', '4bit' or '2bit'"):
        load(None, ["gossip.compression=int8"])


@pytest.mark.parametrize("setting", ["gossip.robust=clip", "gossip.schedule=hivemind"])
def test_fixed_bits_are_refused_where_rounds_only_send_float32(setting):
    with pytest.raises(ConfigError, match=f"compression=8bit does not work with {setting}, which sends float32"):
        load(None, [setting, "gossip.compression=8bit"])


@pytest.mark.parametrize(
    ("overrides", "features"),
    [
        ("gossip.alpha=0.5 optimizer.name=AdamW gossip.group_size=2", []),
        ("gossip.exact_every=50 optimizer.name=AdamW", []),
        ("gossip.compression=8bit optimizer.name=AdamW", []),
        ("gossip.fragments=4 gossip.compression=4bit", []),
        ("gossip.fragments=4 gossip.steps=1 gossip.compression=4bit optimizer.name=Adam", ["gossip.rescale"]),
        ("gossip.fragments=2 gossip.steps=2 gossip.compression=4bit optimizer.name=Adam", ["gossip.rescale"]),
        ("gossip.fragments=2 gossip.steps=1 gossip.compression=4bit optimizer.name=Adam", []),
        ("gossip.fragments=4 gossip.compression=4bit optimizer.name=AdamW", ["gossip.rescale"]),
        ("gossip.fragments=4 gossip.compression=4bit train.loop=a:b gossip.rescale=false", []),
        ("gossip.fragments=4 gossip.compression=4bit train.loop=a:b swarm.num_peers=1", []),
    ],
)
def test_notices_name_what_a_setting_turns_off(overrides, features):
    words = overrides.split()
    notices = unused_setting_notices(load(None, words))
    assert [each.partition(",")[0] for each in notices] == [f"{words[0]} turns off {name}" for name in features]


@pytest.mark.parametrize(
    "override",
    ["gossip.steps=5", "gossip.alpha=0.5", "gossip.group_size=2", "gossip.outer=nesterov", "engine=hivemind"],
)
def test_key_that_contradicts_gradients_is_refused_with_a_fix_that_works(override):
    with pytest.raises(ConfigError, match=r"contradicts gossip\.average=gradients") as refusal:
        load(overrides=["gossip.average=gradients", override])
    fix = str(refusal.value).split(" or set ")[1].split()[0]
    assert load(overrides=["gossip.average=gradients", fix]).gossip.averages_gradients


def test_choice_may_be_typed_in_any_case_but_other_text_stays():
    typed = ["data.name=CIFAR10", "data.augment=STANDARD", "gossip.steps=Auto", "gossip.compression=8Bit"]
    loaded = load(overrides=[*typed, "data.root=/Data"])
    assert loaded == load(overrides=[*map(str.lower, typed), "data.root=/Data"])
    assert loaded.data.root.name == "Data"


@pytest.mark.parametrize("word", ["engine=hivemind", "gossip.schedule=hivemind", "gossip.average=gradients"])
def test_absent_peers_are_refused_where_none_could_be_absent(word):
    with pytest.raises(ConfigError, match=r"faults\.absent_share does not work"):
        load(None, ["faults.absent_share=0.25", word])
