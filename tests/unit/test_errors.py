"""Error messages as one line."""

import errno

import pytest

from ray_gossip.errors import first_line, joined_lines


@pytest.mark.parametrize(
    ("error", "line"),
    [
        (ValueError("\n one\ntwo"), "one"),
        (ValueError(" "), "ValueError"),
        (OSError(errno.ENOSPC, "No space left on device", "/some/file"), "No space left on device"),
        (OSError("one\ntwo"), "one"),
    ],
)
def test_first_line_is_never_empty_and_leaves_out_the_rest(error: Exception, line: str) -> None:
    assert first_line(error) == line


def test_joined_lines_keeps_all_lines() -> None:
    assert joined_lines(RuntimeError("one\n\ttwo")) == "one; two"
