"""One peer: local steps, rounds, reports. A trainer and an engine side by side; knows nothing of Ray."""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any, Literal

import torch
from torch import Tensor

from ray_gossip import data, models
from ray_gossip.checkpoints.writer import Resumed, Saving
from ray_gossip.config import Config
from ray_gossip.data import Dataset
from ray_gossip.errors import ConfigError
from ray_gossip.factory import NAMED, Factories
from ray_gossip.gossip.engine import GossipEngine
from ray_gossip.gossip.identity import Founder, Listen
from ray_gossip.gossip.network import Network
from ray_gossip.gossip.protocols import Engine, StateShape
from ray_gossip.peer import reports
from ray_gossip.peer.restoring import Restoring, go_on, snapshot_of, take_up
from ray_gossip.records import Notice, PeerLeft, PeerStarted, Progress, Record, Statistics
from ray_gossip.training.device import reserved_device
from ray_gossip.training.modes import has_modes
from ray_gossip.training.optimizer import build_optimizer
from ray_gossip.training.saved_state import in_pieces, seed_random_numbers, whole_state
from ray_gossip.training.trainer import Trainer, averaged_state


class Dealing:
    """The samples as they are dealt to `peers`: a pure function of these, the config and the seed.

    Args:
        founders: peers that begin the swarm.
    """

    def __init__(self, config: Config, dataset: Dataset, *, peer_index: int, founders: int) -> None:
        self._config, self._labels, self._peer_index = config, dataset.train_labels, peer_index
        self.peers = tuple(sorted({*range(founders), peer_index}))  # until the engine knows better

    def shard(self) -> Tensor:
        """This peer's, [num_samples] int64."""
        shards = data.deal(self._labels, len(self.peers), config=self._config.data, seed=self._config.seed)
        return shards[self.peers.index(self._peer_index)]

    def changes_to(self, peers: tuple[int, ...] | None) -> bool:
        """Deal to these from now on; returns whether that makes a difference."""
        if peers is None or peers == self.peers or self._peer_index not in peers:
            return False
        self.peers = peers
        return True


class Turns:
    """Turns alternate: one lock alone would mostly be given back to the loop, which has just let it go."""

    def __init__(self) -> None:
        self._turn, self._waiting = threading.Lock(), threading.Lock()

    @contextlib.contextmanager
    def mine(self) -> Iterator[None]:
        """No other thread changes or reads the state meanwhile."""
        with self._waiting:
            self._turn.acquire()
        try:
            yield
        finally:
            self._turn.release()


def build_engine(config: Config, network: Network, *, data: str) -> Engine:
    """Attached to no trainer yet.

    Args:
        data: digest of the data set on which this peer trains.
    """
    engine = GossipEngine(config, network, network.identity, data=data)
    if config.engine == "gossip":
        return engine
    from ray_gossip.hive.optimizer_engine import HivemindEngine

    return HivemindEngine(config, engine, network.identity)


_LEAVE_S = 2.0  # longest that a peer which leaves waits for its round


class Peer:
    """A member of the swarm: a trainer and its network process, ready to run.

    With engine=hivemind, build it on the main thread, and before CUDA is used: hivemind forks this process.

    Args:
        listen: where others can dial it.
        initial_peers: asked for the multiaddrs to dial only when everything else is ready; empty founds a swarm.
        founder: its place in a swarm that begins; None: it joins one that runs.
        node: peers with the same node share a machine.
        factories: the user's own model and data, where they were handed over instead of named in the config.
        start: a snapshot to go on from, the same for all founders, or its own if it comes from another node; None:
            begin with a new model, or with that of the swarm that it joins.
        checkpoints: where this peer saves itself; None: nowhere.
        resumed: from what of them it goes on; None: it begins.

    Raises:
        ConfigError: it does not fit into the swarm that it joins.
        SwarmError: it cannot listen, or finds no swarm.
    """

    def __init__(
        self,
        config: Config,
        *,
        listen: Listen,
        initial_peers: Callable[[], Sequence[str]],
        founder: Founder | None,
        node: str = "",
        factories: Factories = NAMED,
        start: bytes | None = None,
        checkpoints: str | None = None,
        resumed: Resumed | None = None,
    ) -> None:
        if start is not None and config.engine == "hivemind":
            raise ConfigError("engine=hivemind cannot go on from a snapshot; use engine=gossip")
        self.config = config
        self._stopping, self._may_end = threading.Event(), threading.Event()
        self._turns, self._leaves, self._saves_within_s = Turns(), False, 0.0
        self._dataset = dataset = data.load(config.data, factory=factories.data)
        model = models.build(config.model, **dataset.shapes, seed=config.seed, factory=factories.model)
        is_new = founder is not None and not founder.incarnation and start is None and resumed is None
        if is_new and config.model.weights is not None:  # others get the swarm's model, or that of a checkpoint
            models.load_weights(model, config.model.weights)
        optimizer = build_optimizer(config.optimizer, model)
        averaged = averaged_state(config, model, optimizer[0])
        if config.engine == "hivemind" and torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
            raise ConfigError(
                "data.factory or model.factory has used CUDA before engine=hivemind forks: leave all on the CPU"
            )
        self._network = Network(
            config,
            listen=listen,
            initial_peers=initial_peers(),
            place=founder.place(config) if founder else None,
        )
        self.peer_index, self.swarm_settings = self._network.identity.peer_index, self._network.identity.swarm_settings
        try:
            self._network.open(StateShape.of(averaged), node=node, data=dataset.digest())
            self.engine = build_engine(config, self._network, data=dataset.digest())
        except BaseException:
            self._network.end()
            raise
        self._finished = False
        self._joins_running = founder is None or (founder.incarnation > 0 and not founder.begins_again)
        self._dealing = Dealing(config, dataset, peer_index=self.peer_index, founders=self.swarm_settings.num_peers)
        shard = self._dealing.shard()
        self._class_counts = data.class_counts(dataset.train_labels[shard], num_classes=dataset.num_classes)
        device = reserved_device(config.swarm.gpus_per_peer)
        self.trainer = Trainer(config, model=model, dataset=dataset, shard=shard, device=device, optimizer=optimizer)
        self._meter = reports.meter(self._network, place=checkpoints, device=device)
        if start is not None:
            found = take_up(self.trainer, start)
            if founder is not None and founder.incarnation:  # its own, of the process before this one
                self._network.keep(found["kept"])
                self._network.first_round = found["round"] + 1
        elif founder is not None and resumed is None:
            self.trainer.batches.skip(founder.samples)
        self._goes_on = resumed is not None or (founder is not None and founder.begins_again)
        mark = resumed.mark if resumed is not None else 0
        seed_random_numbers(config.seed, self.peer_index, self._network.identity.place.incarnation, mark)
        if resumed is not None:
            go_on(self.trainer, self._network, resumed, dealt_to=self._dealing.peers)
        self._own_step = self.trainer.local_step if start is not None else None  # at which it has the swarm's model
        self._samples_before = self.trainer.samples
        self._saving = Saving(checkpoints, every_steps=config.checkpoint.every_steps, peer_index=self.peer_index)
        self._restoring = Restoring(config, self.trainer, self.engine)
        self.engine.attach(self.trainer)

    def started(self) -> PeerStarted:
        """What this peer is, and where."""
        return reports.started(
            self.trainer, self._network.identity, class_counts=self._class_counts, samples=self._samples_before
        )

    def multiaddrs(self) -> tuple[str, ...]:
        """Where other peers can dial this one."""
        return self._network.identity.multiaddrs

    def run(self, *, founders: int) -> Iterator[list[Record]]:
        """Train until `train.local_steps` or `stop()`; yields what happened every `train.report_s` seconds, also in
        peers that joined by themselves and report through this one.

        Ends with the final rounds, unless it was stopped.

        Args:
            founders: peers, this one included, that begin together: the first step waits for them. Of no meaning to a
                peer that joins a running swarm: it goes on at the local step at which the others are.
        """
        config, trainer = self.config, self.trainer
        if self._joins_running:
            trainer.skip_to(self.engine.join_running(own_step=self._own_step))
        else:
            self.engine.join(founders=founders, local_step=trainer.local_step, has_taken_over=self._goes_on)
        if self._network.identity.place.incarnation:
            yield [self.started()]
        trainer.take_progress()  # keeps the wait for the others out of the first rate
        records: list[Record] = [*reports.told(reports.device_notices(config, trainer.device), self.peer_index)]
        records += self._deal_anew()
        bytes_sent, started, reported = 0, time.monotonic(), float("-inf")
        while trainer.local_step < config.train.local_steps and not self._stopping.is_set():
            with self._turns.mine():
                ended = self._restoring.step()
                if not self._stopping.is_set():
                    self._saving.after_step(trainer.local_step, self._whole_state)
            records += self._told()
            for report in ended:
                bytes_sent += report.bytes_sent
                records += [report, *self._deal_anew()]
            last = trainer.local_step == config.train.local_steps
            if trainer.local_step % config.train.eval_every == 0 and not last:
                yield records
                yield from self._evaluate("peer")
                records = []
            if time.monotonic() - reported >= config.report_every_s(reported - started) or last:
                reported = time.monotonic()
                progress = self._progress()
                with self._turns.mine():
                    ended = self._restoring.look_at(progress)
                bytes_sent += sum(report.bytes_sent for report in ended)
                usage = self._meter.take(peer_index=self.peer_index, local_step=trainer.local_step)
                records += [progress, *ended, *usage, *self._saving.told(), *self.engine.external_records()]
                yield records
                records = []
        train_s = time.monotonic() - started
        if not self._stopping.is_set():
            with self._turns.mine():
                ended = self.engine.finish_round(trainer.local_step, within_s=math.inf)
            bytes_sent += sum(report.bytes_sent for report in ended)
            yield [*records, *ended]
            yield from self._evaluate("peer")
            yield [reports.done(trainer, self.peer_index)]
            records = []
            for _ in self.engine.rest(trainer.local_step, self._may_end):
                self._saving.after_step(trainer.local_step, self._whole_state)
                told = [*self._told(), *self._saving.told()]
                usage = self._meter.take(peer_index=self.peer_index, local_step=trainer.local_step)
                if said := [*told, *usage, *self.engine.external_records()]:
                    yield said
        if self._leaves:
            yield [*records, *self._leave(), *self._told()]
            return
        if self._stopping.is_set():
            yield [*records, *([self._progress()] if trainer.has_progress else [])]
            self._saving.last(self._whole_state, within_s=self._saves_within_s)
            yield list(self._saving.told())
            return
        self._saving.after_step(trainer.local_step, self._whole_state)
        with self._turns.mine():
            final = self.engine.finish(trainer.local_step)
            batch_norm = trainer.finish_statistics() if final.agreed else "none"
        bytes_sent += final.bytes_sent + sum(report.bytes_sent for report in final.reports)
        finished = reports.finished(trainer, self.peer_index, final, train_s=train_s, bytes_sent=bytes_sent)
        yield [*final.reports]
        if final.agreed:
            yield from self._evaluate("merged", batch_norm=batch_norm)
        if final.silent and not self.swarm_settings.has_driver:
            self.engine.notices.append(Notice.now(final.lacking))
        self._finished = True
        self._saving.finish()
        yield [*self._told(), *self._saving.told(), finished, *self.engine.external_records()]

    @property
    def is_finished(self) -> bool:
        """It has done all its local steps and the final rounds."""
        return self._finished

    def save(self, mark: int, *, is_last: bool = False) -> None:
        """Ask for this peer's part of a checkpoint, after the present local step. From any thread.

        Args:
            is_last: what a peer that was asked to stop and save itself waits for.
        """
        (self._saving.ask_last if is_last else self._saving.ask)(mark)

    def agree(self, mark: int | None = None) -> None:
        """All others are done as well: the final rounds begin. From any thread.

        Args:
            mark: of the checkpoint for which this peer saves itself before; None: it does not.
        """
        if mark is not None:
            self._saving.ask(mark)
        self._may_end.set()

    def begin_without(self, peer_index: int) -> None:
        """Wait no longer for this founder, which is lost. From any thread."""
        self._network.lost_founders |= {peer_index}

    def stop(self, *, saves: bool = False) -> int:
        """Ask `run()` to end after the present local step; returns the local step past which this peer saves itself no
        more by itself. From any thread.

        Args:
            saves: it waits then for a last `save`, for a quarter of `swarm.stop_s` at most.
        """
        self._saves_within_s = self.config.swarm.stop_s / 4 if saves else 0.0
        self._network.is_leaving = True
        self._stopping.set()
        self._may_end.set()
        return self.trainer.local_step

    def leave(self) -> None:
        """Ask `run()` to end after the present local step, and to leave the swarm, which goes on. From any thread."""
        self._leaves = True
        self.stop()

    def model(self) -> Iterator[bytes]:
        """The model's state_dict as `torch.save` writes it, piece by piece."""
        return in_pieces(self.trainer.model_state())

    def snapshot(self) -> bytes:
        """What other peers can `start` from: this peer's model, its optimizer's memory and its local step, as they are
        between two local steps. From any thread, before `run`, during it, and after it; waits for the present local
        step, and in the end for the final rounds.

        It stands for the whole swarm, whose peers differ a little between two rounds: as it does for a joining peer.
        What averaging remembers, such as outer momentum, is in it for this peer's own next process."""
        with self._turns.mine():
            return snapshot_of(self.trainer, kept=self._network.kept.clone(), round=self._network.round)

    def shutdown(self) -> None:
        """Leave the swarm and end every process of this peer."""
        self.stop()
        self.engine.shutdown()

    def _leave(self) -> list[Record]:
        """Nothing is lost of what this peer has seen: the round in flight is waited for, if it ends soon."""
        with self._turns.mine():
            ended = self.engine.finish_round(self.trainer.local_step, within_s=_LEAVE_S)
        self.engine.shutdown()
        progress = [self._progress()] if self.trainer.has_progress else []
        left = PeerLeft(peer_index=self.peer_index, wall_time=time.time(), local_step=self.trainer.local_step)
        return [*ended, *progress, left]

    def _whole_state(self) -> dict[str, Any]:
        own = {"dealt_to": list(self._dealing.peers), "round": self._network.round}
        return whole_state(self.trainer, kept=self._network.kept) | own

    def _deal_anew(self) -> list[Record]:
        """Take another shard if the swarm has grown or shrunk, so that every sample is still seen."""
        if not self._dealing.changes_to(self.engine.members):
            return []
        peers = self._dealing.peers
        self.trainer.take_shard(self._dealing.shard())
        self._restoring.spikes.begin_anew()
        told = f"the samples are dealt anew, to {len(peers)} peers: {self.trainer.num_samples:,} here"
        return [*reports.told([told] if self.peer_index == peers[0] else [], self.peer_index)]  # one says it for all

    def _told(self) -> Iterator[Notice]:
        """What trainer and engine have to say to the user since the last call."""
        yield from reports.told(self.trainer.notices, self.peer_index)
        while self.engine.notices:
            yield replace(self.engine.notices.pop(0), peer_index=self.peer_index)

    def _progress(self) -> Progress:
        has_loss = self.trainer.has_progress  # none, when the model was taken over just now
        progress = self.trainer.take_progress()._asdict() | ({} if has_loss else {"loss": None})
        return Progress(peer_index=self.peer_index, wall_time=time.time(), **progress)

    def _evaluate(self, model: Literal["peer", "merged"], *, batch_norm: Statistics = "none") -> Iterator[list[Record]]:
        """The result, and before it how far the evaluation is, if it takes long."""
        # a schedule-free optimizer moves the parameters for it: no other thread may read them meanwhile
        with self._turns.mine() if has_modes(self.trainer.optimizer) else contextlib.nullcontext():
            for record in reports.evaluation(self.trainer, self.peer_index, model=model, batch_norm=batch_norm):
                yield [record]
