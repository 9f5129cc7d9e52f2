"""Sets up this package's own log. Modules write to it with `logging.getLogger(__name__)`.

Under a driver, the log goes to the run's folder. Elsewhere it goes to standard error, if the user has set a level.
"""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Iterator
from datetime import datetime, timezone

from ray_gossip.errors import ConfigError, mask_secrets_for_printing

LEVEL_VARIABLE = "RAY_GOSSIP_LOG_LEVEL"
FILE_VARIABLE = "RAY_GOSSIP_LOG_FILE"  # a peer's actor sets it for all processes of the peer
_LEVELS = {"debug": logging.DEBUG, "info": logging.INFO, "warning": logging.WARNING, "error": logging.ERROR}
_own_levels: dict[str, int] = {}  # by logger, the level that we have set; any other is the user's


def format_time(wall_time: float) -> str:
    """Returns a time such as 2026-11-22T08:15:30.250Z. Each line of a log begins with one, so lines sort by time."""
    return f"{datetime.fromtimestamp(wall_time, timezone.utc):%Y-%m-%dT%H:%M:%S.%f}"[:-3] + "Z"


class _Formatter(logging.Formatter):
    """Masks secrets, and begins each line with the time, also those of a traceback."""

    def format(self, record: logging.LogRecord) -> str:
        prefix = f"{format_time(record.created)} {record.levelname} {record.name}[{record.process}]"
        return "\n".join(f"{prefix} {line}" for line in mask_secrets_for_printing(super().format(record)).split("\n"))


def chosen_level() -> int | None:
    """Returns the level that the user has set, if any. Raises ConfigError."""
    name = os.environ.get(LEVEL_VARIABLE, "")
    if name and name.lower() not in _LEVELS:
        raise ConfigError(f"{LEVEL_VARIABLE}={name} is no level: give one of {', '.join(_LEVELS)}")
    return _LEVELS.get(name.lower())


def level_environment() -> dict[str, str]:
    """Returns the variables that pass the user's level on to a process on another machine."""
    return {} if chosen_level() is None else {LEVEL_VARIABLE: os.environ[LEVEL_VARIABLE]}


def log_environment() -> dict[str, str]:
    """Returns the variables that make a process on this machine log as this one does, whatever it has inherited."""
    return {name: os.environ.get(name, "") for name in (LEVEL_VARIABLE, FILE_VARIABLE)}


def configure_logger(
    name: str = "ray_gossip", *, default_level: int = logging.INFO, handler: logging.Handler | None = None
) -> None:
    """Gives a logger the user's level and our handler, in place of that of an earlier call.

    If a script has given the logger a level or a handler, that stays, and so does the logger's propagation.

    Args:
        default_level: applies if the user has set none, unless the log would go to standard error.
        handler: default: one for the file in the environment, or else for standard error.

    Raises:
        ConfigError: the level is invalid.
    """
    level = chosen_level()
    if handler is None and os.environ.get(FILE_VARIABLE):
        handler = logging.FileHandler(os.environ[FILE_VARIABLE], encoding="utf-8", errors="backslashreplace")
    if handler is None:
        handler = logging.StreamHandler()
    else:
        level = level or default_level
    handler.setLevel(level or logging.CRITICAL)
    handler.setFormatter(_Formatter())

    logger = logging.getLogger(name)
    for earlier in [each for each in logger.handlers if isinstance(each.formatter, _Formatter)]:
        logger.removeHandler(earlier)
        earlier.close()

    if logger.level in (logging.NOTSET, _own_levels.get(name)):
        _own_levels[name] = level or logging.NOTSET
        logger.setLevel(_own_levels[name])
        if not logger.handlers:
            logger.propagate = False  # a loop that calls `logging.basicConfig` asks for its own log, not for this one
    logger.addHandler(handler)


@contextlib.contextmanager
def suppress_and_log(logger: logging.Logger, action: str, *kinds: type[BaseException]) -> Iterator[None]:
    """Like `contextlib.suppress`, but logs that the action has failed. The level `debug` adds the traceback."""
    try:
        yield
    except kinds as error:
        logger.info("could not %s: %r", action, error, exc_info=logger.isEnabledFor(logging.DEBUG))
