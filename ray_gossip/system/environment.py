"""Environment variables for Ray and Ray Tune, which read them at import. This module imports neither."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator, Mapping

RAY = {
    # Ray prints a paragraph for each killed actor, and for each call that it retries. The driver reports the death.
    "RAY_DEDUP_LOGS_SKIP_REGEX": (
        "^A worker died or was killed while executing a task"
        r"|^Task PeerActor\.\w+ failed\. There are infinite retries remaining"
    ),
    # Otherwise a SIGTERM during the start of a local Ray takes 30 s.
    "RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S": "0",
    # Otherwise the workers of a local Ray have a lower priority than every other process.
    "RAY_worker_niceness": "0",
    # Otherwise a local Ray first starts an unused worker per core, which delays the peers by 3 s.
    "RAY_prestart_worker_first_driver": "0",
}
IN_TRIAL = "RAY_GOSSIP_IN_TRIAL"  # is set in the peers of a sweep, which further peers will soon follow
TRIAL_CLEANUP_S = 60  # then Tune kills a trial that does not stop
TUNE = {
    "TUNE_DISABLE_AUTO_CALLBACK_LOGGERS": "1",  # we add two of the three loggers; the third would write its own HParams
    "TUNE_DISABLE_SIGINT_HANDLER": "1",  # our handler also covers SIGTERM
    "TUNE_PRINT_ALL_TRIAL_ERRORS": "0",  # we report each in one line
    "TUNE_FORCE_TRIAL_CLEANUP_S": str(TRIAL_CLEANUP_S),
    "RAY_AIR_NEW_OUTPUT": "0",  # otherwise Tune prints tables at any verbosity
    "RAY_CHDIR_TO_TRIAL_DIR": "0",
}


def set_default_env_vars(settings: Mapping[str, str]) -> None:
    """Sets the variables that the user has not set."""
    for name, value in settings.items():
        os.environ.setdefault(name, value)


@contextlib.contextmanager
def temporary_default_env_vars(settings: Mapping[str, str]) -> Iterator[None]:
    """Like `set_default_env_vars`, but only within the context."""
    added = settings.keys() - os.environ.keys()
    set_default_env_vars(settings)
    try:
        yield
    finally:
        for name in added:
            os.environ.pop(name, None)
