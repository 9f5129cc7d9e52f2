"""Formats counts, suggestions and shell commands for messages."""

from __future__ import annotations

import difflib
import os
import shlex
from collections.abc import Iterable


def format_count(count: float, noun: str) -> str:
    """Returns a count with its noun: "1 tensor", "1,200 tensors", "0.5 GPUs", "10 classes"."""
    number = f"{count:,.0f}" if float(count).is_integer() else f"{count:g}"
    ending = "es" if noun.endswith(("s", "ch")) else "s"
    return f"{number} {noun}" if count == 1 else f"{number} {noun}{ending}"


def most_similar_names(word: str, known: Iterable[str], *, limit: int = 1) -> list[str]:
    """Returns at most `limit` known names that resemble `word`, the closest first."""
    return difflib.get_close_matches(word, list(known), n=limit)


def did_you_mean_suffix(word: str, known: Iterable[str]) -> str:
    """Returns a suffix for an error message that suggests the closest known name, or "" if none is close."""
    close = most_similar_names(word, known)
    return f"; did you mean {close[0]}?" if close else ""


def shell_command(arguments: Iterable[str]) -> str:
    """Returns a command as one printable line that gives a shell exactly these arguments."""
    return " ".join(map(_quote_for_shell, arguments))


def _quote_for_shell(argument: str) -> str:
    if argument.isprintable():
        return shlex.quote(argument)
    # Only $'...' can spell out line breaks, escape codes and bytes that are no text.
    escaped = (each if each.isprintable() and each not in "\\'" else _octal_escape(each) for each in argument)
    return f"$'{''.join(escaped)}'"


def _octal_escape(character: str) -> str:
    return "".join(f"\\{byte:03o}" for byte in os.fsencode(character))


def format_bytes(num_bytes: int) -> str:
    return f"{num_bytes / 1e9:.1f} GB" if num_bytes >= 1e9 else f"{num_bytes / 1e6:.0f} MB"
