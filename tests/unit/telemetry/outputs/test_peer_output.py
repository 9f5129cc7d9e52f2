"""From the bytes that a peer prints to the lines in its log and on the screen."""

import random
import re

import pytest

from ray_gossip.system.output_capture import read_captured_output
from ray_gossip.telemetry.outputs import log_files
from ray_gossip.telemetry.outputs.log_files import LogWriter, find_logs
from ray_gossip.telemetry.outputs.peer_output import LineReader, ShownOutput


class Stream:
    """A captured stream that is read a second after each write."""

    def __init__(self, folder):
        self.now = 0.0
        self.reader = LineReader(num_peers=2, clock=lambda: self.now)
        self._prefix = folder / "peer"

    def write_and_read(self, content, *, is_last=False):
        with self._prefix.with_suffix(".stdout").open("ab") as file:
            file.write(content)
        self.now += 1
        chunks = read_captured_output(self._prefix, {"stdout": self.reader.next_request(is_last=is_last)})
        return [line for chunk in chunks for line in self.reader.read_lines(chunk, is_last=is_last)]


@pytest.fixture
def stream(tmp_path):
    return Stream(tmp_path)


def test_line_in_pieces_is_joined_and_masked_also_by_a_new_driver(stream):
    assert stream.write_and_read(b"first\r\n\xc3") == ["first"]
    assert stream.write_and_read(b"\xa9 s3://me:hun") == []
    stream.reader = LineReader(stream.reader.position, num_peers=2)
    assert stream.write_and_read(b"ter2@bucket\nend", is_last=True) == ["é s3://me:***@bucket", "end"]


@pytest.mark.parametrize("state", [b"\r\x1b[32m%d%%\x1b[0m", b"%d%%\r"])
def test_progress_bar_gives_two_lines_a_minute(stream, state):
    lines = [line for percent in range(101) for line in stream.write_and_read(10 * (state % percent))]
    assert [*lines, *stream.write_and_read(b"\n")] == ["30%", "61%", "92%", "100%"]


def test_bytes_that_are_no_text_are_escaped(stream):
    assert stream.write_and_read(b"\xff\x00\x1b]0;title\x07\n") == [r"\xff\x00\x1b]0;title\x07"]
    text = "".join(stream.write_and_read(random.Random(0).randbytes(50_000), is_last=True))
    assert len(text) > 20_000
    assert min(text.replace("\t", "")) >= " "


def test_each_byte_of_a_flood_is_kept_or_counted(stream):
    lines = [line for _ in range(5) for line in stream.write_and_read((b"x" * 998 + b"\n") * 2000)]
    dropped = re.findall(r"\[([\d,]+) bytes were dropped", "".join(lines))
    num_kept = 999 * lines.count("x" * 998)
    assert 1_300_000 < num_kept <= 1_400_000
    assert num_kept + sum(int(each.replace(",", "")) for each in dropped) == 5 * 999 * 2000


def test_log_keeps_its_start_and_its_end_across_drivers(tmp_path, monkeypatch):
    monkeypatch.setattr(log_files, "PART_BYTES", 1000)
    for first in (0, 50):
        writer = LogWriter(tmp_path, "peer-00")
        for number in range(first, first + 50):
            writer.append([f"{number:099}"])
    parts = [path.read_text() for _, path in sorted(find_logs(tmp_path)["peer-00"].items())]
    assert len(parts) <= 3
    assert parts[0].startswith(f"{0:099}\n")
    assert parts[-1].endswith(f"{99:099}\n")
    assert "were removed" in parts[-1]


def test_log_counts_lines_that_it_could_not_write(tmp_path):
    writer = LogWriter(tmp_path / "run", "driver")
    writer.append(["a", "b"])
    (tmp_path / "run").mkdir()
    writer.append(["c"])
    assert re.fullmatch(r".*2 lines could not be written.*\nc\n", (tmp_path / "run/logs/driver.log").read_text())


def show(*outputs):
    shown = ShownOutput(clock=lambda: 0.0)
    for peer_index, stream, lines in outputs:
        shown.add(lines, peer_index=peer_index, stream=stream, is_chosen=peer_index == 0, is_last=False)
    return shown.take_lines()


def test_one_peer_is_shown_and_of_others_only_new_errors():
    assert show(
        (0, "stdout", ["hello", "hello"]),
        (1, "stdout", ["other"]),
        (0, "log", ["ours"]),
        (0, "stderr", ["loss 0.5"]),
        (1, "stderr", ["loss 0.7", "bad file 1", "bad file 2"]),
        (0, "stderr", ["bad file 2"]),
    ) == ["(peer 0) hello", "(peer 0) hello", "(peer 0) loss 0.5", "(peer 1) bad file 1", "(peer 1) bad file 2"]


def test_tracebacks_are_shown_whole_and_once():
    start = ["Traceback (most recent call last):", '  File "a.py", line 1, in f', "    g()"]
    first, second = [*start, "KeyError"], [*start, "OSError"]
    lines = show((1, "stderr", first), (0, "stderr", first), (2, "stderr", second))
    assert lines == [f"(peer 1) {line}" for line in first] + [f"(peer 2) {line}" for line in second]


def test_flood_is_counted_and_hides_no_error_of_another_peer():
    lines = show((0, "stderr", ["flood"] * 2000), (1, "stderr", ["error"]))
    assert len(lines) == 502
    assert lines[0].startswith("(peer 0) [1,500 lines not shown")
    assert lines[-1] == "(peer 1) error"
