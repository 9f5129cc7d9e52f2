"""Reads texts. It needs no torch, so a driver checks them before anything starts."""

from __future__ import annotations

import codecs
import glob
import json
import os
import re
from pathlib import Path
from typing import Any, NamedTuple

from ray_gossip.errors import ConfigError, DataError
from ray_gossip.text import format_count

MAX_BYTES = 2 * 10**9  # of all files together; a peer needs about 24 bytes of memory for each


class Text(NamedTuple):
    """The content of one or more files."""

    encoded: bytearray  # in UTF-8, with line feeds
    notices: tuple[str, ...]  # what was left out


def read_text(path: Any = None, *, length: int = 32, encoding: str | None = None) -> Text:
    """Reads the files of `list_files` as one text. Each begins on a new line.

    Args:
        length: the bytes of a sample. The last tenth of the text must hold one.
        encoding: of all files. Default: UTF-8.

    Raises:
        UserError: an argument is invalid, a file is unreadable or is no text, or the text is too short or too long.
    """
    if not list_paths(path):
        raise ConfigError("there is no text: set data.args.path to a file, a folder or a list of them")
    if not isinstance(length, int) or length < 1:
        raise ConfigError(f"data.args.length={length}: give a whole number, 1 or more")

    encoded = bytearray()
    empty = []
    for file in list_files(path):
        text = _read_file(file, encoding)
        if not text:
            empty.append(file)
        elif encoded and not encoded.endswith(b"\n"):
            encoded += b"\n"
        encoded += text.encode()

    minimum = 10 * (length + 2)
    if len(encoded) < minimum:
        raise DataError(f"{path} has {len(encoded):,} bytes of text: give at least {minimum:,}")
    notices = [f"skipping {_name_files(empty)}: empty"] if empty else []
    return Text(encoded, tuple(notices))


def list_paths(path: Any) -> list[Path]:
    """Returns `data.args.path` as a list. YAML may have read a name as a number."""
    names = path if isinstance(path, (list, tuple)) else [path]
    return [Path(os.path.expanduser(str(name))) for name in names if name not in (None, "")]  # noqa: PTH111


def list_files(path: Any) -> list[Path]:
    """Returns the files of a file, a folder, a pattern with *, or a list of these. Hidden files count only by name.

    Raises:
        DataError: one of them has no file, or the files are too large.
    """
    files: list[Path] = []
    for each in list_paths(path):
        pattern = f"{glob.escape(str(each))}/**" if each.is_dir() else str(each)
        found = [each] if each.is_file() else sorted(map(Path, glob.iglob(pattern, recursive=True)))  # noqa: PTH207
        found = [file for file in found if file.is_file()]
        if not found:
            reason = "it holds no file" if each.is_dir() else "No such file or directory"
            fix = "give a text file, a folder or a list" if isinstance(path, (str, list, Path)) else "put it in quotes"
            raise DataError(f"{each.absolute()} cannot be read ({reason}): {fix}")
        files += found
    if (num_bytes := sum(file.stat().st_size for file in files)) > MAX_BYTES:
        raise DataError(
            f"{path} has {num_bytes / 1e9:.1f} GB, and the limit is {MAX_BYTES / 1e9:g} GB, because each peer holds "
            "the whole text: give less, or stream it in a loop of your own"
        )
    return files


def _name_files(files: list[Path]) -> str:
    return str(files[0]) + (f" and {format_count(len(files) - 1, 'more file')}" if files[1:] else "")


def _read_file(file: Path, encoding: str | None) -> str:
    """Returns the text of a file, with line feeds."""
    name = str(encoding or "UTF-8")
    problem = f"{file} is not plain text in {name}"
    fix = "save it as UTF-8, name its encoding in data.args.encoding (such as cp1252 or utf-16-le), or leave it out"
    try:
        text = file.read_text(encoding=name)
    except OSError as error:
        raise DataError(f"{file.absolute()} cannot be read ({error.strerror}): give the path of a text file") from None
    except LookupError:
        raise ConfigError(f"data.args.encoding={name} is unknown: give a name such as cp1251 or shift_jis") from None
    except UnicodeError as error:
        raise DataError(f"{problem} ({error}): {fix}") from None

    # These would be misread without an error: UTF-16 is often valid UTF-8, and UTF-8 is valid in most code pages.
    if "\0" in text:
        raise DataError(f"{problem} (it has zero bytes): {fix}")
    if encoding and (other := _find_contradicting_unicode(file, text)):
        raise DataError(f"{file} is {other}, but data.args.encoding={name}: save all files in one, and name that")
    if codecs.lookup(name).name.startswith("utf-16") and _is_other_than_utf16(file.read_bytes(), text):
        raise DataError(f"{problem} (at least a part of it is in another encoding): {fix}")
    return text.replace("\ufeff", "")  # files that were joined have several byte order marks


def _is_other_than_utf16(stored: bytes, text: str) -> bool:
    """Almost any bytes are valid UTF-16. Words of one byte a letter, or lost line ends, give others away."""
    has_narrow_words = re.search(rb"[A-Za-z](?: [A-Za-z]{2,12}){4}", stored) is not None
    has_mark = stored.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    has_lost_line_ends = not has_mark and b"\n" in stored and "\n" not in text
    return has_narrow_words or has_lost_line_ends


def _find_contradicting_unicode(file: Path, text: str) -> str:
    """Returns the form of Unicode in which a file clearly is, if `text` is another reading of it."""
    stored = file.read_bytes()
    for mark, name in (codecs.BOM_UTF8, "UTF-8"), (codecs.BOM_UTF16_LE, "UTF-16"), (codecs.BOM_UTF16_BE, "UTF-16"):
        if stored.startswith(mark):
            beginning = stored[:100].decode(json.detect_encoding(stored), errors="ignore")[:1]
            return "" if text.lstrip("\ufeff")[:1] == beginning.replace("\r", "\n") else name

    other = file.read_text(encoding="utf-8", errors="replace")
    if other == text or "\0" in other or "\x1b" in other:  # ISO 2022 is ASCII with escapes
        return ""
    num_invalid = other.count("\ufffd")
    num_not_ascii = len(other) - len(other.encode("ascii", errors="ignore"))
    if not num_invalid:
        return "UTF-8"
    return "UTF-8 with some invalid bytes" if 2 * num_invalid < num_not_ascii else ""
