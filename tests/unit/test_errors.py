"""Error messages as one line."""

import errno

import pytest

from ray_gossip.errors import error_message_as_one_line, first_line


@pytest.mark.parametrize(
    ("error", "line"),
    [
        (ValueError("\n one\ntwo"), "one"),
        (ValueError(" "), "ValueError"),
        (OSError(errno.ENOSPC, "No space left on device", "/some/file"), "No space left on device"),
        (OSError("one\ntwo"), "one"),
    ],
)
def test_error_is_shortened_to_its_first_line_and_result_is_never_empty(error: Exception, line: str) -> None:
    assert first_line(error) == line


def test_multi_line_error_is_joined_into_one_line_with_semicolons() -> None:
    assert error_message_as_one_line(RuntimeError("one\n\ttwo")) == "one; two"
