"""Fuzzes the command line: any input is accepted, or is refused quickly with one line, exit code 2 and no files.

Accepted input fails last, at a Ray address where nobody listens. Set BAD_INPUT_EXAMPLES=1500 for a long run.
"""

import contextlib
import io
import json
import os
import socket
import sys
import time
from pathlib import Path

import pytest
import yaml
from hypothesis import HealthCheck, event, given, settings
from hypothesis import strategies as st

from ray_gossip import cli
from ray_gossip.config.error_text import dotted_keys
from ray_gossip.config.loading import dump, load, read_config
from ray_gossip.config.schema import parse
from ray_gossip.errors import ConfigError, to_masked_printable_line
from ray_gossip.tuning.settings import SweepConfig

EXAMPLES = int(os.environ.get("BAD_INPUT_EXAMPLES", "40"))
MAX_CPU_S = 20.0  # catches a blow-up: a slow processor needs about 5 s to check the largest valid grid
CONFIGS = Path(__file__).parents[3] / "configs"

fuzz = settings(
    max_examples=EXAMPLES,
    deadline=None,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow, HealthCheck.filter_too_much],
)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """The working directory of the commands. It holds an earlier run, and must not change."""
    folder = tmp_path_factory.mktemp("here")
    (folder / "earlier").mkdir()
    (folder / "earlier" / "events.jsonl").touch()
    (folder / "loop").symlink_to("loop")
    with pytest.MonkeyPatch.context() as patch, socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))  # it never listens, so connections are refused
        patch.chdir(folder)
        patch.setenv("RAY_ADDRESS", f"127.0.0.1:{closed.getsockname()[1]}")
        patch.setattr(sys, "path", list(sys.path))
        run_cli("train")
        run_cli("tune", "space.seed.choice=[1, 2]")
        yield folder


def run_cli(*words):
    """Returns the exit code, standard output and standard error of `ray-gossip`."""
    out, error = io.StringIO(), io.StringIO()
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(error):
        try:
            code = cli.main(words)
        except SystemExit as end:
            code = end.code
    return code, out.getvalue(), error.getvalue()


def check(folder, *words, accepted="cluster at 127.0.0.1:"):
    """Runs a command, and returns its error line, or "" if the input was accepted."""
    before, started = sorted(folder.rglob("*")), time.process_time()
    code, out, error = run_cli(*words)
    took_s = time.process_time() - started
    assert sorted(folder.rglob("*")) == before
    if (code, error) == (0, ""):  # help, or data that is ready
        event("done")
        return ""
    (line,) = error.splitlines()
    assert (code, out) == (2, ""), (code, out, error)
    assert line.startswith("ray-gossip"), line
    assert line.isprintable(), line
    assert len(line) < 2200, line
    assert took_s < MAX_CPU_S, (took_s, line)
    event("accepted" if accepted in line else "refused")
    return "" if accepted in line else line


BOUNDS = ["minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum"]
SWEEP_KEYS = [
    key for key in dotted_keys(SweepConfig) if key not in ("optimizer.args", "optimizer.factory", "data.download")
]
RUN_KEYS = [key for key in SWEEP_KEYS if not key.startswith("tune.")]


def properties(schema, section, prefix=""):
    """Yields each dotted key with its JSON Schema. For optional keys, that is the schema of the non-null values."""
    for name, found in section["properties"].items():
        if "$ref" in found:
            yield from properties(schema, schema["$defs"][found["$ref"].rpartition("/")[2]], f"{name}.")
        else:
            yield f"{prefix}{name}", {"default": found.get("default"), **found.get("anyOf", [found])[0]}


SCHEMA = dict(properties(SweepConfig.model_json_schema(), SweepConfig.model_json_schema()))
PLAUSIBLE = {
    key: [
        json.dumps(each).strip('"')
        for each in (
            *schema_entry.get("enum", ()),
            *(schema_entry[word] for word in [*BOUNDS, "default"] if word in schema_entry),
        )
    ]
    for key, schema_entry in SCHEMA.items()
}


def words_of(text, *more):
    return st.sampled_from([*text.split(), *more])


extreme = words_of("1e308 -1e308 5e-324 010 1:30:00 0x10 1_000 .inf .nan 2**3 -0 1e", "9" * 400)
numbers = st.integers(-3, 300).map(str) | st.integers().map(str) | st.floats().map(str) | extreme
signs = words_of(
    "[ [1 { {a:1,a:2} {a:{b:1}} [[[1]]] ' \" *a &a @x !x - # ? | > % ` ~ null yes off ${x} ${oc.env:HOME} : :: ..:x"
)
spaced = words_of("", "", " ", "\t", "{a: 1, a: 2}", "!!binary aGk=", "a: b: c", "- a", "# x", "a\nb", "[" * 90)
names = words_of(
    "a:b nowhere:build json:loads os:_exit a.b: grid cifar10 Adam LBFGS hivemind by_size dirichlet none pbt optuna"
)
paths = words_of("/proc loop é😀 ~nobody-of-this-name/x", "\x85", "\udc80", "x" * 400)
odd = signs | spaced | names | paths
lists = st.lists(numbers, max_size=4).map(lambda each: f"[{', '.join(each)}]")
values = numbers | odd | lists | st.text(max_size=8)
known = st.sampled_from(RUN_KEYS)
spots = st.integers(0, 40)
inserted = st.text(max_size=2)
misspelt = st.builds(lambda key, at, by: key[: at % len(key)] + by + key[at % len(key) :], known, spots, inserted)
assigned = known.flatmap(lambda key: st.tuples(st.just(key), st.sampled_from(PLAUSIBLE[key]) | values))
overrides = (assigned | assigned | st.tuples(misspelt, values)).map("=".join)


@pytest.mark.thorough
@fuzz
@given(override=overrides)
def test_any_override_is_accepted_or_rejected_in_one_line_naming_its_key(folder, override):
    line = check(folder, "train", override)
    section = override.partition("=")[0].partition(".")[0]
    assert not line or to_masked_printable_line(section)[:9] in line, (override, line)


shipped = st.sampled_from([path.read_text() for path in sorted(CONFIGS.glob("*.yaml"))])


@st.composite
def corrupted_configs(draw):
    """A shipped config with a few random mistakes."""
    lines = draw(shipped).splitlines()
    for _ in range(draw(st.integers(0, 4))):
        at = draw(st.integers(0, len(lines) - 1))
        line = lines[at]
        spot = draw(st.integers(0, len(line)))
        lines[at : at + 1] = draw(
            st.sampled_from(
                [[], [line, line], [line + draw(values)], [line[:spot] + draw(odd) + line[spot:]], [" " + line]]
            )
        )
        lines = lines or [""]
    return "\n".join(lines).encode(errors="surrogateescape") + draw(
        st.sampled_from([b"", b"\xff", b"\0", b"\n---\na: 1"])
    )


@pytest.mark.thorough
@fuzz
@given(content=corrupted_configs() | st.binary(max_size=40))
@pytest.mark.parametrize("command", ["train", "tune"])
def test_any_config_file_is_accepted_or_rejected_in_one_line(folder, command, content):
    file = folder.parent / "config.yaml"
    file.write_bytes(content)
    check(folder, command, str(file))


def leaf(key):
    """A valid or invalid search distribution for this key."""
    kinds = st.sampled_from(["choice", "grid", "uniform", "loguniform", "randint", "unifrom"])
    plain = st.sampled_from([yaml.safe_load(word) for word in PLAUSIBLE.get(key, ["1"])])
    some_values = st.lists(plain | plain | st.integers(1, 9) | st.floats(0.01, 1) | values, min_size=1, max_size=3)
    ends = st.sampled_from(PLAUSIBLE.get(key, ["1"])).map(
        lambda end: sorted([0.5, float(end)]) if end.isdecimal() else [1, 2]
    )
    long = st.sampled_from([{"choice": list(range(3000))}, {"grid": list(range(1, 1500))}, {}, 3, None])
    finite = some_values.map(lambda each: {"choice": each})
    return (
        finite
        | ends.map(lambda each: {"uniform": each})
        | st.builds(lambda *pair: dict([pair]), kinds, some_values)
        | long
    )


sections = st.sampled_from(["gossip", "gossip.steps", "model.args.x", "seed.x"])
swept = (known | known | known | sections).flatmap(lambda key: st.tuples(st.just(key), leaf(key)))
spaces = st.lists(swept, max_size=3).map(dict)
tuned = st.sampled_from([key for key in SWEEP_KEYS if key.startswith("tune.")])
tunings = tuned.flatmap(lambda key: st.tuples(st.just(key), st.sampled_from(PLAUSIBLE[key]) | values))


@pytest.mark.thorough
@fuzz
@given(space=spaces, tune=st.lists(tunings.map("=".join), max_size=2))
def test_any_sweep_is_accepted_or_rejected_in_one_line(folder, space, tune):
    file = folder.parent / "sweep.yaml"
    file.write_text(yaml.safe_dump({"train": {"eval_every": 50}, "space": space}))
    check(folder, "tune", str(file), *tune)


OPTIONS = {
    "train": "--run-dir --json",
    "tune": "--run-dir --json --resume",
    "peer": "--run-dir --json --initial_peer --host_maddr --announce-maddr --identity_path --gossip_group_size "
    "--gossip_min_group_size --gossip_alpha --gossip_steps --gossip_seconds --gossip-schedule --data_root",
    "data": "prepare",
}
places = words_of(
    ". loop loop/x earlier earlier/events.jsonl /proc/x /sys/x /dev/null foo://x file:// :// file://b?x=1 "
    "/ip4/127.0.0.1/tcp/65536 /ip4/127.0.0.1/tcp/0 /ip4/999.1.1.1/tcp/1 /dns/localhost/tcp/1/p2p/Qm -1 -- --json -h",
    *("", "x" * 300, "x/" * 2000, "file://a b", "a\nb"),  # no s3://, for which pyarrow would use the network
)


@st.composite
def commands(draw):
    command = draw(st.sampled_from(sorted(OPTIONS)))
    words = [command]
    for option in draw(st.lists(words_of(OPTIONS[command]), max_size=3)):
        spelling = draw(st.sampled_from([option, option, option[:-1], f"{option}x"]))
        words += [spelling, draw(places | values)][: draw(st.integers(1, 2))]
    return words


@pytest.mark.thorough
@fuzz
@given(words=commands())
def test_any_option_is_accepted_or_rejected_in_one_line(folder, words):
    match words[0]:
        case "peer":  # it would start, so its last check is made to fail
            check(folder, *words, "--run-dir", "earlier", accepted="already holds a run")
        case "data":
            check(folder, *words, "data.download=false")
        case _:
            check(folder, *words)


plain = st.none() | st.booleans() | st.integers(-9, 9) | st.floats(allow_nan=False, allow_infinity=False) | st.text()
arguments = st.recursive(plain, lambda each: st.lists(each, max_size=3) | st.dictionaries(st.text(), each, max_size=3))


@pytest.mark.thorough
@fuzz
@given(words=st.lists(overrides, max_size=3), argument=arguments)
def test_config_round_trips_through_dump_and_parse(words, argument):
    try:
        values = load(None, words).model_dump()
    except ConfigError:
        values = {}
    config = parse({**values, "model": {"factory": "a:b", "args": {"x": argument}}})
    assert parse(read_config(dump(config).encode(), called="it")) == config


def test_every_numeric_key_has_lower_and_upper_bound():
    def is_unbounded(schema_entry):
        schema_entry = schema_entry.get("items", schema_entry)
        lowest, highest = schema_entry.keys() & {BOUNDS[0], BOUNDS[2]}, schema_entry.keys() & {BOUNDS[1], BOUNDS[3]}
        return schema_entry.get("type") in ("integer", "number") and not (lowest and highest)

    assert len(SCHEMA) > 60
    assert [key for key, schema_entry in SCHEMA.items() if is_unbounded(schema_entry)] == []
