"""Tells clean-up code whether the script is failing."""

from __future__ import annotations

import sys
import threading


def current_exception() -> BaseException | None:
    """Returns the exception that this thread handles, or the one of which the script has died."""
    if (error := sys.exc_info()[1]) is not None:
        return error
    # Until the interpreter exits, `last_value` is only an earlier error in a shell or a notebook.
    return None if threading.main_thread().is_alive() else getattr(sys, "last_value", None)
