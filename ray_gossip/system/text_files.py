"""Reads texts, however they were saved. It needs no torch, so a driver checks them before anything starts."""

from __future__ import annotations

import codecs
import glob
import os
import re
from pathlib import Path
from typing import Any, NamedTuple

from ray_gossip.errors import ConfigError, DataError
from ray_gossip.text import format_count

MAX_BYTES = 2 * 10**9  # of all files together; a peer needs about 24 bytes of memory for each

_ENCODINGS = {  # by byte order mark; that of UTF-32 begins with that of UTF-16
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
_INVALID_BYTE = re.compile("[\udc80-\udcff]")  # as errors="surrogateescape" decodes it
_OTHER_SCRIPT = re.compile(rb"[\x80-\xff]{3,}")  # accents in a Latin script come alone or in pairs
_PLAIN_ASCII = re.compile(rb"[\t\n\r -~]{200}")
_GUESS_BYTES = 200_000


class Text(NamedTuple):
    """The content of one or more files."""

    encoded: bytearray  # in UTF-8, with line feeds
    notices: tuple[str, ...]  # what was assumed or left out


def read_text(path: Any = None, *, length: int = 32, encoding: str | None = None) -> Text:
    """Reads the files of `list_files` as one text. Each begins on a new line.

    Args:
        length: the bytes of a sample. The last tenth of the text must hold one.
        encoding: of the files that are not Unicode. Default: it is guessed, and a notice says so.

    Raises:
        UserError: an argument is invalid, a file is unreadable or is no text, or the text is too short or too long.
    """
    if not list_paths(path):
        raise ConfigError("there is no text: set data.args.path to a file, a folder or a list of them")
    if not isinstance(length, int) or length < 1:
        raise ConfigError(f"data.args.length={length}: give 1 or more")
    encoded = bytearray()
    guessed: dict[str, list[Path]] = {}
    empty = []
    damaged: dict[Path, int] = {}
    for file in list_files(path):
        text, guess = _read_file(file, encoding)
        if guess is not None:
            guessed.setdefault(guess, []).append(file)
        if "\ufffd" in text:
            damaged[file] = text.count("\ufffd")
        if not text:
            empty.append(file)
        elif encoded and not encoded.endswith(b"\n"):
            encoded += b"\n"
        encoded += text.replace("\r\n", "\n").replace("\r", "\n").encode()
    if len(encoded) < (minimum := 10 * (length + 2)):
        raise DataError(f"{path} has {len(encoded):,} bytes of text: give at least {minimum:,}")
    notices = [
        f"reading {_name_files(files)} as {name}, which is a guess: if it is wrong, set data.args.encoding"
        for name, files in guessed.items()
    ]
    notices += [f"skipping {_name_files(empty)}: empty"] if empty else []
    if damaged:
        count = format_count(sum(damaged.values()), "unreadable character")
        notices.append(f"{_name_files([*damaged])}: {count}, read as U+FFFD; does it mix encodings?")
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


def _read_file(file: Path, encoding: str | None) -> tuple[str, str | None]:
    """Returns the text of a file, and its encoding if that is a guess."""
    try:
        stored = file.read_bytes()
    except OSError as error:
        raise DataError(f"{file.absolute()} cannot be read ({error.strerror}): give the path of a text file") from None
    guess, text = None, _decode_unicode(stored, is_sure=bool(encoding))
    if text is None and encoding:
        text = _decode_as(stored, encoding, file)
    elif text is None and b"\0" not in stored and (guess := _guess_encoding(stored)):
        text = stored.removeprefix(codecs.BOM_UTF8).decode(guess, errors="replace")
    if text is None or "\0" in text:
        raise DataError(
            f"{file} is not plain text in one known encoding: unpack it, save it as UTF-8, set data.args.encoding, or "
            "leave it out of data.args.path"
        )
    return text.replace("\ufeff", ""), guess  # files that were joined have further marks


def _decode_as(stored: bytes, encoding: str, file: Path) -> str:
    try:
        return stored.decode(str(encoding))
    except LookupError:
        fix = "give a name such as cp1251 or shift_jis"
        raise ConfigError(f"data.args.encoding={encoding} is unknown: {fix}") from None
    except UnicodeError as error:
        raise DataError(f"{file} is not in data.args.encoding={encoding} ({error}): name its encoding") from None


def _decode_unicode(stored: bytes, *, is_sure: bool) -> str | None:
    """Decodes UTF-8, UTF-16 or UTF-32, and returns None for anything else.

    Args:
        is_sure: accept only a byte order mark, or UTF-8 that is more than ASCII.
    """
    for mark, encoding in _ENCODINGS.items():
        if stored.startswith(mark):
            return stored.decode(encoding, errors="replace")
    even_zeros, odd_zeros = stored[0::2].count(0), stored[1::2].count(0)
    if abs(even_zeros - odd_zeros) > len(stored) / 50:  # UTF-16 without a mark has a zero beside each ASCII character
        if is_sure or _PLAIN_ASCII.search(stored):  # PowerShell's >> appends UTF-16 to any file
            return None
        return stored.decode("utf-16-be" if even_zeros > odd_zeros else "utf-16-le", errors="replace")
    text, num_invalid = _INVALID_BYTE.subn("\ufffd", stored.decode("utf-8-sig", errors="surrogateescape"))
    num_not_ascii = len(text) - len(text.encode("ascii", errors="ignore"))
    if 2 * num_invalid > num_not_ascii or (is_sure and not num_not_ascii):
        return None
    return text  # a file that was cut in a character has a few faults


def _guess_encoding(stored: bytes) -> str | None:
    """Returns the likeliest code page. Those of the Latin script are hard to tell apart, so it takes the commonest."""
    from charset_normalizer import from_bytes

    start = next(re.finditer(rb"[\x80-\xff]|\Z", stored)).start()
    sample = stored[start : start + _GUESS_BYTES]
    num_not_ascii = len(sample) - len(sample.decode("ascii", errors="ignore"))
    if 2 * sum(map(len, _OTHER_SCRIPT.findall(sample))) <= num_not_ascii:
        return "cp1252"
    match = from_bytes(sample.rpartition(b"\n")[0] or sample).best()
    return None if match is None else match.encoding
