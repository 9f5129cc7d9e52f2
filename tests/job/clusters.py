"""A Ray cluster of several nodes on this machine, in a process of its own; GPUs are whatever one says. Its workers are
forked (`forked.py`), but for those of a test that has nobody to fork them.

`python -m tests.job.clusters '[{"num_cpus": 2}, …]'` prints its address and lives until its standard input ends. For
each request of a `Cluster`, it reads one line of JSON, and answers with another.
"""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import psutil

from tests.job import forked
from tests.job.processes import family, wait_until_gone
from tests.job.waiting import allowed


class Cluster:
    """What the process that runs the cluster tells, and what it is told."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process
        self.address = self._answer()

    def reserve(self, *bundles: dict[str, float]) -> None:
        """Take resources away, for as long as the cluster lives."""
        self._ask({"reserve": bundles})

    def drain(self, node: int) -> None:
        """Give notice that this node will be taken away in a minute, as a spot instance's is."""
        self._ask({"drain": node})

    def add(self, **node: Any) -> None:
        """Let the cluster grow."""
        self._ask({"add": node})

    def kill(self, node: int) -> None:
        """Take this node away, without notice."""
        self._ask({"kill": node})

    def names_in_use(self) -> list[str]:
        """Returns the names of the live actors and placement groups."""
        return self._ask({"names": None})

    def _ask(self, what: dict[str, Any]) -> Any:
        assert self._process.stdin is not None
        self._process.stdin.write(f"{json.dumps(what)}\n")
        self._process.stdin.flush()
        return json.loads(self._answer())

    def _answer(self) -> str:
        assert self._process.stdout is not None
        return self._process.stdout.readline().strip()


@contextlib.contextmanager
def start_cluster(*nodes: dict[str, Any]) -> Iterator[Cluster]:
    """Start a cluster of these nodes, the head first; leave nothing of it behind."""
    command = [sys.executable, "-m", "tests.job.clusters", json.dumps(nodes)]
    # Linux shares the cores by session. In pytest's, a node's agent would compete with all peers for its 15 s to start.
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, start_new_session=True
    ) as process:
        try:
            cluster = Cluster(process)
            assert cluster.address, "the cluster did not start"
            processes = family(process.pid)
            yield cluster
        finally:
            process.communicate()  # the end of its input
    wait_until_gone(processes, within_s=15.0)


def _wait_longer_for_nodes() -> None:
    """A node of Ray that is not known after half a minute has failed, however busy the machine is, and nothing of Ray's
    own changes that."""
    from ray._private import services

    once = services.get_node

    def until_it_is_known(*words: Any) -> Any:
        deadline = time.monotonic() + 60.0  # later its agents were late, and it has ended: another try is better
        while True:
            with contextlib.suppress(RuntimeError):
                return once(*words)
            if time.monotonic() > deadline:
                return once(*words)
            time.sleep(0.1)

    services.get_node = until_it_is_known


def _started(start: Callable[[], Any]) -> Any:
    """Ray ends a node whose agents take too long to start, which happens on a busy machine: then start another."""
    others = set(psutil.Process().children())
    for tries_left in (2, 1, 0):
        try:
            return start()
        except Exception as error:  # Ray raises no other kind
            if "timed out during startup" not in str(error) or not tries_left:
                raise
            for process in set(psutil.Process().children()) - others:  # else it may come up later
                process.kill()
    return None


def _main() -> None:
    import ray
    from ray.cluster_utils import Cluster as RayCluster
    from ray.core.generated.autoscaler_pb2 import DrainNodeReason
    from ray.util.placement_group import placement_group, placement_group_table

    frugal = {"object_store_memory": 80 * 2**20, "include_log_monitor": False}
    workers = {"setup_worker_path": forked.__file__} if forked.WORKERS in os.environ else {}
    answers = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)  # what Ray prints is no answer
    _wait_longer_for_nodes()
    head, *others = json.loads(sys.argv[1])
    head = {"include_dashboard": False, **frugal, **workers, **head}
    cluster = _started(lambda: RayCluster(initialize_head=True, head_node_args=head))
    try:
        for node in others:  # whoever needs them waits for longer
            _started(partial(cluster.add_node, wait=False, **frugal, **workers, **node))
        cluster.wait_for_nodes(timeout=allowed(60.0))
        print(cluster.address, file=answers, flush=True)
        ray.init(address=cluster.address, logging_level="ERROR", log_to_driver=False)
        for line in sys.stdin:
            ((what, argument),) = json.loads(line).items()
            answer = None
            if what == "names":
                answer = [actor["name"] for actor in ray.util.list_named_actors(all_namespaces=True)]
                answer += [group["name"] for group in placement_group_table().values() if group["state"] != "REMOVED"]
            elif what == "reserve":
                assert placement_group(argument).wait(30)
            elif what == "drain":
                node_id = cluster.list_all_nodes()[argument].node_id
                reason, until_ms = DrainNodeReason.DRAIN_NODE_REASON_PREEMPTION, round(1000 * (time.time() + 60))
                client = ray._raylet.GcsClient(address=cluster.address)
                assert client.drain_node(node_id, reason, "its price has risen", until_ms) == (True, "")
            elif what == "add":
                _started(partial(cluster.add_node, wait=False, **frugal, **workers, **argument))
            elif what == "kill":
                cluster.remove_node(cluster.list_all_nodes()[argument], allow_graceful=False)
            print(json.dumps(answer), file=answers, flush=True)
    finally:
        ray.shutdown()
        cluster.shutdown()


if __name__ == "__main__":
    _main()
