"""Generates `docs/reference/` from the code: make reference. A test fails if these pages are out of date.

It reads the public API from the source, so it needs neither Lightning nor transformers.
"""

from __future__ import annotations

import ast
import inspect
import itertools
import re
import textwrap
from collections.abc import Iterator
from pathlib import Path

from ray_gossip.config.error_text import walk_keys
from ray_gossip.config.key_reference import describe_default, describe_values
from ray_gossip.events import causes, notice_codes, records
from ray_gossip.telemetry.state.swarm_state import SwarmRound
from ray_gossip.tuning.settings import SweepConfig

FOLDER = Path(__file__).parent / "reference"
PACKAGE = Path(__file__).parents[1] / "ray_gossip"
NOTE = "`make reference` generates this page from the code."

# By section: the file of each object, its name, and the members to list. Without a list, all documented ones appear.
API = {
    "ray_gossip": [
        "api/gossip_trainer.py GossipTrainer",
        "loop/data_parallel.py GossipDataParallel",
        "loop/join_swarm.py join",
        "loop/torchrun.py join_torchrun",
        "loop/loop_peer.py LoopPeer",
        "api/saved_model.py load_model",
        "loop/shard.py shard_of",
        "loop/session.py no_hang_timeout",
        "errors.py RayGossipError",
        "errors.py UserError",
        "errors.py ConfigError",
        "errors.py DataError",
        "errors.py ResourceError",
        "errors.py SwarmError",
    ],
    "Returned objects": [
        "api/result.py Result",
        "api/result.py Checkpoint",
        "swarm/codec/round_result.py FinalResult cause",
        "loop/work/loader.py PeerLoader epochs steps state_dict load_state_dict",
        "loop/work/sampler.py PeerSampler epochs set_epoch state_dict load_state_dict",
    ],
    "ray_gossip.data": ["data/dataset.py Dataset __init__", "data/dataset.py Scale"],
    "ray_gossip.integrations.lightning": ["integrations/lightning.py GossipCallback __init__"],
    "ray_gossip.integrations.transformers": [
        "integrations/transformers.py prepare_trainer",
        "integrations/transformers.py GossipCallback __init__",
    ],
}
NOT_CONSTRUCTED = {"LoopPeer", "PeerLoader", "PeerSampler"}  # functions return them

EVENTS = """\
A run's `events.jsonl` has one JSON object on each line, in the order in which the driver received them. The key `event`
names its type, and every type has the fields of `Record`. A field that is `None` or an empty list may be left out.
`null` stands for a number that is not finite. Later versions may add types and fields, so skip unknown ones.
The file has only a [sample of the rounds](../curves.md#long-runs-and-large-swarms).

```json
{"event": "Reported", "peer_index": 1, "wall_time": 1767225600.5, "local_step": 40, "metrics": {"loss": 0.31}}
```"""


def api_page() -> Iterator[str]:
    yield from ("# Python API", NOTE)
    for section, entries in API.items():
        yield f"## {section}"
        for file, name, *members in map(str.split, entries):
            source = (PACKAGE / file).read_text()
            (node,) = (each for each in ast.parse(source).body if getattr(each, "name", None) == name)
            yield f"### {name}"
            if isinstance(node, ast.ClassDef):
                yield from _describe_class(node, source, members)
            elif isinstance(node, ast.FunctionDef):
                yield _signature(node, name)
                yield from _docstring(node)


def keys_page() -> Iterator[str]:
    yield "# All config keys"
    yield f"{NOTE} [Config keys](../keys.md) says how to set them."
    rows_by_section: dict[str, list[list[str]]] = {}
    for key, field, _ in walk_keys(SweepConfig):
        default = describe_default(field)
        row = [f"`{key}`", f"`{default}`" if default else "unset", describe_values(field), field.description or ""]
        rows_by_section.setdefault(key.rpartition(".")[0] or "Top level", []).append(row)

    for section, rows in rows_by_section.items():
        yield f"## {section}"
        yield _table(["Key", "Default", "Values", "Meaning"], rows)


def events_page() -> Iterator[str]:
    yield from ("# events.jsonl", NOTE, EVENTS, "## Events")
    kinds: list[type] = [records.Record, *records.KINDS.values(), SwarmRound]
    for kind in kinds:
        yield from _describe_record(kind)

    yield "## Types of fields"
    yield "`Causes` is a list of `Cause`. An `AveragedTensor` is an object, and the others are lists of their fields."
    parts: list[type] = [records.AveragedTensor, records.SampleCounts, records.SimilarRounds, causes.Cause]
    for part in parts:
        yield from _describe_record(part)

    values = {name: getattr(records, name).__args__ for name in ("Outcome", "Kind", "Statistics")}
    values["Code"] = [code.value for code in causes.Code]
    yield from ("### Names", "The field `cause` has a round's codes in words, and `ray-gossip why RUN` explains them.")
    yield _table(["Type", "Values"], [[f"`{name}`", "`" + "`, `".join(each) + "`"] for name, each in values.items()])


def notices_page() -> Iterator[str]:
    yield from ("# Notices", NOTE)
    yield "A notice begins with its code in brackets. The key `silence` [hides notices](../debugging.md#notices)."
    for heading, lines in re.findall(r'^    # (.+)\n((?:    ".+\n)+)', inspect.getsource(notice_codes), re.MULTILINE):
        rows = [[f"`{code}`", meaning] for code, meaning in re.findall(r'"(.+)",  # (.+)', lines)]
        yield from (f"## {heading}", _table(["Code", "Meaning"], rows))


def _describe_record(kind: type) -> Iterator[str]:
    source = inspect.getsource(kind)
    node = ast.parse(source).body[0]
    assert isinstance(node, ast.ClassDef)
    yield f"### {node.name}"
    yield from _docstring(node)
    yield from _fields(node, source, omitted=records.NOT_STORED)


def _describe_class(node: ast.ClassDef, source: str, members: list[str]) -> Iterator[str]:
    methods = [each for each in node.body if isinstance(each, ast.FunctionDef)]
    if node.name not in NOT_CONSTRUCTED:
        yield from (_signature(each, node.name) for each in methods if each.name == "__init__")
    yield from _docstring(node, has_arguments=node.name not in NOT_CONSTRUCTED)
    yield from _fields(node, source)

    for method in methods:
        is_listed = not method.name.startswith("_") and (not members or method.name in members)
        if is_listed and ast.get_docstring(method):
            yield f"#### {node.name}.{method.name}"
            yield _signature(method, method.name)
            yield from _docstring(method)


def _signature(node: ast.FunctionDef, name: str) -> str:
    returned = ast.unparse(node.returns) if node.returns else "None"
    if any("property" in ast.unparse(each) for each in node.decorator_list):
        return f"```text\n{name}: {returned}\n```"

    # Each parameter has an annotation or a star, which tells its comma from one within a type.
    parameters = re.split(r", (?=\w+: |\*)", ast.unparse(node.args))
    parameters = [each.replace("=", " = ", 1) for each in parameters if each not in ("self", "cls")]
    text = ", ".join(parameters)
    if len(text) > 70:
        text = "\n" + "".join(f"    {each},\n" for each in parameters)
    arrow = "" if returned == "None" else f" -> {returned}"
    return f"```text\n{name}({text}){arrow}\n```"


def _docstring(node: ast.ClassDef | ast.FunctionDef, *, has_arguments: bool = True) -> Iterator[str]:
    """Yields the paragraphs of a docstring in Google's style, as Markdown."""
    for paragraph in re.split(r"\n\n(?=\S)", ast.get_docstring(node) or ""):
        title, _, rest = paragraph.partition(":\n")
        body = textwrap.dedent(rest)
        if title == "Args" and not has_arguments:
            continue
        if title in ("Args", "Attributes", "Raises"):
            items = (item.partition(": ") for item in re.split(r"\n(?=\S)", body))
            yield f"**{title}**"
            yield "\n".join(f"- `{name}`: {_inline(text)}" for name, _, text in items)
        elif title in ("Returns", "Yields"):
            yield f"**{title}:** {_inline(body)}"
        elif title == "Example":
            yield f"```python\n{body}\n```"
        else:
            text, _, code = paragraph.partition("\n\n")
            yield _inline(text)
            if code:
                yield f"```text\n{textwrap.dedent(code)}\n```"


def _fields(node: ast.ClassDef, source: str, *, omitted: tuple[str, ...] = ()) -> Iterator[str]:
    """Yields a table of the annotated attributes, if any, with the comments above and beside them."""
    lines, rows = source.splitlines(), []
    for field in node.body:
        if isinstance(field, ast.AnnAssign) and not ast.unparse(field.target).startswith(("_", *omitted)):
            above = itertools.takewhile(lambda line: line.lstrip().startswith("#"), lines[field.lineno - 2 :: -1])
            comments = [line.partition("# ")[2] for line in [*reversed([*above]), lines[field.lineno - 1]]]
            kind = re.sub(r"^Annotated\[(\w+),.*", r"\1", ast.unparse(field.annotation))
            rows.append([f"`{ast.unparse(field.target)}`", f"`{kind}`", " ".join(comments)])
    if rows:
        yield _table(["Field", "Type", "Meaning"], rows)


def _inline(text: str) -> str:
    """Returns one line in which only backticks and emphasis have their meaning in Markdown."""
    parts = " ".join(text.split()).split("`")
    parts[::2] = [re.sub(r"([*<~$])", r"\\\1", re.sub(r"\*(\w+)\*", r"_\1_", prose)) for prose in parts[::2]]
    return "`".join(parts)


def _table(header: list[str], rows: list[list[str]]) -> str:
    lines = [[_inline(cell).replace("|", "\\|") for cell in row] for row in [header, ["---"] * len(header), *rows]]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def pages() -> dict[Path, str]:
    paragraphs = {"api": api_page(), "keys": keys_page(), "events": events_page(), "notices": notices_page()}
    return {FOLDER / f"{name}.md": "\n\n".join(filter(None, each)) + "\n" for name, each in paragraphs.items()}


if __name__ == "__main__":
    for path, page in pages().items():
        path.write_text(page)
