"""Runs a TensorBoard server for as long as a command lasts."""

from __future__ import annotations

import contextlib
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import TextIO

from ray_gossip.errors import UserError
from ray_gossip.system.linux import request_signal_on_parent_death

_START_S = 60.0  # enough for a busy machine
_END_S = 5.0
_LINK = re.compile(r"http://\S+")


@contextlib.contextmanager
def serve_tensorboard(logdir: Path, stream: TextIO) -> Iterator[None]:
    """Starts TensorBoard on a free local port, prints its address, and stops it when the context exits.

    If `stream` is a terminal, TensorBoard keeps running after the run until the user presses Ctrl-C.

    Raises:
        UserError: TensorBoard did not start.
    """
    command = [sys.executable, "-m", "tensorboard.main", "--logdir", str(logdir), "--host", "localhost", "--port", "0"]
    with subprocess.Popen(
        command,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,  # Ctrl-C stops only the run, so the curves stay available meanwhile
        preexec_fn=lambda: request_signal_on_parent_death(signal.SIGTERM),
    ) as process:
        try:
            output = _OutputReader(process)
            stream.write(f"curves: {output.wait_for_url()}\n")
            stream.flush()
            yield
            if stream.isatty():
                stream.write("TensorBoard keeps running until you press Ctrl-C\n")
                stream.flush()
                with contextlib.suppress(KeyboardInterrupt):
                    process.wait()
        finally:
            process.terminate()
            try:
                process.wait(_END_S)
            except subprocess.TimeoutExpired:
                process.kill()


class _OutputReader:
    """Reads all of TensorBoard's output, so that it never blocks on a full pipe."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process
        self._url = ""
        self._last_line = ""
        self._url_or_exit_event = threading.Event()  # set when it has printed its address or has exited
        threading.Thread(target=self._read_output, name="tensorboard", daemon=True).start()

    def wait_for_url(self) -> str:
        has_ended = self._url_or_exit_event.wait(_START_S)
        if not self._url:
            reason = "it exited without output" if has_ended else f"it printed no address within {_START_S:g} s"
            raise UserError(f"TensorBoard did not start: {self._last_line or reason}")
        return self._url

    def _read_output(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            self._last_line = line.strip() or self._last_line
            if not self._url and (found := _LINK.search(line)):
                self._url = found[0]
                self._url_or_exit_event.set()
        self._url_or_exit_event.set()
