"""The simulated device notices each kind of missing wait. Each `check_` function runs in a process that has it."""

import contextlib
import threading
import time

import pytest
import torch

from tests import simulated_device


@pytest.fixture(scope="module")
def on_device():
    with simulated_device.process() as call:
        yield call


def race_unless(is_ordered, text):
    return contextlib.nullcontext() if is_ordered else pytest.raises(AssertionError, match=text)


def check_side_stream_reads_result(waits):
    side, values = torch.sim.Stream(), torch.ones(4, device="sim")
    if waits:
        side.wait_stream(torch.sim.current_stream())
    with torch.sim.stream(side), race_unless(waits, "reads memory that another stream may still write"):
        assert values.sum().item() == 4


def check_default_stream_overwrites_input_of_side_stream(waits):
    side, values = torch.sim.Stream(), torch.ones(4, device="sim")
    side.wait_stream(torch.sim.current_stream())
    with torch.sim.stream(side):
        values[:2].sum()
    values[2:].zero_()
    if waits:
        torch.sim.current_stream().wait_stream(side)
    with race_unless(waits, "writes memory that another stream may still read"):
        torch._foreach_add_([values], 1.0)


def check_host_reads_pinned_memory(waits):
    pinned, copied = torch.zeros(4).pin_memory(), torch.sim.Event()
    pinned.copy_(torch.ones(4, device="sim"), non_blocking=True)
    copied.record()
    if waits:
        copied.synchronize()
    assert pinned.numpy().sum() == (4 if waits else 0)


def check_host_overwrites_pinned_memory(waits):
    pinned = torch.ones(4).pin_memory()
    values = pinned.to("sim", non_blocking=True)
    if waits:
        assert torch.sim.current_stream().query()
    pinned.zero_()
    with race_unless(waits, "the host has changed pinned memory"):
        assert values.sum().item() == 4


def check_memory_is_freed_during_use_by_side_stream(records_stream):
    side, values = torch.sim.Stream(), torch.ones(4, device="sim")
    side.wait_stream(torch.sim.current_stream())
    with torch.sim.stream(side):
        values.sum()
    if records_stream:
        values.record_stream(side)
    del values
    with race_unless(records_stream, "record_stream is missing"):
        torch.zeros(4, device="sim")


def run_on_idle_device(check, *arguments):
    torch.sim.synchronize()
    check(*arguments)


@pytest.mark.parametrize("waits", [False, True])
@pytest.mark.parametrize(
    "check",
    [
        check_side_stream_reads_result,
        check_default_stream_overwrites_input_of_side_stream,
        check_host_reads_pinned_memory,
        check_host_overwrites_pinned_memory,
        check_memory_is_freed_during_use_by_side_stream,
    ],
)
def test_result_is_right_only_with_wait(on_device, check, waits):
    on_device(run_on_idle_device, check, waits)


def check_waits_are_counted_by_thread():
    values, pinned, counts = torch.ones(4, device="sim"), torch.zeros(4).pin_memory(), torch.sim.counts
    counts.clear()
    pinned.copy_(values, non_blocking=True)
    (values.view(torch.uint8) >> 2).index_select(0, values.long())
    background = threading.Thread(target=torch.sim.current_stream().synchronize)
    background.start()
    background.join()
    assert (counts["waits"], counts["background_waits"]) == (0, 1)
    torch.zeros(4).copy_(values, non_blocking=True)  # pageable memory
    values.copy_(pinned)
    values[values > 0]
    values.sum().item()
    assert (counts["waits"], counts["background_waits"]) == (4, 1), counts


def check_host_runs_ahead_of_device():
    begin, end = torch.sim.Event(enable_timing=True), torch.sim.Event(enable_timing=True)
    began_at = time.monotonic()
    torch.sim.sleep(0.5)
    begin.record()
    torch.sim.sleep(0.25)
    end.record()
    assert not end.query()
    with pytest.raises(RuntimeError, match="must be completed"):
        begin.elapsed_time(end)
    end.synchronize()
    assert time.monotonic() - began_at >= 0.75
    assert begin.elapsed_time(end) == pytest.approx(250)


def check_memory_is_counted():
    before = torch.sim.memory_allocated()
    values = torch.ones(1000, device="sim")
    assert torch.sim.memory_allocated() == before + 4000
    del values
    assert torch.sim.memory_allocated() == before


@pytest.mark.parametrize(
    "check", [check_waits_are_counted_by_thread, check_host_runs_ahead_of_device, check_memory_is_counted]
)
def test_device_reports_its_waits_elapsed_time_and_memory_use(on_device, check):
    on_device(run_on_idle_device, check)
