"""The fallbacks for Pythons without memfd and pidfd, such as conda's. `tests/job/test_places.py` runs a swarm on
one."""

import contextlib
import errno
import os
import select
import signal
import subprocess

import pytest

from ray_gossip.swarm.link.shared_memory import SharedBuffers
from ray_gossip.system import linux
from ray_gossip.system.forking.launcher import send_signal, wait_until_readable
from ray_gossip.system.linux import create_memfd, open_pidfd, open_process_exit_fd


@pytest.fixture(autouse=True, params=[False, True], ids=["native", "fallback"])
def _python(request, monkeypatch):
    if request.param:
        monkeypatch.delattr(os, "memfd_create", raising=False)
        monkeypatch.delattr(os, "pidfd_open", raising=False)
        monkeypatch.delattr(signal, "pidfd_send_signal", raising=False)


@contextlib.contextmanager
def sleeping():
    """Yields a process to signal, and kills it at the end."""
    with subprocess.Popen(["sleep", "100"]) as process:
        try:
            yield process
        finally:
            process.kill()


def test_memory_is_shared_through_non_inheritable_file_descriptor():
    memory = SharedBuffers(4)
    memory.snapshot.fill_(3.0)
    assert SharedBuffers(4, file=os.dup(memory.file)).snapshot.tolist() == [3.0] * 4
    assert not os.get_inheritable(create_memfd("a name"))


def test_pidfd_supports_waiting_for_and_signaling_process():
    with sleeping() as process:
        file = open_pidfd(process.pid)
        poll = select.poll()
        poll.register(file, select.POLLIN)
        assert not poll.poll(0)
        send_signal(file, signal.SIGTERM)
        assert poll.poll(10_000)
        assert process.wait() == -signal.SIGTERM
        with pytest.raises(ProcessLookupError):
            send_signal(file, signal.SIGTERM)
    with pytest.raises(ProcessLookupError):
        open_pidfd(process.pid)
    os.close(file)


@pytest.mark.thorough
@pytest.mark.parametrize("number", [errno.ENOSYS, errno.EPERM])
def test_process_exit_is_detected_where_pidfd_is_missing_or_refused(monkeypatch, number):
    def none(pid):
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(linux, "open_pidfd", none)
    with sleeping() as process:
        file = open_process_exit_fd(process.pid)
        assert not wait_until_readable(file, within_s=0.5)
        send_signal(file, signal.SIGTERM, pid=process.pid)
        assert wait_until_readable(file, within_s=10.0)
        with pytest.raises(ProcessLookupError):
            send_signal(file, signal.SIGTERM, pid=process.pid)
        process.wait()
    with pytest.raises(ProcessLookupError):
        open_process_exit_fd(process.pid)
    os.close(file)
