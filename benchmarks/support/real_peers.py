"""Real peers for tests and benchmarks.

Each peer has its own process, because hivemind keeps one libp2p identity per process. A fork server with all imports
done starts them: four peers are ready in 2 s instead of 7 s on two cores.
"""

from __future__ import annotations

import atexit
import contextlib
import multiprocessing
import traceback
from collections.abc import Callable, Mapping, Sequence
from multiprocessing.connection import Connection
from types import TracebackType
from typing import Any, Literal

import psutil
import torch

from ray_gossip.config.schema import Config
from ray_gossip.events.records import RoundReport
from ray_gossip.state.optimizers.optimizer_steps import OptimizerSteps
from ray_gossip.state.training_state import StateShape
from ray_gossip.swarm.access.identity import ListenOptions, PeerSlot, SwarmSettings, network_process_name
from ray_gossip.swarm.access.secret_file import read_secret
from ray_gossip.swarm.gossip.engine import GossipEngine
from ray_gossip.swarm.link.network_client import NetworkClient

START_S = 60.0
CALL_S = 60.0


def peer_processes(pid: int) -> list[psutil.Process]:
    """Returns a training process, its network process, and the descendants of both.

    The network process is not a child of the training process, so it is found by its name.
    """
    found: dict[int, psutil.Process] = {}
    for process in psutil.process_iter(["name"]):
        if process.pid == pid or process.info["name"] == network_process_name(pid):
            with contextlib.suppress(psutil.NoSuchProcess):  # it may exit meanwhile
                found |= {each.pid: each for each in (process, *process.children(recursive=True))}
    return [*found.values()]


class VectorState:
    """The smallest TrainingState: one vector."""

    step_gain: Any = None  # it has no optimizer
    script_optimizers: Any = None
    gradients: Any = None

    def __init__(self, values: torch.Tensor) -> None:
        self.values = values
        self.optimizer: Any = None
        self.optimizer_steps = OptimizerSteps()
        self.parameters = [values]
        self.parameter_names = ["values"]
        self.samples = 0
        self.device = values.device
        self.is_sharded = False

    def read_state(self, out: torch.Tensor) -> None:
        out.copy_(self.values)

    read_paused_state = read_state

    def flat_views(self, *, write: bool = False) -> contextlib.AbstractContextManager[list[torch.Tensor]]:
        if self.parameters[0] is not self.values:
            self.parameters = [self.values]
        return contextlib.nullcontext(self.parameters)

    def copy_memory_bytes(self) -> tuple[int, int]:
        return 0, 0

    def keep_copies_on_host(self, is_on_host: bool) -> None:
        """It makes no copies."""

    def second_moment_views(self, span: range) -> list[tuple[torch.Tensor, float, int]] | None:
        return []

    def read_second_moments(self, span: range, out: torch.Tensor) -> None:
        out.zero_()

    def update_second_moments(self, span: range, mean: torch.Tensor, sent: torch.Tensor) -> None:
        """It has no optimizer."""

    def write_state(self, flat: torch.Tensor) -> None:
        self.values.copy_(flat)

    def unaveraged_tensors(self) -> dict[str, torch.Tensor]:
        return {}

    def load_unaveraged_tensors(self, rest: Mapping[str, torch.Tensor]) -> list[str]:
        assert not rest
        return []

    def digest(self) -> str:
        return str(self.values.double().sum().item())


class RemotePeer:
    """A process that creates an object with `build(*arguments)` and runs functions on it, one at a time.

    Args:
        start_method: the `multiprocessing` start method inside the peer. Ray's workers use fork.
    """

    def __init__(
        self, build: Callable[..., Any], *arguments: Any, start_method: Literal["fork", "spawn"] = "fork"
    ) -> None:
        context = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload(["ray_gossip.swarm.gossip.engine", __name__])  # its path may lack this module
        self._connection, theirs = context.Pipe()
        self.process = context.Process(target=_serve, args=(theirs, build, arguments, start_method))
        self.process.start()
        theirs.close()
        atexit.register(self.close)  # runs before multiprocessing's handler, which would wait for the process

    def send(self, function: Callable[..., Any], *arguments: Any) -> None:
        self._connection.send((function, arguments))

    def has_answered(self) -> bool:
        return self._connection.poll()

    def receive(self, timeout: float = CALL_S) -> Any:
        if not self._connection.poll(timeout):
            raise TimeoutError(f"a peer did not answer within {timeout} s")
        succeeded, value = self._connection.recv()
        if not succeeded:
            raise AssertionError(f"a peer raised:\n{value}")
        return value

    def call(self, function: Callable[..., Any], *arguments: Any) -> Any:
        self.send(function, *arguments)
        return self.receive()

    def close(self) -> None:
        """Kills the process. Its children exit with it; those that a test left stopped are resumed so that they can."""
        atexit.unregister(self.close)
        if self.process.is_alive():
            below: list[psutil.Process] = []
            with contextlib.suppress(psutil.NoSuchProcess):  # a peer that failed to start exits by itself
                below = psutil.Process(self.process.pid).children(recursive=True)
            self.process.kill()
            for each in below:
                with contextlib.suppress(psutil.NoSuchProcess):
                    each.resume()
        self.process.join(timeout=10.0)
        self._connection.close()


class RemotePeerGroup(Sequence[RemotePeer]):
    """Several RemotePeers. Leaving the context closes them."""

    def __init__(self, peers: Sequence[RemotePeer]) -> None:
        self._peers = list(peers)

    def __getitem__(self, index: Any) -> Any:
        return self._peers[index]

    def __len__(self) -> int:
        return len(self._peers)

    def call_all(self, function: Callable[..., Any], *arguments: Any) -> list[Any]:
        """Runs a function on all peers in parallel."""
        for peer in self._peers:
            peer.send(function, *arguments)
        return self._receive_all()

    def call_with_per_peer_argument(self, function: Callable[..., Any], arguments: Sequence[Any]) -> list[Any]:
        """Runs a function on all peers in parallel, each with its own argument."""
        for peer, argument in zip(self._peers, arguments, strict=True):
            peer.send(function, argument)
        return self._receive_all()

    def _receive_all(self) -> list[Any]:
        """Returns every peer's answer. It reads all before raising, or the next call would get stale answers."""
        answers: list[Any] = []
        errors: list[Exception] = []
        for peer in self._peers:
            try:
                answers.append(peer.receive())
            except (AssertionError, EOFError, OSError) as error:
                errors.append(error)
        if errors:
            raise errors[0]
        return answers

    def __enter__(self) -> RemotePeerGroup:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for peer in self._peers:
            peer.close()


def _serve(connection: Connection, build: Callable[..., Any], arguments: tuple[Any, ...], start_method: str) -> None:
    multiprocessing.set_start_method(start_method, force=True)
    try:
        target = build(*arguments)
        connection.send((True, None))
    except Exception:
        connection.send((False, traceback.format_exc()))
        return
    while True:
        try:
            function, arguments = connection.recv()
        except (EOFError, ConnectionError):  # the caller has exited
            return
        try:
            answer = (True, function(target, *arguments))
        except Exception:
            answer = (False, traceback.format_exc())
        connection.send(answer)


class GossipPeer:
    """A real peer whose model is one vector. It requires tokens if the environment holds a secret."""

    matrix_width = 1  # low-rank rounds see the vector as rows of this length

    def __init__(self, config: Config, peer_index: int, size: int, initial_peers: Sequence[str]) -> None:
        torch.set_num_threads(1)  # as in an actor; idle threads of several peers would spin on the same cores
        swarm_settings = SwarmSettings.from_config(config, run_id="test", has_driver=True)
        listen, place = ListenOptions(secret=read_secret(None)), PeerSlot(swarm_settings, peer_index)
        self.network = NetworkClient(config, listen=listen, initial_peers=initial_peers, place=place)
        data = self.data_digest(peer_index)
        shapes = ((size // self.matrix_width, self.matrix_width),)
        self.network.open(StateShape(size=size, num_parameters=size, tensor_shapes=shapes), data=data)
        self.engine = GossipEngine(config, self.network)
        self.state = VectorState(torch.zeros(size))
        self.engine.attach(self.state)
        self.step = 0

    def data_digest(self, peer_index: int) -> str:
        """Returns the digest of a peer's training samples."""
        return "test"

    def multiaddrs(self) -> list[str]:
        return list(self.network.identity.multiaddrs)

    def join(self) -> int:
        return len(self.engine.join(num_initial_peers=self.engine.swarm.num_peers).members)

    def set_values(self, values: torch.Tensor) -> None:
        self.state.values = values.clone()

    def get_values(self) -> torch.Tensor:
        return self.state.values.clone()

    def run_round(self) -> RoundReport:
        """Runs one blocking round."""
        self.step += self.engine.gossip.interval_steps_or_default
        (report,) = self.engine.after_step(self.step)
        return report

    def shutdown(self) -> None:
        """Leaves the swarm and ends the peer's other processes."""
        self.engine.shutdown()


def start_swarm(
    config: Config,
    size: int,
    *,
    build: Callable[..., GossipPeer] = GossipPeer,
    start_method: Literal["fork", "spawn"] = "fork",
) -> RemotePeerGroup:
    """Starts `swarm.num_peers` peers in parallel and waits until they have joined.

    Args:
        size: elements of each peer's vector.
        build: GossipPeer, or a subclass that takes the same arguments.
        start_method: see RemotePeer.
    """
    started: list[RemotePeer] = []
    try:
        initial_peers: list[str] = []
        for index in range(config.swarm.num_peers):
            started.append(RemotePeer(build, config, index, size, initial_peers, start_method=start_method))
            if index == 0:
                started[0].receive(START_S)
                initial_peers = started[0].call(GossipPeer.multiaddrs)
        for peer in started[1:]:
            peer.receive(START_S)
        peers = RemotePeerGroup(started)
        assert peers.call_all(GossipPeer.join) == [config.swarm.num_peers] * config.swarm.num_peers
    except BaseException:
        for peer in started:
            peer.close()
        raise
    return peers
