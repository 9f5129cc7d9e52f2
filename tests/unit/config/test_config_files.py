"""Config files and overrides as people type, paste and save them."""

from __future__ import annotations

import html
from pathlib import Path

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from ray_gossip.cli.arguments import parse_arguments
from ray_gossip.config.loading import dump, load, parse_config_text, read_yaml, replace_values, write_yaml
from ray_gossip.config.schema import Config, parse
from ray_gossip.errors import ConfigError
from ray_gossip.telemetry.outputs.curves import config_text_panel


def load_text(folder: Path, text: str, *overrides: str) -> Config:
    (folder / "config.yaml").write_bytes(text.encode())
    return load(folder / "config.yaml", overrides)


@pytest.mark.parametrize("text", [".5.5", "-.5.", ".5.e3", "1.2.3", "1e", "1e999", "0x", "0,5", "5%", ".nan", "."])
def test_malformed_number_raises_error_naming_config_key(text: str) -> None:
    with pytest.raises(ConfigError, match=r"^optimizer\.lr=.* should be "):
        load(None, [f"optimizer.lr={text}"])


@settings(deadline=None, database=None)
@given(st.text("0123456789._eExob+-", max_size=6))
def test_number_like_text_is_parsed_without_error(text: str) -> None:
    assert isinstance(read_yaml(f"a: 1{text}\nb: .{text}")["b"], (str, float))


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("{<<: *a, y: 5}", {"x": 1, "y": 5}),
        ("{y: 5, <<: *a}", {"x": 1, "y": 5}),
        ("{<<: [*a, *b]}", {"x": 1, "y": 2, "z": 4}),
        ("{<<: *a, <<: *b}", {"x": 1, "y": 3, "z": 4}),
        ("{<<: {<<: *b, x: 0}}", {"x": 0, "y": 3, "z": 4}),
        ("{'<<': 1, x: <<}", {"<<": 1, "x": "<<"}),
    ],
)
def test_yaml_merge_key_combines_anchored_mappings(text: str, expected: dict[str, object]) -> None:
    assert read_yaml(f"a: &a {{x: 1, y: 2}}\nb: &b {{y: 3, z: 4}}\nc: {text}")["c"] == expected


def test_extra_top_level_key_is_allowed_only_as_used_anchor(tmp_path: Path) -> None:
    config = load_text(tmp_path, "base: &base {steps: 3}\nseed: &n 4\ngossip: {<<: *base, group_size: *n}")
    assert (config.seed, config.gossip.steps, config.gossip.group_size) == (4, 3, 4)
    with pytest.raises(ConfigError, match="unknown key gosip"):
        load_text(tmp_path, "gosip: &unused {steps: 3}")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("gossip:\n  <<: base", "line 2 .* << takes a mapping"),
        ("gossip: &a {<<: *a}", "too many values"),
        ("a0: &a0 {x: 1}\n" + "".join(f"a{n + 1}: &a{n + 1} {{<<: [*a{n}, *a{n}]}}\n" for n in range(60)), "too many"),
    ],
    ids=["scalar", "recursive", "exponential"],
)
def test_invalid_yaml_merge_key_is_rejected(text: str, message: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=message):
        load_text(tmp_path, text)


@pytest.mark.parametrize(
    ("text", "key", "value", "replaced", "expected"),
    [
        ("checkpoint: {every_steps: 5}", "checkpoint.every_s", 600, "every_steps", None),
        ("checkpoint: {every_s: 5}", "checkpoint.every_steps", 7, "every_s", None),
        ("gossip: {seconds: 5}", "gossip.steps", "auto", "seconds", None),
        ("model: {factory: 'a:b', args: {width: 2}}", "model.name", "mlp", "args", {}),
        ("data: {factory: 'a:b', args: {size: 2}}", "data.name", "digits", "args", {}),
        ("data: {shards: by_size, shard_sizes: [1, 2]}", "data.shards", "iid", "shard_sizes", ()),
    ],
)
def test_override_discards_config_file_values_that_conflict_with_it(
    text: str, key: str, value: object, replaced: str, expected: object, tmp_path: Path
) -> None:
    config = load_text(tmp_path, text, f"{key}={value}")
    section, name = key.split(".")
    values = config.model_dump()[section]
    assert (values[name], values[replaced]) == (value, expected)
    assert replace_values(load_text(tmp_path, text), {key: value}) == config


def test_section_with_only_comments_is_parsed_as_empty(tmp_path: Path) -> None:
    text = "gossip:\n  # steps: 3\ntrain:\n  loop_args:\n    # a: 1\n  metrics:\nfaults:\n  plan:\n"
    assert load_text(tmp_path, text) == Config()
    config = load_text(tmp_path, text, "gossip.steps=4", "train.loop_args.a=2")
    assert (config.gossip.steps, config.train.loop_args) == (4, {"a": 2})


@pytest.mark.parametrize(
    ("text", "named"),
    [
        ("gossip:\n  steps:\xa03\n", "U+00A0 (no-break space)"),
        ("gossip:\n  steps:\xa03\n  alpha: 1\n", "U+00A0"),
        ("gossip:\n\xa0\xa0steps: 3\n", "U+00A0"),
        ("seed: 1\ngossip:\xa0\n  steps: 3\n", "U+00A0"),
        ("seed: 1\n\xa0\ngossip: {}\n", "U+00A0"),
        ("gossip:\n  \u200bsteps: 3\n", "zero width space"),
        ("gossip:\n  steps：3\n", "fullwidth colon"),
        ("checkpoint:\n  place: “/shared”\n", "left double quotation mark"),
        ("checkpoint:\n  place: /données\u200b\n", "zero width space"),
        ("train:\n  loop_args: {lr: 1e−3}\n", "minus sign"),
        ("gossip:\n\tsteps: 3\n", "indented with a tab"),
        ("\n```yaml\nseed: 3\n```\n", "code fence"),
    ],
)
def test_invisible_or_typographic_character_raises_error_with_line_number(
    text: str, named: str, tmp_path: Path
) -> None:
    with pytest.raises(ConfigError, match="line 2") as raised:
        load_text(tmp_path, text)
    assert named in str(raised.value)


def test_special_characters_are_allowed_in_comments_and_string_values(tmp_path: Path) -> None:
    text = "train:  # “a”\xa0b\n  loop_args:\n    a: 'x\xa0y'\n    b: 質問：何\u3000です\n    c: it’s – fine\n"
    assert load_text(tmp_path, text).train.loop_args == {"a": "x\xa0y", "b": "質問：何\u3000です", "c": "it’s – fine"}


def test_missing_space_after_colon_raises_error_with_fix(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="'key: value', with the space"):
        load_text(tmp_path, "gossip:\n  steps:3\n")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
def test_config_parses_identically_across_encodings_and_line_endings(encoding: str, newline: str) -> None:
    content = "seed: 3\ncheckpoint:\n  place: /é\n".replace("\n", newline).encode(encoding)
    assert parse_config_text(content, called="a") == {"seed": 3, "checkpoint": {"place": "/é"}}


@pytest.mark.parametrize("text", ["#ff0000", "issue #3"])
def test_hash_sign_in_override_does_not_start_comment(text: str) -> None:
    assert load(None, [f"train.loop_args.a={text}"]).train.loop_args == {"a": text}


@pytest.mark.parametrize(("text", "count"), [("1,500", 1500), ("1.5k", 1500), ("1e6", 10**6), (".5M", 500_000)])
def test_peers_option_parses_formatted_numbers_as_integers(text: str, count: int) -> None:
    assert parse_arguments(["plan", "--peers", text]).peers == count


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["plan", "--peers", "1,5k"], "expected a whole number"),
        (["plan", "--peers", "1e999999999"], "expected a whole number"),
        (["train", "—run-dir", "a"], "type --run-dir"),
    ],
)
def test_mistyped_command_line_option_is_rejected(
    arguments: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        parse_arguments(arguments)
    assert message in capsys.readouterr().err


@settings(deadline=None, database=None)
@given(st.text() | st.text("<-.5e#:'\" \n\xa0\x85\u2028\ufeff“−：", max_size=5))
@example("<<")
@example(".5.5")
def test_any_string_round_trips_through_yaml(text: str) -> None:
    tree = {"train": {text: [text]}}
    assert parse_config_text(write_yaml(tree).encode(), called="a") == tree


@pytest.mark.filterwarnings("ignore:html5lib's sanitizer is deprecated")
def test_tensorboard_shows_config_verbatim() -> None:
    from tensorboard.plugin_util import markdown_to_safe_html

    texts = {"a": "<b>é 猫 🙂</b> *x* [y](z) &amp; " * 9 + ".", "b": "one\n```\ntwo"}
    config = parse({"train": {"loop_args": texts}})
    page = markdown_to_safe_html(config_text_panel(config).tensor.string_val[0])
    assert dump(config) in html.unescape(page)
    assert texts["a"] in dump(config)


@pytest.mark.parametrize("name", ["1.10", "1e-3", "2027_01_09", "007"])
def test_tracker_name_that_looks_like_a_number_keeps_its_spelling(tmp_path, name):
    (file := tmp_path / "config.yaml").write_text(f"tracking:\n  group: {name}\n")
    tracking = load(file, [f"tracking.project={name}"]).tracking
    assert (tracking.group, tracking.project) == (name, name)
