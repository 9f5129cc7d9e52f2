"""From words, files and nested dicts to a config, and back to YAML. Texts mean what they say: OmegaConf would replace
`${...}` in them.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import yaml
from pydantic import ValidationError
from yaml.nodes import MappingNode, Node, ScalarNode, SequenceNode
from yaml.reader import Reader

from ray_gossip.config.error_text import explain, keys, mistake_in, shown
from ray_gossip.config.schema import Config, parse
from ray_gossip.errors import ConfigError

ONE_OF_TWO = [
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
    """The same config with other values of dotted keys, such as `{"gossip.group_size": 2}`. Raises ConfigError."""
    return parse(_with(config, values))


def check_key(key: str) -> None:
    """Raise ConfigError unless this dotted key is in the schema, or below one that holds arguments of the user's."""
    holder = key.rpartition(".")[0]
    if holder not in [known for known in keys(Config) if known.endswith("args")]:
        mistake = mistake_in(key, Config)
        if mistake:
            raise ConfigError(mistake)


def check_value(config: Config, key: str, value: Any) -> None:
    """Raise ConfigError if this value of a dotted key is forbidden, whatever the other keys are."""
    try:
        Config.model_validate(_with(config, {key: value}))
    except ValidationError as error:
        names, place = key.split("."), [str(part) for part in error.errors()[0]["loc"]]
        num_common = min(len(names), len(place))
        if names[:num_common] == place[:num_common] and len(place) >= min(2, len(names)):  # less: it is between keys
            raise ConfigError(explain(error, Config)) from None


def _with(config: Config, values: Mapping[str, Any]) -> dict[str, Any]:
    tree = config.model_dump()
    for key, value in values.items():
        *sections, name = key.split(".")
        section = tree
        for part in sections:
            section = section[part]
        section[name] = value
        for *pair, other in ONE_OF_TWO:
            if key == ".".join(pair) and value is not None:
                section.pop(other, None)
    return tree


try:
    from yaml import CSafeDumper as SafeDumper
    from yaml import CSafeLoader as SafeLoader
except ImportError:  # a PyYAML that was built without libyaml
    from yaml import SafeDumper, SafeLoader  # type: ignore[assignment]

MOST_BYTES = 100_000  # of a file: read in a fifth of a second, and longer than any config
_MOST_NODES = 100_000  # after aliases are followed: ten lines of them can stand for a billion
_DEEPEST = 32
_LONGEST_NUMBER = 40  # characters: Python refuses to convert thousands of digits

_TAG = "tag:yaml.org,2002:"
_PLAIN_WORDS = (  # tag, what it looks like, what it may begin with; "" begins the empty word
    ("null", r"~|null|Null|NULL|", [*"~nN", ""]),
    ("bool", r"yes|Yes|YES|no|No|NO|true|True|TRUE|false|False|FALSE|on|On|ON|off|Off|OFF", [*"yYnNtTfFoO"]),
    ("int", r"[-+]?(0x[0-9a-fA-F][0-9a-fA-F_]*|0o[0-7][0-7_]*|0b[01][01_]*|[0-9][0-9_]*)", [*"-+0123456789"]),
    ("float", r"[-+]?(\.[0-9]|[0-9])[0-9_]*(\.[0-9_]*)?([eE][-+]?[0-9]+)?", [*"-+.0123456789"]),
    ("float", r"[-+]?\.(inf|Inf|INF)|\.(nan|NaN|NAN)", [*"-+."]),
)


class TextError(Exception):
    """The text is no YAML, or says what no config can: what is wrong, and the line, counted from 1, where known."""

    def __init__(self, problem: str, line: int | None = None) -> None:
        super().__init__(problem, line)
        self.problem, self.line = problem, line


def read_yaml(text: str) -> Any:
    """Plain nested dicts, lists and values; keys are strings. Raises TextError."""
    try:
        _check_form(text)
        loader = _Loader(text)
        root = loader.get_single_node()
        _check_keys(root)
        return None if root is None else _copied(loader.construct_document(root), room=[_MOST_NODES])
    except yaml.MarkedYAMLError as error:
        raise TextError(_told(error), error.problem_mark.line + 1 if error.problem_mark else None) from None


def write_yaml(tree: Any) -> str:
    """`read_yaml` of it gives the same tree."""
    written: str = yaml.dump(tree, Dumper=_Dumper, sort_keys=False)
    return written


def _check_form(text: str) -> None:
    """Raise TextError for what would take too long to read, or has a type of YAML's own."""
    odd = Reader.NON_PRINTABLE.search(text)
    if odd:
        line = text.count("\n", 0, odd.start()) + 1
        raise TextError(f"the character U+{ord(odd.group()):04X} does not belong in a text", line)
    depth = 0
    events: Iterator[Any] = yaml.parse(text, Loader=_Loader)
    for event in events:
        line = event.start_mark.line + 1
        depth += isinstance(event, yaml.CollectionStartEvent) - isinstance(event, yaml.CollectionEndEvent)
        if depth > _DEEPEST:
            raise TextError(f"brackets or indentation are nested more than {_DEEPEST} deep", line)
        if getattr(event, "tag", None) is not None:
            raise TextError(f"the tag {event.tag} has no meaning here; leave it out", line)


def _check_keys(root: Node | None) -> None:
    """Raise TextError for a key that is there twice: the second would replace the first without a word."""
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
                        raise TextError(f"the key {key.value} is there twice, first in line {first[key.value]}", line)
                    first[key.value] = line
                nodes += [key, value]
        elif isinstance(node, SequenceNode):
            nodes += node.value


def _copied(value: Any, *, room: list[int], depth: int = 0) -> Any:
    """A tree of its own in place of one with aliases, which may even hold itself."""
    room[0] -= 1
    if room[0] < 0 or depth > _DEEPEST:
        raise TextError("its aliases stand for more than can be read; write it out")
    match value:
        case dict():
            return {_word(key): _copied(each, room=room, depth=depth + 1) for key, each in value.items()}
        case list():
            return [_copied(each, room=room, depth=depth + 1) for each in value]
    return value


def _word(key: Any) -> str:
    if isinstance(key, str):
        return key
    raise TextError(f"to YAML, the key {key!r} is no text; put it in quotes")


def _told(error: yaml.MarkedYAMLError) -> str:
    problem = error.problem or error.context or "it cannot be read"
    if error.context and error.context_mark and error.problem:
        problem += f", {error.context} that begins in line {error.context_mark.line + 1}"
    return problem


class _Loader(SafeLoader):
    def construct_yaml_int(self, node: ScalarNode) -> int:
        word, line = node.value.replace("_", ""), node.start_mark.line + 1
        if len(word) > _LONGEST_NUMBER:
            raise TextError(f"a number has {len(word)} digits, which is more than {_LONGEST_NUMBER}", line)
        number = int(word, 0 if word.lstrip("+-")[1:2] in ("x", "o", "b") else 10)
        if not -(2**63) <= number < 2**63:
            raise TextError(f"{word} is beyond 64 bits", line)
        return number


class _Dumper(SafeDumper):
    def ignore_aliases(self, data: Any) -> bool:
        return True


for _side in (_Loader, _Dumper):
    _side.yaml_implicit_resolvers = {}
    for _tag, _pattern, _first in _PLAIN_WORDS:
        _side.add_implicit_resolver(f"{_TAG}{_tag}", re.compile(rf"(?:{_pattern})\Z"), _first)
_Loader.add_constructor(f"{_TAG}int", _Loader.construct_yaml_int)


Tree = dict[str, Any]


def load(path: Path | None = None, overrides: Sequence[str] = ()) -> Config:
    """Read a YAML file (or none: the defaults) and apply dotted overrides such as `gossip.group_size=2`.

    Raises:
        ConfigError: one line that names the key and the fix.
    """
    tree = load_tree(path, overrides)
    if tree.keys() & {"space", "tune"}:
        raise ConfigError(f"{path or 'this'} is a sweep, with space: or tune: in it; run it with ray-gossip tune")
    return parse(tree)


def load_tree(path: Path | None = None, overrides: Sequence[str] = ()) -> Tree:
    """What `load` parses: plain nested dicts, not checked yet. Raises ConfigError."""
    tree = {} if path is None else _read_file(path)
    changes: Tree = {}
    for override in overrides:
        _merge(changes, _nested(override))
    for section, one, other in ONE_OF_TWO:
        asked, present = changes.get(section), tree.get(section)
        if isinstance(asked, dict) and asked.get(one) is not None and isinstance(present, dict):
            present.pop(other, None)  # the override's clock, say, replaces that of the file
    _merge(tree, changes)
    return tree


def read(source: Config | Mapping[str, Any] | Path | str | None) -> Config:
    """A config in any form in which Python hands it over: itself, nested dicts, a YAML file, or none: the defaults.

    Raises:
        ConfigError: one line that names the key and the fix.
    """
    if isinstance(source, Config):
        return source
    return parse(dict(source)) if isinstance(source, Mapping) else load(None if source is None else Path(source))


def dump(config: Config) -> str:
    """The resolved config as YAML; `load` of it gives the same config."""
    return write_yaml(config.model_dump(mode="json"))


def parse_text(content: bytes, *, called: str) -> Tree:
    """The sections in a YAML text, not checked yet.

    Args:
        called: what a mistake is said to be in, such as a path.

    Raises:
        ConfigError: one line that says where.
    """
    if len(content) > MOST_BYTES:
        raise ConfigError(f"{called} has more than {MOST_BYTES:,} bytes, which no config has; name another file")
    try:
        tree = read_yaml(content.decode("utf-8-sig"))
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        raise ConfigError(f"{called}, line {line}: this is no UTF-8; save it as UTF-8") from None
    except TextError as error:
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
            content = file.read(MOST_BYTES + 1)
    except FileNotFoundError:
        raise ConfigError(f"config file not found: {path}; an override is written key=value") from None
    except IsADirectoryError:
        raise ConfigError(f"{path} is a folder, no config file; the folder of a run is named by --run-dir") from None
    except (OSError, ValueError) as error:  # ValueError: a NUL in it
        raise ConfigError(f"cannot read the config file {path}: {getattr(error, 'strerror', error)}") from None
    return parse_text(content, called=str(path))


def _nested(override: str) -> Tree:
    """`gossip.steps=3` as {"gossip": {"steps": 3}}."""
    key, equals, word = override.partition("=")
    names = key.split(".")
    if not equals or not all(names):
        raise ConfigError(f"cannot read the override {override!r}: write key=value, such as gossip.group_size=2")
    try:
        value = read_yaml(word)
    except TextError as error:
        raise ConfigError(
            f"{key}: cannot read {shown(word)} as YAML: {error.problem}; if a text is meant, put it in quotes"
        ) from None
    for name in reversed(names):
        value = {name: value}
    tree: Tree = value
    return tree


def _merge(tree: Tree, changes: Tree, prefix: str = "") -> None:
    """Change what stands in `tree`; sections are changed key by key, everything else as a whole."""
    for name, value in changes.items():
        key = f"{prefix}{name}"
        if name in tree and isinstance(value, dict):
            if not isinstance(tree[name], dict):
                raise ConfigError(
                    f"{key}={shown(tree[name])} holds no keys, so {key}.{next(iter(value), '')} cannot be set in it"
                )
            _merge(tree[name], value, f"{key}.")
        else:
            tree[name] = value
