"""Turns a validation error into one line: the key, its value, what is wrong, and a hint."""

from __future__ import annotations

import reprlib
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, get_args

from pydantic import BaseModel, ValidationError
from pydantic.fields import FieldInfo

from ray_gossip.config.masking import mask_secrets
from ray_gossip.text import most_similar_names


def describe_validation_error(error: ValidationError, schema: type[BaseModel]) -> str:
    """Describes the first error in one line, and names the keys of the other errors."""
    first, *others = error.errors()
    location = [str(part) for part in first["loc"]]
    key = ".".join(location) or "config"
    other_keys = [".".join(map(str, other["loc"])) for other in others]
    # An invalid item also makes its list invalid, which is not worth naming.
    other_keys = [other for other in other_keys if not key.startswith(f"{other}.")]
    more = ""
    if other_keys:
        named = other_keys if len(other_keys) <= _MAX_KEYS else [*other_keys[:_MAX_KEYS], "..."]
        more = f" (also invalid: {', '.join(named)})"
    if first["type"] == "extra_forbidden":
        return f"{_describe_unknown_key(location, schema)}{more}"
    message = first["msg"].removeprefix("Value error, ").removeprefix("Input ")
    for python_term, yaml_term in _YAML_TERMS.items():
        message = message.replace(python_term, yaml_term)
    if first["type"] == "model_type" and isinstance(first["input"], str) and {":", "="} & set(first["input"]):
        return (
            f"{key}={masked_repr(first['input'])}: write each key of this section as 'key: value', with the space{more}"
        )
    if first["type"] == "model_type":
        example = next((known for known in dotted_keys(schema) if known.startswith(f"{key}.")), "gossip.group_size")
        return f"{key}={masked_repr(first['input'])}: {key} is a section; set a key in it, such as {example}{more}"
    if first["type"] == "string_type" and callable(first["input"]):
        return f"{key} is a function: give its name as a string, package.module:function{more}"
    if first["type"] == "path_type" and isinstance(first["input"], (int, float)):
        return f"{key}={first['input']} is a number, not a path: put it in quotes{more}"
    if first["type"] == "missing":
        return f"{key} is missing{_key_description_suffix(location, schema)}{more}"
    if first["type"] == "value_error":
        return f"{key}: {message}{more}"
    return f"{key}={masked_repr(first['input'])} {message}{_key_description_suffix(location, schema)}{more}"


_YAML_TERMS = {  # replace Python terms in pydantic's messages
    "a valid tuple": "a list",
    "Tuple should": "should",
    " after validation": "",
    "Unable to parse input string as an integer, exceeded maximum size": "is out of range; see ray-gossip keys",
    "a valid boolean, unable to interpret input": "true or false",
    "a valid boolean": "true or false",
}
_MAX_KEYS = 5  # named in one message


def masked_repr(value: Any, key: str = "") -> str:
    """Returns the repr of the value of a key, with its secrets masked, and shortened to fit one line."""
    return _short_repr.repr(mask_secrets(value, key))


_short_repr = reprlib.Repr()
_short_repr.maxstring = _short_repr.maxlong = _short_repr.maxother = 80
_short_repr.maxdict = _short_repr.maxlist = _short_repr.maxtuple = 8


def suggest_names(word: str, known: Iterable[str]) -> str:
    """Suggests the known names that are close to `word`, or lists all of them."""
    # Compared in lower case: to difflib, "sgd" and "SGD" have nothing in common.
    names = {name.lower(): name for name in known}
    close = [names[match] for match in most_similar_names(word.lower(), names, limit=3)]
    return f"did you mean {' or '.join(close)}?" if close else f"there are {', '.join(sorted(names.values()))}"


def describe_invalid_key(key: str, schema: type[BaseModel]) -> str | None:
    """Returns an error message if `key` is unknown or names a section, and None if it is valid."""
    known = dotted_keys(schema)
    example = next((each for each in known if each.startswith(f"{key}.")), None)
    if example:
        return f"{key} is a section; name a key in it, such as {example}"
    return None if key in known else _describe_unknown_key(key.split("."), schema)


def _describe_unknown_key(location: Sequence[str], schema: type[BaseModel]) -> str:
    if len(location) == 1 and location[0] in dotted_keys(schema):  # a dotted key at the top level of a file
        section, _, name = location[0].partition(".")
        return f"unknown key {location[0]} at the top; in a file it is written {section}: {{{name}: ...}}"
    similar = " or ".join(_similar_keys(location, schema))
    hint = f"did you mean {similar}?" if similar else f"known here: {', '.join(_sibling_keys(location, schema))}"
    return f"unknown key {'.'.join(location)}; {hint}"


def walk_keys(schema: type[BaseModel], prefix: str = "") -> Iterator[tuple[str, FieldInfo, type[BaseModel]]]:
    """Yields every dotted key of a schema, with its field and its section."""
    for name, field in schema.model_fields.items():
        if isinstance(field.annotation, type) and issubclass(field.annotation, BaseModel):
            yield from walk_keys(field.annotation, f"{prefix}{name}.")
        else:
            yield prefix + name, field, schema


def dotted_keys(schema: type[BaseModel]) -> list[str]:
    """Returns every dotted key of a schema."""
    return [key for key, _, _ in walk_keys(schema)]


def _section_at_location(location: Sequence[str], schema: type[BaseModel]) -> type[BaseModel]:
    model = schema
    for part in location[:-1]:
        if field := model.model_fields.get(part):
            kinds: list[Any] = [field.annotation, *get_args(field.annotation)]  # a section, or a list of sections
            model = next((kind for kind in kinds if hasattr(kind, "model_fields")), model)
    return model


def _sibling_keys(location: Sequence[str], schema: type[BaseModel]) -> list[str]:
    return list(_section_at_location(location, schema).model_fields)


def _similar_keys(location: Sequence[str], schema: type[BaseModel]) -> list[str]:
    """Returns known keys that resemble an unknown one, preferably from its own section."""
    *section, name = location
    by_option_name = {key.replace(".", "_"): key for key in dotted_keys(schema)}
    if key := by_option_name.get("_".join(location).replace("-", "_")):
        return [key]
    here = most_similar_names(name, _sibling_keys(location, schema))
    if here:
        return [".".join([*section, *here])]
    last_names = {key: key.rpartition(".")[2] for key in dotted_keys(schema)}
    anywhere = most_similar_names(name, last_names.values())
    return [key for key, last in last_names.items() if last in anywhere]


def _key_description_suffix(location: Sequence[str], schema: type[BaseModel]) -> str:
    field = _section_at_location(location, schema).model_fields.get(location[-1]) if location else None
    if field is None or not field.description:
        return ""
    text = " ".join(field.description.split()).split(". ")[0].rstrip(".")
    if not text[1:2].isupper():  # a name such as MLflow keeps its capital
        text = text[0].lower() + text[1:]
    return f" ({text})" if "Literal" not in str(field.annotation) else ""
