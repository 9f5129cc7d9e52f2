"""A peer whose training is a loop of the user's own, under a driver. Knows nothing of Ray.

The loop runs in a thread; what it reports, and what its rounds come to, goes to the driver as of any other peer.
"""

from __future__ import annotations

import inspect
import os
import socket
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace

import torch

from ray_gossip.causes import Cause, Code, describe
from ray_gossip.checkpoints.writer import Resumed, Saving
from ray_gossip.config import Config
from ray_gossip.errors import UserError, one_line
from ray_gossip.factory import Factories, find, loop_arguments
from ray_gossip.gossip.identity import Founder, Listen
from ray_gossip.gossip.network import Network
from ray_gossip.loop.session import Session, Stopped, within
from ray_gossip.records import PeerFinished, PeerLeft, PeerStarted, Record
from ray_gossip.resources import pid_namespace
from ray_gossip.tensor_memory import copied
from ray_gossip.training.device import reserved_device
from ray_gossip.training.saved_state import in_pieces
from ray_gossip.usage import Meter

_POLL_S = 0.05
INSTEAD_OF_RAY_TRAIN = (
    "in a loop that has joined, call peer.report for ray.train.report, peer.rank and peer.world_size for get_context, "
    "peer.resumed for get_checkpoint, peer.shard_of for get_dataset_shard, peer.device for get_device, "
    "peer.sampler for prepare_data_loader, and join for prepare_model"
)


class LoopWorker:
    """A peer's place in a swarm, and the loop that takes it.

    Args:
        initial_peers: asked for the multiaddrs to dial when this process is ready; empty founds a swarm.
        founder: its place in the swarm.
        node: peers with the same node share a machine.
        factories: the loop, where it was handed over instead of named in the config.
        checkpoints: where this peer saves itself, when its loop does; None: nowhere.
        resumed: from what of them it goes on; None: it begins.
    """

    def __init__(
        self,
        config: Config,
        *,
        listen: Listen,
        initial_peers: Callable[[], Sequence[str]],
        founder: Founder,
        node: str,
        factories: Factories,
        checkpoints: str | None = None,
        resumed: Resumed | None = None,
    ) -> None:
        self._config = config
        self._name = config.train.loop or ""
        self._loop = factories.loop or find("train.loop", self._name)
        self._argument = dict(config.train.loop_args) if factories.loop_config is None else factories.loop_config
        network = Network(config, listen=listen, initial_peers=initial_peers(), place=founder.place(config))
        device = reserved_device(config.swarm.gpus_per_peer)
        self._saving = Saving(checkpoints, every_steps=config.checkpoint.every_steps, peer_index=founder.peer_index)
        self._session = Session(
            config,
            network=network,
            founders=config.swarm.num_peers,
            device=device,
            node=node,
            samples=founder.samples,
            saving=self._saving,
            resumed=resumed,
        )
        reserved = torch.cuda.max_memory_reserved if device.type == "cuda" else None
        self._meter = Meter(network_pid=lambda: network.pid, place=checkpoints, device_bytes=reserved)
        self._error: BaseException | None = None
        self._is_introduced = self._leaves = False

    def started(self) -> PeerStarted:
        """That this process is ready; the loop has not begun, and there is no model yet."""
        device = self._session.device
        name = f"{device} ({torch.cuda.get_device_name(device)})" if device.type == "cuda" else "cpu"
        return PeerStarted(
            peer_index=self._session.peer_index,
            wall_time=time.time(),
            peer_id=self._session.network.identity.peer_id,
            multiaddrs=self.multiaddrs(),
            pid=os.getpid(),
            node=socket.gethostname(),
            device=name,
            num_parameters=0,
            num_samples=0,
            incarnation=self._session.network.identity.place.incarnation,
            samples=self._session.samples,
            pid_namespace=pid_namespace(),
        )

    def multiaddrs(self) -> tuple[str, ...]:
        return self._session.network.identity.multiaddrs

    def run(self, *, founders: int) -> Iterator[list[Record]]:
        """Run the loop to its end; yields what happened every `train.report_s` seconds.

        Raises:
            UserError: the loop never joined.
            BaseException: what the loop raises.
        """
        session = self._session
        session.founders = founders  # those that came up
        thread = threading.Thread(target=self._run_loop, name="train loop", daemon=True)
        thread.start()
        reported = started = time.monotonic()
        while thread.is_alive():
            thread.join(_POLL_S)
            if time.monotonic() - reported >= self._config.report_every_s(reported - started):
                reported = time.monotonic()
                yield self._taken()
        self._saving.finish()
        yield self._taken()
        if self._leaves:
            self.shutdown()
            step = session.peer.local_step if session.peer is not None else 0
            yield [PeerLeft(peer_index=session.peer_index, wall_time=time.time(), local_step=step)]
            return
        if self._error is not None and not isinstance(self._error, Stopped):
            raise self._error

    def agree(self, mark: int | None = None) -> None:
        """See `Peer.agree`. A loop can be saved that has called `checkpoint` after its last step."""
        session = self._session
        if mark is not None and session.peer is not None and session.state_step == session.peer.local_step:
            session.save(mark)
        session.may_end.set()

    def begin_without(self, peer_index: int) -> None:
        """See `Peer.begin_without`."""
        self._session.network.lost_founders |= {peer_index}

    def save(self, mark: int, *, is_last: bool = False) -> None:
        """Ask for this peer's part of a checkpoint at the loop's next `checkpoint`. The rest is as of a `Peer`."""
        (self._saving.ask_last if is_last else self._session.save)(mark)

    def stop(self, *, saves: bool = False) -> int:
        """Ask the loop to end at its next `step` or `report`; returns the local step past which this peer saves itself
        no more by itself. From any thread.

        Args:
            saves: where it saves itself, it ends at its next `checkpoint` instead, if that comes within a quarter of
                `swarm.stop_s`, and waits there for a last `save`.
        """
        self._session.stop(saves_within_s=self._config.swarm.stop_s / 4 if saves else 0.0)
        return self._session.peer.local_step if self._session.peer is not None else 0

    def leave(self) -> None:
        """Ask the loop to end at its next `step` or `report`, and to leave its swarm. From any thread."""
        self._leaves = True
        self.stop()

    def model(self) -> Iterator[bytes]:
        """The model's state_dict as `torch.save` writes it, piece by piece: as it was after the final rounds, if this
        peer has kept that; else as the loop has left it."""
        session = self._session
        return in_pieces(session.merged or copied(session.peer.model.state_dict()))

    def snapshot(self) -> bytes:
        raise UserError("a loop of one's own has no snapshot")

    def shutdown(self) -> None:
        """Leave the swarm and end every process of this peer."""
        self.stop()
        if self._session.peer is not None:
            self._session.peer.leave(agree=False)  # which ends the network, unless it has left already
        else:
            self._session.network.end()

    def _run_loop(self) -> None:
        session = self._session
        try:
            with within(session):
                self._call_loop()
                if session.peer is None:
                    raise UserError("train.loop ended without ray_gossip.join(model): nothing was averaged")
                self._finish()
        except BaseException as error:  # of another thread: `run` raises it
            self._error = error
            if session.peer is not None and session.peer.final is not None and not isinstance(error, Stopped):
                session.say(f"its training is done and its model is kept; after that its script raised {_told(error)}")
                self._finish()
                self._error = None

    def _call_loop(self) -> None:
        try:
            self._loop(*loop_arguments("train.loop", self._name, inspect.signature(self._loop), self._argument))
        except SystemExit as end:  # else Ray takes it for the end of the process
            if end.code not in (None, 0):
                raise UserError(f"the loop called sys.exit({end.code!r})") from end
        except Exception as error:
            if is_of_ray_train(error):
                raise UserError(f"{one_line(str(error)).partition('. ')[0]}; {INSTEAD_OF_RAY_TRAIN}") from error
            raise

    def _finish(self) -> None:
        """The final rounds, unless the loop has left by itself, and what it ends with."""
        session, peer = self._session, self._session.peer
        peer.leave()
        final = peer.final
        if final is not None and final.silent:
            session.say(final.lacking)
        causes = final.causes if final is not None else (Cause(Code.LEFT_BY_ITSELF),)
        session.records.put(
            PeerFinished(
                peer_index=session.peer_index,
                wall_time=time.time(),
                local_step=peer.local_step,
                samples=session.samples + peer.samples,
                train_s=peer.train_s,
                bytes_sent=peer.bytes_sent,
                final_outcome=final.outcome if final is not None else "alone",
                final_cause=describe(causes),
                final_causes=causes,
                sketch=final.sketch if final is not None else (),
            )
        )

    def _taken(self) -> list[Record]:
        session, records = self._session, list[Record]()
        if session.peer is not None and session.peer.has_begun and not self._is_introduced:
            self._is_introduced = True
            averaged = session.peer.averaged
            records.append(
                replace(
                    self.started(),
                    local_step=session.peer.began_at_step,
                    num_parameters=sum(parameter.numel() for parameter in session.peer.model.parameters()),
                    averaged_bytes=4 * averaged.size,
                    averaged=averaged.tensors() if session.peer_index == 0 else (),
                )
            )
        num_waiting = session.records.qsize()
        progress = session.peer.progress() if session.peer is not None else []
        records += progress  # before the end, which may be among those that wait
        records += [session.records.get_nowait() for _ in range(num_waiting)]
        if session.peer is not None and session.peer.has_begun:
            records += self._meter.take(peer_index=session.peer_index, local_step=session.peer.local_step)
        return [*records, *self._saving.told()]


def is_of_ray_train(error: Exception) -> bool:
    """Whether a function of Ray Train has raised this: outside of Ray Train's own workers, they do."""
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    return bool(frames) and str(frames[-1].f_globals.get("__name__")).startswith("ray.train.")


def _told(error: BaseException) -> str:
    return one_line(f"{type(error).__name__}: {error}".rstrip(": "))
