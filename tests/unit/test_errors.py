"""Error messages as one line."""

import errno

import pytest

from ray_gossip.errors import error_message_as_one_line, first_line, to_masked_printable_line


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


def test_prose_keeps_the_spaces_and_joiners_of_other_languages():
    text = "10\u00a0%\u3000a\u200cb"
    assert to_masked_printable_line(f"{text}\x1b\u202e", is_prose=True) == f"{text}\\x1b\\u202e"
    assert to_masked_printable_line(text).isascii()
