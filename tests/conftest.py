"""What all tests have in common."""

from __future__ import annotations

import asyncio
import gc
import importlib
import os
import re
import secrets
from collections.abc import Iterator
from functools import lru_cache
from pathlib import Path
from typing import Any

import pytest
import torch
import uvloop
from hypothesis import settings
from xdist.scheduler import LoadScopeScheduling

from ray_gossip.swarm.access.secret_file import TEXT
from ray_gossip.swarm.codec.kernel_cache import CACHE

if not hasattr(torch.jit, "script"):  # since torch 2.16, a test's own `import hivemind` would fail
    importlib.import_module("ray_gossip.swarm.network")

# no deadline: a machine under load is normal; the same examples in each run: what fails here fails elsewhere
settings.register_profile("ray_gossip", deadline=None, derandomize=True, max_examples=50)
settings.load_profile("ray_gossip")

STARTUP = Path(__file__).parent / "startup"  # its sitecustomize.py makes new processes start and end sooner


# Tests must not reach the cluster, proxy, buckets or trackers of whoever runs them, nor act as part of a job.
_USER_VARIABLES = re.compile(
    r"(RAY_(?!GOSSIP_)|TUNE_|SLURM|SRUN_|SBATCH_|PMI_|PMIX_|OMPI_|TORCHELASTIC_|AWS_|MLFLOW_|WANDB_).*"
    r"|RAY_GOSSIP_(SECRET_FILE|LOG_FILE|COMMIT)|MASTER_(ADDR|PORT)|(LOCAL_|NODE_|GROUP_)?(RANK|WORLD_SIZE)"
    r"|(?i:(https?|all|grpc|no)_proxy)"
)
for name in [*filter(_USER_VARIABLES.fullmatch, os.environ)]:
    del os.environ[name]

os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [str(STARTUP), os.environ.get("PYTHONPATH")]))

# An idle thread of OpenMP would spin, on a core that the thread for which it waits needs.
os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")

# Of all swarms that tests found without a driver: those that join one need not look for the file.
os.environ.setdefault(TEXT, secrets.token_hex(32))

# For s3://..., Amazon's client in pyarrow would look for a metadata service, which answers on Amazon's machines alone.
os.environ.setdefault("AWS_EC2_METADATA_DISABLED", "true")

# The trackers must not reach their makers.
os.environ.update(MLFLOW_DISABLE_TELEMETRY="true", MLFLOW_MODEL_CATALOG_URI="", DO_NOT_TRACK="true")
os.environ.update(WANDB_MODE="offline", WANDB_ERROR_REPORTING="false")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--seeds", metavar="FIRST-LAST", help="run the tests that are marked `search` with these seeds")


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Gives a search its seeds. More fixed ones would explore nothing new, so `make search` draws some."""
    if (search := metafunc.definition.get_closest_marker("search")) is None:
        return

    first, _, last = (metafunc.config.getoption("seeds") or "").partition("-")
    metafunc.parametrize("seed", range(int(first), int(last or first) + 1) if first else search.args or (0, 1))


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Keeps the garbage collector from searching the millions of objects that torch and Ray create at import."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.fixture(scope="session", autouse=True)
def _compiled_kernels() -> None:
    """Makes all rounds use the kernels from the first on, so that no result depends on when the compiler finishes."""
    assert CACHE.wait(), CACHE.failure


@pytest.fixture(autouse=True)
def _one_thread() -> Iterator[None]:
    """Networks as small as in tests train faster on one thread than on several that share busy cores."""
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(before)


@pytest.fixture
def uvloop_policy() -> Iterator[None]:
    """The event loop that hivemind has in each process of a sidecar. Its clock counts in milliseconds."""
    before = asyncio.get_event_loop_policy()
    asyncio.set_event_loop_policy(uvloop.EventLoopPolicy())
    yield
    asyncio.set_event_loop_policy(before)


class FilesThatShare(LoadScopeScheduling):
    """Which tests one process runs, one after the other: those of a file that makes something once for several of its
    tests; every other test is for any process."""

    def _split_scope(self, nodeid: str) -> str:
        file = nodeid.partition("::")[0]
        return file if _makes_something_once(self.config.rootpath / file) else nodeid


@lru_cache
def _makes_something_once(file: Path) -> bool:
    return "@pytest.fixture(scope=" in file.read_text()


def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> LoadScopeScheduling | None:
    return FilesThatShare(config, log) if config.getoption("dist") == "loadscope" else None
