"""Who may import whom: imports point one way, each heavy library has one home, the config is light."""

from __future__ import annotations

import ast
import graphlib
import re
import subprocess
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

from ray_gossip.config.data_sources import DATA_SOURCES

PACKAGE = Path(__file__).parents[3] / "ray_gossip"

# A module may import those on lines above its own, and those of its own folder.
ORDER = """
text
errors
events
system
migrations
config
images mixing
checkpoints
state
swarm/protocol swarm/access data
swarm/codec models
swarm/link
swarm/pacing
swarm/joining
swarm/gossip
swarm/gradients
swarm/network telemetry
swarm/hivemind_engine
loop/work
loop
builtin integrations
host
driver
tuning
api
cli
__main__ run swarm
"""

HOMES = {
    "hivemind": {"swarm/network", "swarm/hivemind_engine"},
    "ray": {"driver", "tuning", "cli", "loop/work"},  # the last only for a Ray Dataset that a loop passes in
    "optuna": {"tuning"},
    "pyarrow": {"system"},
    "tensorboard": {"telemetry", "tuning"},
    "mlflow": {"telemetry"},
    "wandb": {"telemetry"},
    "torchvision": {"data", "models"},
    "timm": {"models"},
    "triton": {"swarm/codec"},
    "sklearn": {"data", "cli"},  # the template of `ray-gossip init`
    "lightning": {"integrations"},
    "transformers": {"integrations"},
    "pydantic": {
        "events",
        "checkpoints",
        "config",
        "mixing",
        "swarm/protocol",
        "swarm/pacing",
        "telemetry",
        "loop/work",
        "tuning",
    },
}

HEAVY = {"torch", "ray", "hivemind"}

RANK = {name: rank for rank, line in enumerate(ORDER.strip().splitlines()) for name in line.split()}


def layer_of(parts) -> str:
    """data/digits belongs to data, and swarm/codec/kernels to swarm/codec."""
    subfolder = "/".join(parts[:2])
    return subfolder if subfolder in RANK else parts[0]


def noun(path: Path) -> str:
    return layer_of(path.relative_to(PACKAGE).with_suffix("").parts)


MODULES = sorted(path for path in PACKAGE.rglob("*.py") if noun(path) != "__init__")


@cache
def imported(path: Path) -> tuple[str, ...]:
    return tuple(find_imports(path))


def find_imports(path: Path) -> Iterator[str]:
    """Yields all that a file imports, also in functions and under TYPE_CHECKING."""
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, "imports are absolute here"
            for alias in node.names:
                name = f"{node.module}.{alias.name}"
                location = PACKAGE.parent.joinpath(*name.split("."))
                is_module = location.with_suffix(".py").is_file() or location.is_dir()
                yield name if is_module or node.module == "ray_gossip" else str(node.module)


@pytest.mark.thorough
@pytest.mark.parametrize("path", MODULES, ids=lambda path: str(path.relative_to(PACKAGE)))
def test_module_imports_only_from_lower_layers(path: Path) -> None:
    for name in imported(path):
        package, _, rest = name.partition(".")
        other = layer_of(rest.split("."))
        if package == "ray_gossip" and other not in ("", "__version__", noun(path)):
            assert RANK[other] < RANK[noun(path)], f"{noun(path)} imports {other}, which stands below it"


@pytest.mark.thorough
@pytest.mark.parametrize("path", MODULES, ids=lambda path: str(path.relative_to(PACKAGE)))
def test_heavy_libraries_are_imported_only_by_designated_modules(path: Path) -> None:
    for name in imported(path):
        library = name.partition(".")[0]
        assert noun(path) in HOMES.get(library, {noun(path)}), f"{library} is imported by {noun(path)}"


def test_modules_do_not_import_each_other_in_a_circle() -> None:
    paths = {".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts): path for path in MODULES}
    paths = {name.removesuffix(".__init__"): path for name, path in paths.items()}
    graph = {name: set(imported(path)) & paths.keys() for name, path in paths.items()}
    assert "ray_gossip.loop.runtime" in graph["ray_gossip.loop.loop_peer"]
    graphlib.TopologicalSorter(graph).prepare()  # raises a CycleError that names the modules


def test_submission_is_the_only_cli_module_that_imports_ray() -> None:
    importers = [path for path in MODULES if any(name.partition(".")[0] == "ray" for name in imported(path))]
    others = {path for path in importers if noun(path) not in ("driver", "tuning")}
    assert others == {PACKAGE / "cli/submission.py", PACKAGE / "loop/work/ray_datasets.py"}


@pytest.mark.thorough
@pytest.mark.parametrize(
    "module",
    ["config", "cli.arguments", "events.records", "api.launch", "cli.status", "tuning.sweep", "swarm.codec.planning"],
)
def test_lightweight_modules_do_not_import_torch_ray_or_hivemind(module: str) -> None:
    code = f"import ray_gossip.{module}, sys; print(*(set(sys.modules) & {HEAVY!r}))"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, timeout=120.0)
    assert done.stdout.split() == []


@pytest.mark.thorough
def test_driver_imports_neither_torch_nor_hivemind() -> None:
    modules = ", ".join(
        f"ray_gossip.{name}" for name in ("driver.run", "cli.doctor", "cli.submission", "tuning.session")
    )
    code = f"import sys, {modules}; print(*(set(sys.modules) & {HEAVY!r}))"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, timeout=120.0)
    assert done.stdout.split() == ["ray"]


def test_library_imports_no_built_in_trainer_model_or_data_set() -> None:
    library = [path for path in MODULES if noun(path).split("/")[0] in ("swarm", "state", "loop", "telemetry")]
    forbidden = tuple(f"ray_gossip.{folder}" for folder in ("builtin", "models", "data", "images"))
    assert len(library) > 100
    assert [(path, name) for path in library for name in imported(path) if name.startswith(forbidden)] == []


def test_no_other_module_uses_a_private_member_of_the_peer_or_its_runtime() -> None:
    owners = "".join((PACKAGE / f"loop/{name}.py").read_text() for name in ("loop_peer", "runtime", "rank_runtimes"))
    private = set(re.findall(r"(?:self\.|def )(_[a-z]\w*)", owners))
    assert {"_work", "_on_step"} <= private

    use = re.compile(rf"(?<!self)\.(?:{'|'.join(private)})\b")
    assert [(path, name) for path in MODULES for name in use.findall(path.read_text())] == []


def test_only_the_table_of_data_sources_decides_by_their_names() -> None:
    comparison = re.compile(rf"""data\.name (==|!=|in|not in) |name\W* [=!]= "({"|".join(DATA_SOURCES)})\"""")
    current = [path for path in MODULES if path.parent.name != "migrations"]  # these know the names of their time
    assert [path for path in current if comparison.search(path.read_text())] == []


def test_only_tests_import_tests() -> None:
    others = [path for folder in ("benchmarks", "examples") for path in (PACKAGE.parent / folder).rglob("*.py")]
    assert [path for path in others if re.search(r"^ *(from|import) tests\b", path.read_text(), re.MULTILINE)] == []
