"""A peer waits for a slow disk, but not for one that hangs."""

import os
import threading
import time

import pytest
import torch

from ray_gossip.checkpoints.writer import CheckpointWriter

STATE = {"local_step": 5, "samples": 50}


@pytest.fixture
def writer(tmp_path, monkeypatch):
    monkeypatch.setattr("ray_gossip.checkpoints.writer._STALL_S", 0.5)
    return CheckpointWriter(str(tmp_path), peer_index=0)


def test_stalled_write_is_reported_once_and_never_counts(writer, monkeypatch):
    is_disk_back = threading.Event()
    monkeypatch.setattr(os, "fsync", lambda _: is_disk_back.wait(20))
    writer.write(5, STATE)
    writer.wait()
    writer.wait()
    saved = writer.records.get_nowait()
    assert (saved.mark, saved.name) == (5, "")
    assert "has not answered" in saved.cause
    assert writer.is_busy

    is_disk_back.set()
    for thread in threading.enumerate():
        if thread.name == "checkpoint":
            thread.join(20)
    assert not writer.is_busy
    assert writer.records.empty()


@pytest.mark.thorough
def test_large_checkpoint_gets_more_time(writer, monkeypatch):
    is_flushing = threading.Event()

    def flush_slowly(_):
        is_flushing.set()
        time.sleep(1.5)

    monkeypatch.setattr(os, "fsync", flush_slowly)
    writer.write(5, STATE | {"model": {"weight": torch.zeros(5_000_000)}})
    assert is_flushing.wait(20)
    writer.wait()
    saved = writer.records.get_nowait()
    assert saved.cause == ""
    assert saved.num_bytes > 20e6
