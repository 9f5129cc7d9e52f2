"""Periodic work in the background, such as heartbeats and uploads."""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections.abc import Callable, Iterator

from ray_gossip.system.log import suppress_and_log
from ray_gossip.system.outages import Patience

logger = logging.getLogger(__name__)


@contextlib.contextmanager
def repeat_in_thread(action: Callable[[], None], *, name: str, every_s: float, up_to_s: float = 0.0) -> Iterator[None]:
    """Repeats the action while the context lasts. With `up_to_s`, the interval grows to that with the context's age."""
    began_at, is_over = time.monotonic(), threading.Event()

    def repeat() -> None:
        while not is_over.wait(max(every_s, min(up_to_s, (time.monotonic() - began_at) / 20))):
            # An outage must not end the training. The next turn tries again, and the last write reports it.
            with suppress_and_log(logger, f"do the periodic work of the {name}", OSError), Patience(0.0):
                action()

    thread = threading.Thread(target=repeat, name=name, daemon=True)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()
