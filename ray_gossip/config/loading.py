"""Reads a config from YAML files, overrides and nested dicts, and writes it as YAML.

Strings are taken literally. OmegaConf is not used because it would interpolate `${...}`.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import yaml
from pydantic import ValidationError
from yaml.nodes import MappingNode, Node, ScalarNode, SequenceNode
from yaml.reader import Reader

from ray_gossip.config.error_text import explain, keys, mistake_in, shown
from ray_gossip.config.masking import mask
from ray_gossip.config.schema import Config, parse
from ray_gossip.errors import MASK, ConfigError, is_secret_name, mask_text

# (section, key, alternative): overriding the key removes its alternative.
EXCLUSIVE_KEYS = [
    (section, *pair)
    for section, *keys in (
        ("gossip", "steps", "seconds"),
        ("data", "name", "factory"),
        ("model", "name", "factory"),
        ("optimizer", "name", "factory"),
    )
    for pair in (keys, reversed(keys))
]


def replace(config: Config, values: Mapping[str, Any]) -> Config:
    """Returns a copy with new values for dotted keys, such as `{"gossip.group_size": 2}`. Raises ConfigError."""
    return parse(_tree_with(config, values))


def check_key(key: str) -> None:
    """Raises ConfigError unless the dotted key is in the schema, or is an entry of an `args` mapping."""
    parent = key.rpartition(".")[0]
    if parent not in [known for known in keys(Config) if known.endswith("args")]:
        problem = mistake_in(key, Config)
        if problem:
            raise ConfigError(problem)


def check_value(config: Config, key: str, value: Any) -> None:
    """Raises ConfigError if the value is invalid for this key. Conflicts with other keys are ignored."""
    try:
        Config.model_validate(_tree_with(config, {key: value}))
    except ValidationError as error:
        names, location = key.split("."), [str(part) for part in error.errors()[0]["loc"]]
        num_common = min(len(names), len(location))
        # A shorter location means a conflict between keys.
        if names[:num_common] == location[:num_common] and len(location) >= min(2, len(names)):
            raise ConfigError(explain(error, Config)) from None


def _tree_with(config: Config, values: Mapping[str, Any]) -> dict[str, Any]:
    tree = config.model_dump()
    for key, value in values.items():
        *sections, name = key.split(".")
        section = tree
        for part in sections:
            section = section[part]
        section[name] = value
        for *pair, other in EXCLUSIVE_KEYS:
            if key == ".".join(pair) and value is not None:
                section.pop(other, None)
    return tree


try:
    from yaml import CSafeDumper as SafeDumper
    from yaml import CSafeLoader as SafeLoader
except ImportError:  # a PyYAML that was built without libyaml
    from yaml import SafeDumper, SafeLoader  # type: ignore[assignment]

MAX_BYTES = 100_000  # longer than any config, and parsed in 0.2 s
_MAX_NODES = 100_000  # after expanding aliases: ten lines of aliases can expand to a billion nodes
_MAX_DEPTH = 32
_MAX_DIGITS = 40  # Python refuses to convert thousands of digits

_TAG = "tag:yaml.org,2002:"
_SCALAR_PATTERNS = (  # tag, pattern, and possible first characters ("" for the empty scalar)
    ("null", r"~|null|Null|NULL|", [*"~nN", ""]),
    ("bool", r"yes|Yes|YES|no|No|NO|true|True|TRUE|false|False|FALSE|on|On|ON|off|Off|OFF", [*"yYnNtTfFoO"]),
    ("int", r"[-+]?(0x[0-9a-fA-F][0-9a-fA-F_]*|0o[0-7][0-7_]*|0b[01][01_]*|[0-9][0-9_]*)", [*"-+0123456789"]),
    ("float", r"[-+]?(\.[0-9]|[0-9])[0-9_]*(\.[0-9_]*)?([eE][-+]?[0-9]+)?", [*"-+.0123456789"]),
    ("float", r"[-+]?\.(inf|Inf|INF)|\.(nan|NaN|NAN)", [*"-+."]),
)


class YamlError(Exception):
    """Invalid or unsupported YAML. `line` counts from 1, and is None if unknown."""

    def __init__(self, problem: str, line: int | None = None) -> None:
        super().__init__(problem, line)
        self.problem, self.line = problem, line


def read_yaml(text: str) -> Any:
    """Parses YAML into plain dicts with string keys, lists and scalars. Raises YamlError."""
    try:
        _check_syntax(text)
        loader = _Loader(text)
        root = loader.get_single_node()
        _check_duplicate_keys(root)
        return None if root is None else _expand_aliases(loader.construct_document(root), nodes_left=[_MAX_NODES])
    except yaml.MarkedYAMLError as error:
        raise YamlError(_describe(error), error.problem_mark.line + 1 if error.problem_mark else None) from None


def write_yaml(tree: Any) -> str:
    """Returns YAML from which `read_yaml` restores the same tree."""
    written: str = yaml.dump(tree, Dumper=_Dumper, sort_keys=False)
    return written


def _check_syntax(text: str) -> None:
    """Raises YamlError for unprintable characters, deep nesting and explicit tags."""
    unprintable = Reader.NON_PRINTABLE.search(text)
    if unprintable:
        line = text.count("\n", 0, unprintable.start()) + 1
        raise YamlError(f"the character U+{ord(unprintable.group()):04X} is not allowed", line)
    depth = 0
    events: Iterator[Any] = yaml.parse(text, Loader=_Loader)
    for event in events:
        line = event.start_mark.line + 1
        depth += isinstance(event, yaml.CollectionStartEvent) - isinstance(event, yaml.CollectionEndEvent)
        if depth > _MAX_DEPTH:
            raise YamlError(f"brackets or indentation are nested more than {_MAX_DEPTH} deep", line)
        if getattr(event, "tag", None) is not None:
            raise YamlError(f"the tag {event.tag} is not supported; leave it out", line)


def _check_duplicate_keys(root: Node | None) -> None:
    """Raises YamlError for a duplicate key, which PyYAML would silently overwrite."""
    nodes, seen = [root], set[int]()
    while nodes:
        node = nodes.pop()
        if id(node) in seen:
            continue
        seen.add(id(node))
        if isinstance(node, MappingNode):
            first: dict[str, int] = {}
            for key, value in node.value:
                line = key.start_mark.line + 1
                if isinstance(key, ScalarNode):
                    if key.value in first:
                        raise YamlError(f"duplicate key {key.value}, first in line {first[key.value]}", line)
                    first[key.value] = line
                nodes += [key, value]
        elif isinstance(node, SequenceNode):
            nodes += node.value


def _expand_aliases(value: Any, *, nodes_left: list[int], depth: int = 0) -> Any:
    """Returns a deep copy without aliases. Raises YamlError if they are recursive or expand to too many nodes."""
    nodes_left[0] -= 1
    if nodes_left[0] < 0 or depth > _MAX_DEPTH:
        raise YamlError("its aliases expand to too many values; write them out")
    match value:
        case dict():
            return {
                _string_key(key): _expand_aliases(each, nodes_left=nodes_left, depth=depth + 1)
                for key, each in value.items()
            }
        case list():
            return [_expand_aliases(each, nodes_left=nodes_left, depth=depth + 1) for each in value]
    return value


def _string_key(key: Any) -> str:
    if isinstance(key, str):
        return key
    raise YamlError(f"the key {key!r} is not a string; put it in quotes")


def _describe(error: yaml.MarkedYAMLError) -> str:
    problem = error.problem or error.context or "it cannot be read"
    if error.context and error.context_mark and error.problem:
        problem += f", {error.context} that begins in line {error.context_mark.line + 1}"
    return problem


class _Loader(SafeLoader):
    def construct_yaml_int(self, node: ScalarNode) -> int:
        text, line = node.value.replace("_", ""), node.start_mark.line + 1
        if len(text) > _MAX_DIGITS:
            raise YamlError(f"a number has {len(text)} digits, which is more than {_MAX_DIGITS}", line)
        number = int(text, 0 if text.lstrip("+-")[1:2] in ("x", "o", "b") else 10)
        if not -(2**63) <= number < 2**63:
            raise YamlError(f"{text} does not fit into 64 bits", line)
        return number


class _Dumper(SafeDumper):
    def ignore_aliases(self, data: Any) -> bool:
        return True


for _yaml_class in (_Loader, _Dumper):
    _yaml_class.yaml_implicit_resolvers = {}
    for _tag, _pattern, _first in _SCALAR_PATTERNS:
        _yaml_class.add_implicit_resolver(f"{_TAG}{_tag}", re.compile(rf"(?:{_pattern})\Z"), _first)
_Loader.add_constructor(f"{_TAG}int", _Loader.construct_yaml_int)


Tree = dict[str, Any]


def load(path: Path | None = None, overrides: Sequence[str] = ()) -> Config:
    """Reads a YAML file, or the defaults if `path` is None, and applies overrides such as `gossip.group_size=2`.

    Raises:
        ConfigError: one line that names the key and the fix.
    """
    tree = load_tree(path, overrides)
    if tree.keys() & {"space", "tune"}:
        raise ConfigError(f"{path or 'this'} is a sweep, with space: or tune: in it; run it with ray-gossip tune")
    return parse(tree)


def load_tree(path: Path | None = None, overrides: Sequence[str] = ()) -> Tree:
    """Like `load`, but returns nested dicts without validating them. Raises ConfigError."""
    tree = {} if path is None else _read_file(path)
    changes: Tree = {}
    for override in overrides:
        _merge(changes, _parse_override(override))
    for section, one, other in EXCLUSIVE_KEYS:
        overridden, present = changes.get(section), tree.get(section)
        if isinstance(overridden, dict) and overridden.get(one) is not None and isinstance(present, dict):
            present.pop(other, None)  # for example, gossip.seconds=5 replaces the file's gossip.steps
    _merge(tree, changes)
    return tree


def read(source: Config | Mapping[str, Any] | Path | str | None) -> Config:
    """Returns a Config from a Config, nested dicts, the path of a YAML file, or None for the defaults.

    Raises:
        ConfigError: one line that names the key and the fix.
    """
    if isinstance(source, Config):
        return source
    return parse(dict(source)) if isinstance(source, Mapping) else load(None if source is None else Path(source))


def dump(config: Config) -> str:
    """Returns the resolved config as YAML, from which `load` restores the same config, but with its secrets masked."""
    return write_yaml(mask(config.model_dump(mode="json")))


def mask_override(argument: str) -> str:
    """Returns an argument of a command line for printing, with the secrets in its value masked."""
    key, equals, text = argument.partition("=")
    if not equals or "/" in key:
        return mask_text(argument)
    try:
        value = read_yaml(text)
    except YamlError:
        return f"{key}={MASK}" if _mentions_secret(argument) else mask_text(argument)
    safe = mask(value, key)
    if safe == value:
        return argument
    return f"{key}={safe if isinstance(safe, str) else json.dumps(safe, ensure_ascii=False)}"


def parse_text(content: bytes, *, called: str) -> Tree:
    """Parses the content of a config file into nested dicts, without validating them.

    Args:
        called: the name of the file in error messages.

    Raises:
        ConfigError: one line that names the file and, if known, the line.
    """
    if len(content) > MAX_BYTES:
        raise ConfigError(f"{called} is too large for a config: more than {MAX_BYTES:,} bytes; name another file")
    try:
        tree = read_yaml(content.decode("utf-8-sig"))
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        raise ConfigError(f"{called}, line {line}: invalid UTF-8; save the file as UTF-8") from None
    except YamlError as error:
        where = called if error.line is None else f"{called}, line {error.line}"
        raise ConfigError(f"{where} is not readable as YAML: {error.problem}") from None
    if tree is None:
        return {}
    if not isinstance(tree, dict):
        raise ConfigError(f"{called} holds {shown(tree)}, but must hold sections such as 'gossip:'")
    return tree


def _read_file(path: Path) -> Tree:
    try:
        with path.open("rb") as file:
            content = file.read(MAX_BYTES + 1)
    except FileNotFoundError:
        raise ConfigError(f"config file not found: {path}; an override is written key=value") from None
    except IsADirectoryError:
        raise ConfigError(f"{path} is a folder, not a config file; use --run-dir for the folder of a run") from None
    except (OSError, ValueError) as error:  # ValueError: the path contains a NUL
        raise ConfigError(f"cannot read the config file {path}: {getattr(error, 'strerror', error)}") from None
    return parse_text(content, called=str(path))


def _parse_override(override: str) -> Tree:
    """Turns `gossip.steps=3` into {"gossip": {"steps": 3}}."""
    key, equals, text = override.partition("=")
    names = key.split(".")
    if not equals or not all(names):
        safe = MASK if _mentions_secret(override) else override
        raise ConfigError(f"cannot read the override {safe!r}: write key=value, such as gossip.group_size=2")
    try:
        value: Any = MASK if text == MASK else read_yaml(text)  # YAML would read the mask as an alias
    except YamlError as error:
        if _mentions_secret(override):  # the parser's message may quote it, too
            raise ConfigError(f"{key}: cannot read its value as YAML; if it is a string, put it in quotes") from None
        raise ConfigError(
            f"{key}: cannot read {shown(text)} as YAML: {error.problem}; if it is a string, put it in quotes"
        ) from None
    for name in reversed(names):
        value = {name: value}
    tree: Tree = value
    return tree


def _mentions_secret(text: str) -> bool:
    return any(map(is_secret_name, re.findall(r"[\w-]+", text)))


def _merge(tree: Tree, changes: Tree, prefix: str = "") -> None:
    """Applies `changes` to `tree` in place. Mappings are merged key by key, and other values are replaced."""
    for name, value in changes.items():
        key = f"{prefix}{name}"
        if name in tree and isinstance(value, dict):
            if not isinstance(tree[name], dict):
                inner = next(iter(value), "")
                raise ConfigError(f"{key}={shown(tree[name], key)} is not a mapping, so {key}.{inner} cannot be set")
            _merge(tree[name], value, f"{key}.")
        else:
            tree[name] = value
