"""Lets a test choose between the kernels and torch."""

import contextlib
import random
from unittest import mock

import pytest

from ray_gossip.swarm.codec.kernel_cache import CACHE


def without_kernels():
    """Returns a context in which this process is like one whose kernels are not ready."""
    return mock.patch.object(CACHE, "get", return_value=None)


@pytest.fixture
def mixed_arithmetic(request, monkeypatch):
    """Gives each call the kernels or torch at random, so that one run checks both, and that they fit together."""
    kernels, draw = CACHE.get(), random.Random(request.node.name)
    if "each_arithmetic" not in request.fixturenames:
        monkeypatch.setattr(CACHE, "get", lambda **_: draw.choice([kernels, None]))


@pytest.fixture(params=["kernels", "torch"])
def each_arithmetic(request):
    with without_kernels() if request.param == "torch" else contextlib.nullcontext():
        yield
