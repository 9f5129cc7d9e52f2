"""The kernels check no bounds. Here their buffers touch unreadable pages, so a byte too many ends the process."""

import ctypes
import math
import mmap
import random
import resource
import signal
import subprocess
import sys

import numpy as np
import pytest

from ray_gossip.swarm.codec.kernel_cache import CACHE
from ray_gossip.swarm.codec.kernels import BLOCK, FRAGMENT, KERNELS, PART, PIECE, SAMPLE
from tests.pages import ROOT

SIZES = (1, 15, 16, 17, 63, 64, 65, 128, 1000, 1100)  # around a vector, a block and a tile
NO_ACCESS = 0


class GuardedMemory:
    """Gives the addresses of buffers whose `side`, "begin" or "end", touches an unreadable page."""

    def __init__(self, side):
        self._side = side
        self._mappings = []

    def holding(self, content):
        room = math.ceil(len(content) / mmap.PAGESIZE) * mmap.PAGESIZE
        mapping = mmap.mmap(-1, room + 2 * mmap.PAGESIZE)
        self._mappings.append(mapping)
        begin = np.frombuffer(mapping, np.uint8).ctypes.data + mmap.PAGESIZE
        for guard in (begin - mmap.PAGESIZE, begin + room):
            assert ctypes.CDLL(None).mprotect(ctypes.c_void_p(guard), mmap.PAGESIZE, NO_ACCESS) == 0

        address = begin if self._side == "begin" else begin + room - len(content)
        ctypes.memmove(address, content, len(content))
        return address

    def noise(self, num_bytes):
        """Random bytes include values that are not finite, on which no address may depend."""
        return self.holding(random.randbytes(num_bytes))

    def floats(self, count):
        return self.noise(4 * count)


def calls_on_blocks(memory, bits):
    """Yields the names and arguments of calls for a random fragment of three tensors."""
    rows, num_values = [], 0
    for index, size in enumerate(random.choices(SIZES, k=3)):
        rows.append(PIECE.pack(memory.floats(size), num_values, num_values + size, index, 1))
        num_values += math.ceil(size / BLOCK) * BLOCK
    all_stripes = random.randint(1, 6)
    num_rows = math.ceil(num_values / BLOCK / all_stripes)
    padded = num_rows * all_stripes * BLOCK
    rows.append(PIECE.pack(memory.floats(padded - num_values), num_values, padded, -1, 1))
    tensors = memory.holding(b"".join(rows)), len(rows)

    num_stripes = random.randint(1, all_stripes)
    first = random.randrange(all_stripes) if num_stripes < all_stripes else 0
    num_blocks = num_rows * num_stripes
    block_bytes = BLOCK * bits // 8 + (2 if bits < 32 else 0)
    messages = [memory.noise(num_blocks * block_bytes) for _ in range(2)]
    sent, answer = (memory.holding(FRAGMENT.pack(each, bits, first, num_stripes, all_stripes)) for each in messages)
    parts = memory.holding(2 * PART.pack(messages[0], bits, 1)), 2

    stride = random.randint(1, 3)
    num_sampled = math.ceil(padded / BLOCK / stride)
    sample = memory.holding(SAMPLE.pack(memory.floats(num_sampled * BLOCK), stride, 2))

    yield "encode", *tensors, memory.floats(padded), sent, memory.floats(1 + 2 * BLOCK), sample
    for residual in (None, memory.floats(padded)):
        yield "average_blocks", *parts, 2.0, answer, num_blocks, residual, True
    yield "largest_last_word", messages[1], num_blocks * block_bytes, block_bytes, 0x7FFF
    yield "sketch_change", sent, answer, sample, num_sampled, memory.floats(2 * BLOCK)
    yield "apply", *tensors, memory.floats(padded), sent, answer, 1.0

    whole = memory.noise(num_rows * all_stripes * block_bytes)
    whole = memory.holding(FRAGMENT.pack(whole, bits, 0, all_stripes, all_stripes))
    yield "encode_gradients", *tensors, memory.floats(padded) if bits < 32 else None, whole
    yield "decode_gradients", *tensors, whole


def calls_on_floats(memory, size):
    """Yields the same for statistics and second moments."""
    tensors = memory.holding(PIECE.pack(memory.floats(size), 0, size, -1, 0.5)), 1
    yield "read_statistics", *tensors, memory.floats(size), memory.floats(1)
    yield "update_statistics", *tensors, memory.floats(size), memory.floats(size), 1.0
    yield "read_second_moments", *tensors, memory.noise(2 * size), 1e-30
    yield "update_second_moments", *tensors, memory.noise(2 * size), memory.noise(2 * size)
    for itemsize in (2, 4):
        parts = memory.holding(2 * PART.pack(memory.noise(itemsize * size), 32, 1)), 2
        yield "average_floats", *parts, memory.noise(itemsize * size), size, itemsize


def call_all_kernels(side):
    random.seed(0)
    called = set()
    for size in 4 * SIZES:
        for bits in (2, 4, 8, 16, 32):
            memory = GuardedMemory(side)
            for name, *arguments in (*calls_on_blocks(memory, bits), *calls_on_floats(memory, size)):
                getattr(CACHE.get(), name)(*arguments)
                called.add(name)
    assert called == {kernel.__name__ for kernel in KERNELS}


def read_one_byte_too_many(side):
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    memory = GuardedMemory(side)
    CACHE.get().largest_last_word(memory.noise(100) + (1 if side == "end" else -1), 100, 2, 0xFFFF)


def exit_code_of(function, side):
    assert CACHE.wait()
    code = f"from {__name__} import {function.__name__} as run; run({side!r})"
    return subprocess.run([sys.executable, "-c", code], cwd=ROOT, timeout=120, check=False).returncode


@pytest.mark.thorough
@pytest.mark.parametrize("side", ["begin", "end"])
def test_kernels_stay_within_their_buffers(side):
    assert exit_code_of(call_all_kernels, side) == 0


@pytest.mark.parametrize("side", ["begin", "end"])
def test_guard_notices_one_byte_too_many(side):
    assert exit_code_of(read_one_byte_too_many, side) == -signal.SIGSEGV
