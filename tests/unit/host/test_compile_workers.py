"""`torch.compile` starts no more workers than a peer has cores."""

import os
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch._inductor import config as compiler_config

from ray_gossip.config.schema import parse
from ray_gossip.host.worker import WorkerSpec


@pytest.mark.parametrize(("chosen", "num_threads", "expected"), [(None, 3, 3), (None, 64, 32), ("7", 3, 7)])
def test_compile_workers_follow_the_threads_of_the_peer(chosen, num_threads, expected, monkeypatch):
    monkeypatch.setattr(os, "environ", {} if chosen is None else {"TORCHINDUCTOR_COMPILE_THREADS": chosen})
    monkeypatch.setattr(torch, "get_num_threads", lambda: num_threads)
    monkeypatch.setattr(compiler_config._config["compile_threads"], "default", compiler_config.decide_compile_threads())

    WorkerSpec(parse({}), role=None).build_loop()
    with ThreadPoolExecutor() as loop_thread:
        assert loop_thread.submit(lambda: compiler_config.compile_threads).result() == expected
    assert compiler_config.decide_compile_threads() == expected  # what a later import would find
