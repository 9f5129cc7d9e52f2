"""Reads a config from YAML files, overrides and nested dicts, and writes it as YAML.

Strings are taken literally. OmegaConf is not used because it would interpolate `${...}`. The scalars are our own,
because either version of YAML misreads some `args` without an error: 1.2, as in ruamel.yaml, takes `no` for a text,
which is true, and 1.1 takes `010` for 8 and `1:30` for 90. Both libraries expand nested merges without a limit.
"""

from __future__ import annotations

import glob
import itertools
import json
import math
import os
import re
import unicodedata
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, get_args

import yaml
from pydantic import ValidationError
from yaml.nodes import MappingNode, Node, ScalarNode, SequenceNode
from yaml.reader import Reader

from ray_gossip.config.error_text import (
    describe_invalid_key,
    describe_validation_error,
    dotted_keys,
    masked_repr,
    walk_keys,
)
from ray_gossip.config.masking import mask_secrets
from ray_gossip.config.schema import AnyConfig, Config, parse
from ray_gossip.config.section import BUILT_IN_ARGS
from ray_gossip.errors import MASK, ConfigError, is_secret_name, mask_secrets_for_printing
from ray_gossip.migrations import FORMAT
from ray_gossip.migrations.configs import ConfigFile, is_stored_config, upgrade_config
from ray_gossip.system.storage import is_ray_job, is_uri

# (section, key, alternative): overriding the key removes its alternative.
EXCLUSIVE_KEYS = [
    (section, *pair)
    for section, *keys in (
        ("gossip", "steps", "seconds"),
        ("checkpoint", "every_s", "every_steps"),
        ("train", "epochs", "steps", "local_steps"),
        ("data", "name", "factory"),
        ("model", "name", "factory"),
        ("optimizer", "name", "factory"),
        ("tune", "target_accuracy", "target_loss"),
    )
    for pair in itertools.permutations(keys, 2)
]
_PATH_KEYS = {key for key, field, _ in walk_keys(Config) if Path in get_args(field.annotation)}
_NAME_KEYS = {"tracking.project", "tracking.group"}  # 1.10 is another name than 1.1


def replace_values(config: Config, values: Mapping[str, Any]) -> Config:
    """Returns a copy with new values for dotted keys, such as `{"gossip.group_size": 2}`. Raises ConfigError."""
    return parse(_config_tree_with_values(config, values))


def check_key(key: str) -> None:
    """Raises ConfigError unless the dotted key is in the schema, or is an entry of an `args` mapping."""
    parent = key.rpartition(".")[0]
    if parent not in [known for known in dotted_keys(Config) if known.endswith("args")]:
        problem = describe_invalid_key(key, Config)
        if problem:
            raise ConfigError(problem)


def check_value(config: Config, key: str, value: Any) -> None:
    """Raises ConfigError if the value is invalid for this key. Conflicts with other keys are ignored."""
    try:
        Config.model_validate(_config_tree_with_values(config, {key: value}))
    except ValidationError as error:
        names = key.split(".")
        location = [str(part) for part in error.errors()[0]["loc"]]
        num_common = min(len(names), len(location))
        # A shorter location means a conflict between keys.
        if names[:num_common] == location[:num_common] and len(location) >= min(2, len(names)):
            raise ConfigError(describe_validation_error(error, Config)) from None


def _config_tree_with_values(config: Config, values: Mapping[str, Any]) -> dict[str, Any]:
    tree = config.model_dump()
    for key, value in values.items():
        *sections, name = key.split(".")
        section = tree
        for part in sections:
            section = section[part]
        for replaced in _sibling_keys_conflicting_with_override(key, value):
            section.pop(replaced, None)
        section[name] = value
    return tree


def _sibling_keys_conflicting_with_override(key: str, value: Any) -> list[str]:
    """Returns the names in the key's section that would contradict an override, and so give way to it."""
    if value is None:
        return []
    names = [other for section, one, other in EXCLUSIVE_KEYS if key == f"{section}.{one}"]
    if key in ("data.name", "model.name") and value not in (*BUILT_IN_ARGS,):
        names.append("args")  # they were for the factory
    if key == "data.shards" and value != "by_size":
        names.append("shard_sizes")
    return names


try:
    from yaml import CSafeLoader as SafeLoader
except ImportError:  # a PyYAML that was built without libyaml
    from yaml import SafeLoader  # type: ignore[assignment]

MAX_BYTES = 100_000  # longer than any config, and parsed in 0.2 s
_MAX_NODES = 100_000  # after expanding aliases: ten lines of aliases can expand to a billion nodes
_MAX_DEPTH = 32
_MAX_DIGITS = 40  # Python refuses to convert thousands of digits

_TAG = "tag:yaml.org,2002:"
_SCALAR_PATTERNS = (  # tag, pattern, and possible first characters ("" for the empty scalar)
    ("null", r"~|null|Null|NULL|", [*"~nN", ""]),
    ("bool", r"yes|Yes|YES|no|No|NO|true|True|TRUE|false|False|FALSE|on|On|ON|off|Off|OFF", [*"yYnNtTfFoO"]),
    ("int", r"[-+]?(0x[0-9a-fA-F][0-9a-fA-F_]*|0o[0-7][0-7_]*|0b[01][01_]*|[0-9][0-9_]*)", [*"-+0123456789"]),
    ("float", r"[-+]?(\.[0-9][0-9_]*|[0-9][0-9_]*(\.[0-9_]*)?)([eE][-+]?[0-9]+)?", [*"-+.0123456789"]),
    ("float", r"[-+]?\.(inf|Inf|INF)|\.(nan|NaN|NAN)", [*"-+."]),
    ("merge", r"<<", ["<"]),
)
_QUOTES = "“”„‘’‚«´"
_DASHES = "‐‑‒–—−•"
_PUNCTUATION = "：，＝"
_NUMBER_WITH_DASH = re.compile(rf"[0-9.]+[eE][{_DASHES}][0-9]+")
_QUOTED_OR_COMMENT = re.compile(r""""[^"]*"|'[^']*'|#.*""")


class YamlError(Exception):
    """Invalid or unsupported YAML. `line` counts from 1, and is None if unknown."""

    def __init__(self, problem: str, line: int | None = None) -> None:
        super().__init__(problem, line)
        self.problem = problem
        self.line = line


def read_yaml(text: str, *, known_keys: Collection[str] | None = None) -> Any:
    """Parses YAML into plain dicts with string keys, lists and scalars. Raises YamlError.

    Args:
        known_keys: if given, other top-level keys are left out if they only hold an anchor that is used elsewhere.
    """
    try:
        _check_yaml_syntax(text)
        loader = _Loader(text)
        root = loader.get_single_node()
        aliased = _find_aliased_yaml_nodes(root)
        if known_keys is not None and isinstance(root, MappingNode):
            root.value = [
                (key, value)
                for key, value in root.value
                if value not in aliased or key.tag == f"{_TAG}merge" or str(key.value) in known_keys
            ]
            _keep_names_as_text(root)
        return None if root is None else _expand_aliases(loader.construct_document(root), nodes_left=[_MAX_NODES])
    except yaml.MarkedYAMLError as error:
        raise YamlError(
            _describe_yaml_error(error), error.problem_mark.line + 1 if error.problem_mark else None
        ) from None


def write_yaml(tree: Any) -> str:
    """Returns YAML from which `read_yaml` restores the same tree."""
    written: str = yaml.dump(tree, Dumper=_Dumper, sort_keys=False, allow_unicode=True, width=math.inf)
    return written


def _check_yaml_syntax(text: str) -> None:
    """Raises YamlError for unprintable and mistyped characters, deep nesting and explicit tags."""
    unprintable = Reader.NON_PRINTABLE.search(text)
    if unprintable:
        line = text.count("\n", 0, unprintable.start()) + 1
        raise YamlError(f"the character U+{ord(unprintable.group()):04X} is not allowed", line)
    depth = 0
    for event in _parse_yaml_rejecting_lookalikes(text):
        line = event.start_mark.line + 1
        depth += isinstance(event, yaml.CollectionStartEvent) - isinstance(event, yaml.CollectionEndEvent)
        if depth > _MAX_DEPTH:
            raise YamlError(f"brackets or indentation are nested more than {_MAX_DEPTH} deep", line)
        if getattr(event, "tag", None) is not None:
            raise YamlError(f"the tag {event.tag} is not supported; leave it out", line)


def _parse_yaml_rejecting_lookalikes(text: str) -> Iterator[Any]:
    """Yields the parser's events. Raises YamlError for a character that only looks like a part of YAML's syntax."""
    lines, num_parsed = text.splitlines(), 0
    try:
        events: Iterator[Any] = yaml.parse(text, Loader=_Loader)
        for event in events:
            num_parsed = event.end_mark.line
            first = event.start_mark.line
            if (
                isinstance(event, yaml.ScalarEvent)
                and not event.style
                and (character := _find_lookalike_character(event.value))
            ):
                index = next((index for index in range(first, len(lines)) if character in lines[index]), first)
                raise YamlError(_describe_lookalike_character(character), index + 1)
            yield event
    except yaml.MarkedYAMLError as error:
        last = error.problem_mark.line if error.problem_mark else num_parsed
        for number, line in enumerate(lines[num_parsed : last + 1], start=num_parsed + 1):
            code = _QUOTED_OR_COMMENT.sub("", line)
            if "\t" in code.removesuffix(code.lstrip()):
                raise YamlError("it is indented with a tab; use spaces", number) from None
            if code.startswith("```"):
                raise YamlError("``` is a code fence of Markdown; remove it", number) from None
            if character := _find_lookalike_character(code.strip(" ")):
                raise YamlError(_describe_lookalike_character(character), number) from None
        raise


def _find_lookalike_character(text: str) -> str | None:
    """Returns a character of unquoted text that a word processor or a web page has put in place of an ASCII one."""
    if text.isascii():
        return None
    if text[0] in _QUOTES + _DASHES:
        return text[0]
    is_number = _NUMBER_WITH_DASH.fullmatch(text) is not None
    others = [each for each in text if not each.isascii()]
    suspects = [each for each in others if not each.isprintable() or each in _PUNCTUATION or is_number]
    is_other_script = any(each.isprintable() and each not in suspects for each in others)  # it may need them
    return next((each for each in suspects if not is_other_script or each in (text[0], text[-1])), None)


def _describe_lookalike_character(character: str) -> str:
    name = unicodedata.name(character, "a special character").lower()
    return f"it contains U+{ord(character):04X} ({name}); type that place again in ASCII, or quote the text"


def _find_aliased_yaml_nodes(root: Node | None) -> set[Node | None]:
    """Returns the nodes that aliases refer to. Raises YamlError for a duplicate key, which PyYAML would overwrite."""
    nodes = [root]
    seen = set[Node | None]()
    aliased = set[Node | None]()
    while nodes:
        node = nodes.pop()
        if node in seen:
            aliased.add(node)
            continue
        seen.add(node)
        if isinstance(node, MappingNode):
            first: dict[str, int] = {}
            for key, value in node.value:
                line = key.start_mark.line + 1
                if isinstance(key, ScalarNode) and key.tag != f"{_TAG}merge":
                    if key.value in first:
                        raise YamlError(f"duplicate key {key.value}, first in line {first[key.value]}", line)
                    first[key.value] = line
                nodes += [key, value]
        elif isinstance(node, SequenceNode):
            nodes += node.value
    return aliased


def _keep_names_as_text(root: MappingNode) -> None:
    """Keeps the spelling of names that look like numbers."""
    for section, entries in root.value:
        if not isinstance(section, ScalarNode) or not isinstance(entries, MappingNode):
            continue
        for index, (key, value) in enumerate(entries.value):
            is_name = isinstance(key, ScalarNode) and f"{section.value}.{key.value}" in _NAME_KEYS
            if is_name and value.tag in (f"{_TAG}int", f"{_TAG}float"):
                entries.value[index] = key, ScalarNode(f"{_TAG}str", value.value)


def _expand_aliases(value: Any, *, nodes_left: list[int], depth: int = 0) -> Any:
    """Returns a deep copy without aliases. Raises YamlError if they are recursive or expand to too many nodes."""
    nodes_left[0] -= 1
    if nodes_left[0] < 0 or depth > _MAX_DEPTH:
        raise YamlError("its aliases expand to too many values; write them out")
    match value:
        case dict():
            own: dict[str, Any] = {}
            merged: dict[str, Any] = {}
            for key, each in value.items():
                expanded = _expand_aliases(each, nodes_left=nodes_left, depth=depth + 1)
                if isinstance(key, _MergeKey):
                    merged |= key.entries_to_merge(expanded)
                else:
                    own[_require_string_key(key)] = expanded
            return merged | own
        case _MergeKey():
            return "<<"
        case list():
            return [_expand_aliases(each, nodes_left=nodes_left, depth=depth + 1) for each in value]
    return value


def _require_string_key(key: Any) -> str:
    if isinstance(key, str):
        return key
    fix = "put it in quotes, or write 0.5 for 0,5" if type(key) is int else "put it in quotes"  # {lr: 0,5} has two keys
    raise YamlError(f"the key {key!r} is not a string; {fix}")


def _describe_yaml_error(error: yaml.MarkedYAMLError) -> str:
    problem = error.problem or error.context or "it cannot be read"
    if error.context and error.context_mark and error.problem:
        problem += f", {error.context} that begins in line {error.context_mark.line + 1}"
    return problem


@dataclass(frozen=True, eq=False)
class _MergeKey:
    """The key `<<`."""

    line: int

    def entries_to_merge(self, value: Any) -> dict[str, Any]:
        """Returns the entries that this key adds. The first mapping of a list takes precedence."""
        mappings = [each for each in (value if isinstance(value, list) else [value]) if each is not None]
        if not all(isinstance(each, dict) for each in mappings):
            raise YamlError("<< takes a mapping or a list of mappings, such as *name or [*one, *other]", self.line)
        return {key: each for mapping in reversed(mappings) for key, each in mapping.items()}


class _Loader(SafeLoader):
    def flatten_mapping(self, node: MappingNode) -> None:
        """Leaves `<<` to `_expand_aliases`, because PyYAML sets no limit on what it expands to."""

    def construct_yaml_int(self, node: ScalarNode) -> int:
        text = node.value.replace("_", "")
        line = node.start_mark.line + 1
        if len(text) > _MAX_DIGITS:
            raise YamlError(f"a number has {len(text)} digits, which is more than {_MAX_DIGITS}", line)
        number = int(text, 0 if text.lstrip("+-")[1:2] in ("x", "o", "b") else 10)
        if not -(2**63) <= number < 2**63:
            raise YamlError(f"{text} does not fit into 64 bits", line)
        return number


class _Dumper(yaml.SafeDumper):
    def represent_str(self, data: str) -> ScalarNode:
        needs_quotes = not data.isprintable() or _find_lookalike_character(data) is not None
        return self.represent_scalar(f"{_TAG}str", data, style='"' if needs_quotes else None)

    def ignore_aliases(self, data: Any) -> bool:
        return True


for _yaml_class in (_Loader, _Dumper):
    _yaml_class.yaml_implicit_resolvers = {}
    for _tag, _pattern, _first in _SCALAR_PATTERNS:
        _yaml_class.add_implicit_resolver(f"{_TAG}{_tag}", re.compile(rf"(?:{_pattern})\Z"), _first)
_Loader.add_constructor(f"{_TAG}int", _Loader.construct_yaml_int)
_Loader.add_constructor(f"{_TAG}merge", lambda _, node: _MergeKey(node.start_mark.line + 1))
_Dumper.add_representer(str, _Dumper.represent_str)


Tree = dict[str, Any]
_SWEEP_SECTIONS = {"space", "tune"}
_KEYS_OF_ANY_LOOP = ("loop_args", "report_s", "max_restores")  # of the `train` section


def load(path: Path | None = None, overrides: Sequence[str] = ()) -> Config:
    """Reads a YAML file, or the defaults if `path` is None, and applies overrides such as `gossip.group_size=2`.

    Raises:
        ConfigError: one line that names the key and the fix.
    """
    return parse(_load_tree_of_run(path, overrides))


def load_onto(saved: Config, source: Mapping[str, Any] | Path | None, overrides: Sequence[str] = ()) -> Config:
    """Like `load`, but what a file or nested dicts and the overrides do not set is taken from `saved`."""
    given = _tree_of_mapping(source) if isinstance(source, Mapping) else _load_tree_of_run(source, overrides)
    tree = saved.model_dump()
    _remove_replaced_keys(tree, given)
    # An empty section sets nothing.
    _merge_trees(tree, {name: each for name, each in given.items() if name not in tree or each not in (None, {})})
    for override in overrides:  # again, so that args={} args.a=1 also removes the saved args
        _merge_trees(tree, _parse_override(override))
    return parse(tree)


def _load_tree_of_run(path: Path | None, overrides: Sequence[str]) -> Tree:
    tree = load_unvalidated_tree(path, overrides)
    if tree.keys() & _SWEEP_SECTIONS:
        raise ConfigError(f"{path or 'this'} is a sweep, with space: or tune: in it; run it with ray-gossip tune")
    return tree


def load_unvalidated_tree(path: Path | None = None, overrides: Sequence[str] = ()) -> Tree:
    """Like `load`, but returns nested dicts without validating them. Raises ConfigError."""
    return apply_overrides({} if path is None else _read_config_file(path), overrides)


def apply_overrides(tree: Tree, overrides: Sequence[str]) -> Tree:
    """Changes nested dicts in place, and returns them. Raises ConfigError."""
    changes: Tree = {}
    for override in overrides:
        _merge_trees(changes, _parse_override(override))
    _remove_replaced_keys(tree, changes)
    for override in overrides:  # one by one, so that args={} args.a=1 leaves only a
        _merge_trees(tree, _parse_override(override))
    return tree


def _remove_replaced_keys(tree: Tree, changes: Tree) -> None:
    for section, overridden in changes.items():
        if isinstance(overridden, dict) and isinstance(present := tree.get(section), dict):
            for name, value in overridden.items():
                for replaced in _sibling_keys_conflicting_with_override(f"{section}.{name}", value):
                    present.pop(replaced, None)  # for example, gossip.seconds=5 replaces the file's gossip.steps


def to_config(source: Config | Mapping[str, Any] | Path | str | None) -> Config:
    """Returns a Config from a Config, nested dicts, the path of a YAML file, or None for the defaults.

    Raises:
        ConfigError: one line that names the key and the fix.
    """
    if isinstance(source, Config):
        return source
    if isinstance(source, Mapping):
        return parse(_tree_of_mapping(source))
    return load(None if source is None else Path(source))


def _tree_of_mapping(source: Mapping[str, Any]) -> Tree:
    """A script may have read a run's config.yaml by itself."""
    return upgrade_config(source, ConfigFile()) if is_stored_config(source) else dict(source)


def with_absolute_paths(config: AnyConfig) -> AnyConfig:
    """Returns a copy that finds its text, weights, modules and checkpoints from any folder."""
    data, model, checkpoint = config.data, config.model, config.checkpoint
    packages = [re.split("[.:]", name)[0] for name in (config.train.loop, model.factory, data.factory) if name]
    has_modules_here = any(os.path.lexists(name + suffix) for name in packages for suffix in (".py", "/"))
    update = {"module_path": _absolute_if_found(config.module_path or ("." if has_modules_here else None))}
    if "path" in data.source.args and "path" in data.args:
        update["data"] = data.model_copy(update={"args": data.args | {"path": _absolute_if_found(data.args["path"])}})
    if model.weights is not None:
        update["model"] = model.model_copy(update={"weights": Path(_absolute_if_found(model.weights))})
    if checkpoint.place is not None and not is_uri(checkpoint.place):
        update["checkpoint"] = checkpoint.model_copy(update={"place": str(Path(checkpoint.place).absolute())})
    return config if is_ray_job() else config.model_copy(update=update)  # Ray deletes a job's working directory


def _absolute_if_found(path: Any) -> Any:
    if isinstance(path, list):
        return [*map(_absolute_if_found, path)]
    is_found = path and (os.path.lexists(str(path)) or any(glob.iglob(str(path), recursive=True)))  # noqa: PTH207
    return str(Path(str(path)).absolute()) if is_found else path


def dump(config: Config) -> str:
    """Returns the resolved config as YAML, from which `load` restores the same config, but with its secrets masked.

    For a user's loop, it leaves out the defaults of the built-in loop, which would describe a run that never was.
    """
    tree = config.model_dump(mode="json")
    if config.train.loop is not None:
        changed = config.model_dump(mode="json", exclude_defaults=True)
        train = {key: value for key, value in tree["train"].items() if key in (*changed["train"], *_KEYS_OF_ANY_LOOP)}
        unused = {name for name in ("data", "model", "optimizer") if name not in changed}
        tree = {name: section for name, section in tree.items() if name not in unused} | {"train": train}
    return write_stored_config(mask_secrets(tree))


def dump_changes(config: Config) -> str:
    """Like `dump`, but only with the keys that differ from their defaults."""
    tree = config.model_dump(mode="json", exclude_defaults=True)
    for section, key, alternative in EXCLUSIVE_KEYS:
        if tree.get(section, {}).get(key) is not None:
            tree[section].pop(alternative, None)  # the key unsets it
    return write_stored_config(mask_secrets(tree))


def write_stored_config(tree: Tree) -> str:
    """Returns nested dicts as YAML that begins with their format."""
    return write_yaml({"format": FORMAT} | tree)


def dotted_items(tree: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yields the leaves of nested dicts, each with a key such as `gossip.steps`."""
    for name, value in tree.items():
        if isinstance(value, dict):
            yield from dotted_items(value, f"{prefix}{name}.")
        else:
            yield f"{prefix}{name}", value


def mask_secrets_in_cli_argument(argument: str) -> str:
    """Returns an argument of a command line for printing, with the secrets in its value masked."""
    key, equals, text = argument.partition("=")
    if not equals or "/" in key:
        return mask_secrets_for_printing(argument)
    try:
        value = _parse_override_value(text)
    except YamlError:
        return f"{key}={MASK}" if _contains_secret_name(argument) else mask_secrets_for_printing(argument)
    safe = mask_secrets(value, key)
    if safe == value:
        return argument
    return f"{key}={safe if isinstance(safe, str) else json.dumps(safe, ensure_ascii=False)}"


def parse_config_text(content: bytes, *, called: str) -> Tree:
    """Parses the content of a config file into nested dicts, without validating them.

    Args:
        called: the name of the file in error messages.

    Raises:
        ConfigError: one line that names the file and, if known, the line.
    """
    if len(content) > MAX_BYTES:
        raise ConfigError(f"{called} is too large for a config: more than {MAX_BYTES:,} bytes; name another file")
    encoding = json.detect_encoding(content)  # YAML has the same rules; Windows PowerShell writes UTF-16
    try:
        tree = read_yaml(content.decode(encoding), known_keys=[*Config.model_fields, *_SWEEP_SECTIONS])
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        raise ConfigError(
            f"{called}, line {line}: invalid {encoding.upper().removesuffix('-SIG')}; save the file as UTF-8"
        ) from None
    except YamlError as error:
        where = called if error.line is None else f"{called}, line {error.line}"
        raise ConfigError(f"{where} is not readable as YAML: {error.problem}") from None
    if tree is None:
        return {}
    if not isinstance(tree, dict):
        raise ConfigError(f"{called} holds {masked_repr(tree)}, but must hold sections such as 'gossip:'")
    return tree


def read_config(content: bytes, *, called: str, place: str | None = None) -> Tree:
    """Does the same, and upgrades them to today's format. `place` is the folder or URI of the file."""
    tree = parse_config_text(content, called=called)
    return upgrade_config(tree, ConfigFile(called, content, place))


def _read_config_file(path: Path) -> Tree:
    try:
        with path.open("rb") as file:
            content = file.read(MAX_BYTES + 1)
    except FileNotFoundError:
        raise ConfigError(f"config file not found: {path}; an override is written key=value") from None
    except IsADirectoryError:
        raise ConfigError(f"{path} is a folder, not a config file; use --run-dir for the folder of a run") from None
    except (OSError, ValueError) as error:  # ValueError: the path contains a NUL
        raise ConfigError(f"cannot read the config file {path}: {getattr(error, 'strerror', error)}") from None
    return read_config(content, called=str(path), place=str(path.absolute().parent))


def _parse_override(override: str) -> Tree:
    """Turns `gossip.steps=3` into {"gossip": {"steps": 3}}."""
    key, equals, text = override.partition("=")
    names = key.split(".")
    if not equals or not all(names):
        safe = MASK if _contains_secret_name(override) else override
        raise ConfigError(f"cannot read the override {safe!r}: write key=value, such as gossip.group_size=2")
    if key in ("train.epochs", "train.steps") and not text.strip():  # as from an unset shell variable
        raise ConfigError(f"{key}= has no value: give a number, or write {key}=null to count local steps")
    try:
        value = _parse_override_value(text)
    except YamlError as error:
        if _contains_secret_name(override):  # the parser's message may quote it, too
            raise ConfigError(f"{key}: cannot read its value as YAML; if it is a string, put it in quotes") from None
        raise ConfigError(
            f"{key}: cannot read {masked_repr(text)} as YAML: {error.problem}; if it is a string, put it in quotes"
        ) from None
    if key in _PATH_KEYS | _NAME_KEYS and type(value) in (int, float):  # a folder may be called 2024, or 007
        value = text.strip()

    for name in reversed(names):
        value = {name: value}
    tree: Tree = value
    return tree


def _parse_override_value(text: str) -> Any:
    """Reads the value of an override as YAML without comments. Raises YamlError."""
    is_plain = not text.lstrip().startswith(("'", '"', "[", "{"))
    if text == MASK or (is_plain and "#" in text):  # YAML would read the mask as an alias
        return text
    return read_yaml(text)


def _contains_secret_name(text: str) -> bool:
    return any(map(is_secret_name, re.findall(r"[\w-]+", text)))


def _merge_trees(tree: Tree, changes: Tree, prefix: str = "") -> None:
    """Applies `changes` to `tree` in place. Mappings are merged key by key; {} and other values replace."""
    for name, value in changes.items():
        key = f"{prefix}{name}"
        if tree.get(name) is not None and isinstance(value, dict) and value:
            if not isinstance(tree[name], dict):
                inner = next(iter(value))
                raise ConfigError(
                    f"{key}={masked_repr(tree[name], key)} is not a mapping, so {key}.{inner} cannot be set"
                )
            _merge_trees(tree[name], value, f"{key}.")
        else:
            tree[name] = value
