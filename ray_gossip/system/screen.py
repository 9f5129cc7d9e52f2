"""Wraps output streams, so that a broken terminal or pipe never ends a run."""

from __future__ import annotations

import os
from typing import TextIO, cast


def failsafe_stream(stream: TextIO | None) -> TextIO:
    """Returns a text stream whose writes never fail.

    Characters that the stream cannot encode are escaped. After an error, such as a closed pipe, a closed terminal or a
    full disk, all further output is dropped.

    Args:
        stream: None if the process was started without this stream.
    """
    return cast(TextIO, _FailsafeStream(stream))


def flush_or_redirect_to_devnull(stream: TextIO | None) -> None:
    """Flushes a standard stream before the process exits, or redirects it to /dev/null if that fails.

    Otherwise Python would print an error and exit with code 120; see the note on SIGPIPE in its documentation.
    """
    if stream is None:
        return
    try:
        stream.flush()
    except OSError:
        devnull = os.open(os.devnull, os.O_WRONLY)
        os.dup2(devnull, stream.fileno())
        os.close(devnull)


class _FailsafeStream:
    def __init__(self, stream: TextIO | None) -> None:
        self._stream = stream
        self.encoding = getattr(stream, "encoding", None) or "utf-8"

    def write(self, text: str) -> int:
        try:
            if self._stream is not None:
                self._stream.write(text.encode(self.encoding, "backslashreplace").decode(self.encoding))
        except (OSError, ValueError):  # ValueError: it was closed
            self._stream = None
        return len(text)

    def flush(self) -> None:
        try:
            if self._stream is not None:
                self._stream.flush()
        except (OSError, ValueError):  # ValueError: it was closed
            self._stream = None

    def isatty(self) -> bool:
        return self._stream is not None and self._stream.isatty()

    def fileno(self) -> int:
        if self._stream is None:
            raise OSError("the stream is closed")
        return self._stream.fileno()
