"""Turns the bytes that peers print into lines of text, and chooses the lines that the driver shows."""

from __future__ import annotations

import re
import time
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Sequence
from typing import NamedTuple

from ray_gossip.errors import mask_secrets_for_printing, to_masked_printable_line
from ray_gossip.system.output_capture import MAX_READ_BYTES, Chunk, Request
from ray_gossip.text import format_count

# What the driver reads of each stream.
_PEER_BYTES_PER_S = 100_000
_SWARM_BYTES_PER_S = 500_000
_SWARM_BURST_BYTES = 16_000_000
_LAST_BYTES = 64_000  # of a process that has ended, whatever it printed before
_MAX_UNFINISHED_BYTES = 8_000
_MAX_UNFINISHED_S = 30.0  # so a progress bar gives a line at this interval

# What it shows of that.
_LINES_PER_S = 20
_BURST_LINES = 500
_MAX_WAITING_LINES = 10_000  # nobody takes those of a sweep's trial
_REPEAT_S = 60.0  # a message that another peer has shown within this time is a repeat
_MAX_REMEMBERED = 10_000  # messages

# Ray prints these for its own log monitor. The last begins the state of a progress bar, such as Ray Data's.
_RAY_MARKERS = (":actor_name:", ":task_name:", ":job_id:", '{"__magic_token__": "__ray_tqdm')
_NESTED_BAR_END = "\x1b[A\n"  # tqdm goes up a line after an inner bar, and down again to repaint it
_TERMINAL_CODE = re.compile(r"\x1b\[[0-9;?]{0,30}[A-Za-z]")
_CONTROL_CHARACTER = re.compile(r"[\x00-\x08\x0a-\x1f\x7f-\x9f]")
_LINE_END = re.compile(rb"[\r\n]")
_WORD = re.compile(r"\b[^\W\d]+\b")


class _Budget:
    """A token bucket."""

    def __init__(self, *, per_s: float, burst: float, clock: Callable[[], float]) -> None:
        self._per_s = per_s
        self._burst = burst
        self._clock = clock
        self._left = burst
        self._spent_at = clock()

    def available(self) -> int:
        return int(min(self._burst, self._left + self._per_s * (self._clock() - self._spent_at)))

    def spend(self, amount: int) -> None:
        self._left = max(0, self.available() - amount)
        self._spent_at = self._clock()


class LineReader:
    """Reads one stream of one process at a limited rate. Of more than that, it keeps the latest lines.

    Attributes:
        position: the first byte that has not become a line. An unfinished line is read again, so this is all that a
            later driver needs to know.
    """

    def __init__(self, position: int = 0, *, num_peers: int, clock: Callable[[], float] = time.monotonic) -> None:
        self.position = position
        self._clock = clock
        per_s = min(_PEER_BYTES_PER_S, _SWARM_BYTES_PER_S / num_peers)
        burst = min(MAX_READ_BYTES, max(_LAST_BYTES, _SWARM_BURST_BYTES / num_peers))
        self._budget = _Budget(per_s=per_s, burst=burst, clock=clock)
        self._unfinished_since: float | None = None

    def next_request(self, *, is_last: bool = False) -> Request:
        return Request(self.position, max(self._budget.available(), _LAST_BYTES if is_last else _MAX_UNFINISHED_BYTES))

    def read_lines(self, chunk: Chunk, *, is_last: bool = False) -> list[str]:
        """Returns the new lines as printable text without secrets. After a gap, the first line gives its size."""
        content = chunk.content
        end = chunk.start + len(content)
        lines = []
        if chunk.start > self.position:  # the rest of the cut line goes too: half a secret would not be recognized
            content = b"".join(_LINE_END.split(content, maxsplit=1)[1:])
            lines.append(f"[{end - len(content) - self.position:,} bytes were dropped, because they came too fast]")

        finished, newline, unfinished = content.rpartition(b"\n")
        finished += newline
        unfinished = unfinished[unfinished.rstrip(b"\r").rfind(b"\r") + 1 :]  # a progress bar's latest state
        if finished or self._unfinished_since is None:
            self._unfinished_since = self._clock()
        is_overdue = self._clock() - self._unfinished_since >= _MAX_UNFINISHED_S
        if unfinished and (is_last or is_overdue or len(unfinished) > _MAX_UNFINISHED_BYTES):
            finished += unfinished + b"\n"
            unfinished = b""
        if not unfinished:
            self._unfinished_since = None

        self.position = end - len(unfinished)
        self._budget.spend(self.position - chunk.start)
        text = finished.decode(errors="backslashreplace").replace(_NESTED_BAR_END, "\r")
        return lines + [_to_plain_text(line) for line in text.split("\n")[:-1] if not line.startswith(_RAY_MARKERS)]


def _to_plain_text(line: str) -> str:
    visible = _TERMINAL_CODE.sub("", line).rstrip("\r").rpartition("\r")[2]
    return escape_control_characters(mask_secrets_for_printing(visible))


def escape_control_characters(line: str) -> str:
    return _CONTROL_CHARACTER.sub(lambda match: f"\\x{ord(match.group()):02x}", line)


class _Shown(NamedTuple):
    peer_index: int
    text_hash: int
    at: float


class ShownOutput:
    """Chooses the output of one peer, and from the standard error of the others what no other peer has just said.

    Messages that differ only in their numbers count as the same, so a progress bar or a log of losses appears once.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._waiting = deque[str](maxlen=_MAX_WAITING_LINES)
        self._shown = OrderedDict[int, _Shown]()  # by the hash of a message's words, the latest last
        self._budgets = defaultdict[tuple[int, str], _Budget](
            lambda: _Budget(per_s=_LINES_PER_S, burst=_BURST_LINES, clock=clock)
        )

    def add(self, lines: Sequence[str], *, peer_index: int, stream: str, is_chosen: bool, is_last: bool) -> None:
        """Takes a peer's new lines.

        Args:
            is_chosen: this is the peer whose output is shown.
            is_last: the process has ended, and these lines may say why.
        """
        if stream == "stderr":
            messages = [each for each in _group_messages(lines) if self._is_new(each, peer_index, is_chosen)]
            lines = [line for message in messages for line in message]
        elif stream != "stdout" or not is_chosen:
            return

        budget = self._budgets[peer_index, stream]
        num_left_out = len(lines) - (_BURST_LINES if is_last else budget.available())
        budget.spend(len(lines))
        if num_left_out > 0:
            lines = [f"[{format_count(num_left_out, 'line')} not shown: see this peer's log]", *lines[num_left_out:]]
        for line in lines:
            self._waiting.append(f"(peer {peer_index}) {to_masked_printable_line(line.expandtabs(), is_prose=True)}")

    def take_lines(self) -> list[str]:
        lines = list(self._waiting)
        self._waiting.clear()
        return lines

    def _is_new(self, message: Sequence[str], peer_index: int, is_chosen: bool) -> bool:
        text = "\n".join(message)
        key = hash(tuple(_WORD.findall(text)))
        if (earlier := self._shown.get(key)) is not None:
            is_repeat = earlier.peer_index != peer_index and self._clock() - earlier.at < _REPEAT_S
            if is_repeat and (not is_chosen or earlier.text_hash == hash(text)):  # its own numbers are always shown
                return False

        self._shown[key] = _Shown(peer_index, hash(text), self._clock())
        self._shown.move_to_end(key)
        if len(self._shown) > _MAX_REMEMBERED:
            self._shown.popitem(last=False)
        return True


def _group_messages(lines: Sequence[str]) -> list[list[str]]:
    """Groups each line with the indented ones below it, and a traceback also with the line that names its error."""
    messages: list[list[str]] = []
    is_in_traceback = False
    for line in lines:
        is_indented = not line[:1].strip()
        if messages and (is_indented or is_in_traceback):
            messages[-1].append(line)
        else:
            messages.append([line])
        is_in_traceback = line.endswith("Traceback (most recent call last):") or (is_in_traceback and is_indented)
    return messages
