"""The capture of a real process's output."""

import signal
import subprocess
import sys
from pathlib import Path

from ray_gossip.system.output_capture import KEPT_BYTES, STREAMS, Request, read_captured_output

PREAMBLE = """
import ctypes, logging, os, resource, sys, time
from ray_gossip.system.log import configure_logger
from ray_gossip.system.output_capture import capture_output
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
capture_output(sys.argv[1])
configure_logger()
"""


def run_captured(prefix, code):
    return subprocess.run([sys.executable, "-c", PREAMBLE + code, prefix], timeout=60, check=False).returncode


def read_end(prefix, start=0):
    return {each.stream: each for each in read_captured_output(prefix, dict.fromkeys(STREAMS, Request(start, 1000)))}


def test_output_of_children_and_native_code_outlasts_a_segmentation_fault(tmp_path):
    code = """
os.system("echo child >&2")
logging.getLogger("ray_gossip.any").info("ours")
ctypes.CDLL(None).printf(b"native")
ctypes.string_at(0)
"""
    assert run_captured(tmp_path / "a", code) == -signal.SIGSEGV
    chunks = read_end(tmp_path / "a")
    assert chunks["stdout"].content == b"native"
    assert chunks["stderr"].content.startswith(b"child\n")
    assert chunks["log"].content.endswith(b" ours\n")


def test_flood_under_the_gil_needs_no_reader_and_little_disk(tmp_path):
    code = f"""
ctypes.PyDLL(None).puts(b"x" * 30_000_000)
while 512 * os.fstat(1).st_blocks > {2 * KEPT_BYTES}:
    time.sleep(0.05)
"""
    assert run_captured(tmp_path / "a", code) == 0
    chunk = read_end(tmp_path / "a")["stdout"]
    assert (chunk.start, chunk.content) == (30_000_001 - 1000, b"x" * 999 + b"\n")


def test_emptied_file_is_read_from_its_start(tmp_path):
    Path(tmp_path, "a.stderr").write_bytes(b"new\n")
    assert read_end(tmp_path / "a", start=500)["stderr"].content == b"new\n"
    assert read_end(tmp_path / "a", start=4) == {}
