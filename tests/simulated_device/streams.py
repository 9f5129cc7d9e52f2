"""Streams and events of the simulated device, which finishes its work as late as CUDA may.

An operator computes its result at once, but counts as unfinished until somebody has waited for it. So a missing wait
shows in every run, whatever the timing:

- The host finds the old values in pinned memory until it has seen that the copy has ended.
- DataRaceError is raised if two streams use the same memory in no fixed order and one writes, if memory is reused while
  another stream may still use it, or if the host has changed pinned memory before it saw the end of a copy from there.

The order is tracked with vector clocks: a clock maps each stream to the number of its operators that come before.
Device time passes only in `Stream.sleep`.
"""

import threading
import time
import warnings
from collections import Counter, deque

import torch

counts = Counter()
used_streams = set()
_finished = Counter()  # the clock of the host: the work whose end one of its threads has seen
_late_copies = []  # (stream, position, pinned tensor, values, is_to_host), in the order in which they were queued
_lock = threading.RLock()


class DataRaceError(AssertionError):
    """With CUDA, the values would depend on timing. It is no RuntimeError, which a fallback might catch."""


def _raise_race(text):
    counts["races"] += 1  # an error in a background thread may reach no test
    raise DataRaceError(text)


class Stream:
    """A queue of work. A new one waits for no other stream.

    Attributes:
        max_queued_sleeps: `sleep` blocks the host at this number, as a full launch queue does. That counts as no wait.
    """

    max_queued_sleeps = 3

    def __init__(self, device=None, priority=0):
        self.clock = Counter()
        self.busy_until = 0.0
        self.freed = deque()  # (stream, position): the last use, by another stream, of memory that this one may reuse
        self._sleep_ends = deque()

    def sleep(self, seconds):
        used_streams.add(self)
        self.busy_until = max(self.busy_until, time.monotonic()) + seconds
        self._sleep_ends.append(self.busy_until)
        while len(self._sleep_ends) > self.max_queued_sleeps:
            _sleep_until(self._sleep_ends.popleft())

    def record_event(self, event=None):
        event = event or Event()
        event.record(self)
        return event

    def wait_event(self, event):
        with _lock:
            self.clock |= event.clock
            self.busy_until = max(self.busy_until, event.ends_at)

    def wait_stream(self, stream):
        self.wait_event(stream.record_event())

    def query(self):
        return self.record_event().query()

    def synchronize(self):
        self.record_event().synchronize()

    def is_after(self, stream, position):
        """Returns whether work that is queued now runs after that operator of another stream."""
        return position <= self.clock[stream] or position <= _finished[stream]


class Event:
    """As with CUDA, an event that was never recorded has ended, and recording it again replaces it."""

    def __init__(self, enable_timing=False, blocking=False):
        self.enable_timing = enable_timing
        self.clock = Counter()
        self.ends_at = 0.0

    def record(self, stream=None):
        stream = stream or thread_state.stream
        with _lock:
            self.clock = stream.clock.copy()
            self.ends_at = max(stream.busy_until, time.monotonic())

    def wait(self, stream=None):
        (stream or thread_state.stream).wait_event(self)

    def query(self):
        with _lock:
            has_ended = time.monotonic() >= self.ends_at
            if has_ended:
                _finished.update(self.clock - _finished)
                _finish_copies(_finished)
        return has_ended

    def synchronize(self):
        counts["waits" if thread_state.is_training else "background_waits"] += 1
        if thread_state.is_training and torch.sim.sync_debug_mode == "error":
            raise RuntimeError("called a synchronizing operation")
        if thread_state.is_training and torch.sim.sync_debug_mode == "warn":
            warnings.warn("called a synchronizing operation", stacklevel=2)
        while not self.query():
            _sleep_until(self.ends_at)

    def elapsed_time(self, end):
        if not (self.enable_timing and end.enable_timing and self.ends_at and end.ends_at):
            raise ValueError("Both events must be created with enable_timing=True, and be recorded")
        if time.monotonic() < max(self.ends_at, end.ends_at):
            raise RuntimeError("Both events must be completed before calculating elapsed time")
        return 1e3 * (end.ends_at - self.ends_at)


DEFAULT_STREAM = Stream()


class _ThreadState(threading.local):
    device_index = 0
    stream = DEFAULT_STREAM
    is_training = False  # it has queued work on the default stream


thread_state = _ThreadState()


class Allocation:
    """The memory of one storage. Like CUDA's caching allocator, only the stream that allocated it reuses it."""

    total_bytes = peak_bytes = 0

    def __init__(self, stream, num_bytes):
        self.stream = stream
        self.num_bytes = num_bytes
        self.uses = {}  # stream -> {(first byte, end, is_write): the position of the latest such use}
        self.recorded_streams = {stream}
        Allocation.total_bytes += num_bytes
        Allocation.peak_bytes = max(Allocation.peak_bytes, Allocation.total_bytes)
        while stream.freed:
            if not stream.is_after(*stream.freed.pop()):
                _raise_race("memory is reused while another stream may still use it: record_stream is missing")

    @classmethod
    def of(cls, tensor):
        storage = tensor.untyped_storage()  # torch keeps this object for as long as the memory lives
        if not hasattr(storage, "allocation"):
            storage.allocation = cls(thread_state.stream, storage.nbytes())
        return storage.allocation

    def __del__(self):
        type(self).total_bytes -= self.num_bytes
        for stream in self.uses.keys() - self.recorded_streams:
            self.stream.freed.append((stream, max(self.uses[stream].values())))


def queue_operator(name, *, reads, writes):
    """Adds an operator on these tensors of the device to the current stream, and raises if it races with another."""
    stream = thread_state.stream
    thread_state.is_training |= stream is DEFAULT_STREAM
    with _lock:
        used_streams.add(stream)
        stream.clock[stream] += 1
        for tensors, is_write in ((reads, False), (writes, True)):
            for tensor in tensors:
                if tensor.numel():
                    _use(name, stream, tensor, is_write)


def _use(name, stream, tensor, is_write):
    uses = Allocation.of(tensor).uses
    span = 1 + sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
    begin = tensor.storage_offset() * tensor.element_size()
    end = begin + span * tensor.element_size()
    for other in uses.keys() - {stream}:
        for (other_begin, other_end, has_written), position in uses[other].items():
            conflicts = (is_write or has_written) and begin < other_end and other_begin < end
            if conflicts and not stream.is_after(other, position):
                own, others = "writes" if is_write else "reads", "write" if has_written else "read"
                _raise_race(f"{name} {own} memory that another stream may still {others}: a wait is missing")
    uses.setdefault(stream, {})[begin, end, is_write] = stream.clock[stream]


def copy_late(pinned, device_values, *, is_to_host):
    """Does the copy that was queued last. `device_values` is a view, for the CPU, of its tensor on the device."""
    stream = thread_state.stream
    with _lock:
        if is_to_host:
            values = device_values.clone()
        else:
            storage = pinned.untyped_storage()
            if any(to_host and other.untyped_storage() is storage for _, _, other, _, to_host in _late_copies):
                _finish_copies(stream.clock)  # it reads what an earlier copy of its stream writes
            values = pinned.clone()
            device_values.copy_(values)
        _late_copies.append((stream, stream.clock[stream], pinned, values, is_to_host))


def finish_queued_copies():
    """A collective follows the earlier work of its stream, so other ranks may rely on that work afterwards."""
    with _lock:
        _finish_copies(thread_state.stream.clock)


@torch.inference_mode()  # the pinned tensor may have been created in that mode
def _finish_copies(clock):
    ended = [copy for copy in _late_copies if copy[1] <= clock[copy[0]]]
    _late_copies[:] = [copy for copy in _late_copies if copy[1] > clock[copy[0]]]
    for _, _, pinned, values, is_to_host in ended:
        if is_to_host:
            pinned.copy_(values)
        elif not pinned.view(-1).view(torch.uint8).equal(values.view(-1).view(torch.uint8)):
            _raise_race("the host has changed pinned memory that a copy may still have read: a wait is missing")


def _sleep_until(moment):
    time.sleep(max(0.0, moment - time.monotonic()))
