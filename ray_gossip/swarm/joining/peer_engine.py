"""What an engine does as a member of its swarm, whether its rounds carry weights or gradients."""

from __future__ import annotations

import contextlib
import math
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from dataclasses import replace

from ray_gossip.config.gossip import WorkShare
from ray_gossip.config.schema import Config
from ray_gossip.errors import SwarmError
from ray_gossip.events.notifier import Notifier
from ray_gossip.events.records import Record, RoundReport
from ray_gossip.state.training_state import TrainingState
from ray_gossip.state.weight_loads import WeightLoads
from ray_gossip.swarm.codec.reference import BasisSource
from ray_gossip.swarm.codec.round_result import FinalResult, RoundResult
from ray_gossip.swarm.joining.averaging_state import AveragingState
from ray_gossip.swarm.joining.joiner import SwarmJoiner
from ray_gossip.swarm.joining.snapshot import Snapshot
from ray_gossip.swarm.link.commands import Commands
from ray_gossip.swarm.link.external_records import pack_record
from ray_gossip.swarm.link.ipc import StateTransfer
from ray_gossip.swarm.link.network_client import TIMEOUTS, CallInterruptedError, NetworkClient
from ray_gossip.swarm.pacing.training_time import TrainingTime
from ray_gossip.swarm.protocol.members import (
    LOADED_GENERATION,
    NO_VERSION,
    FinalWorth,
    MembershipView,
    ReferenceVersion,
    Roster,
)

LEAVE_S = 3.0  # to announce a departure
_IDLE_POLL_S = 1.0  # how often a peer that has finished checks for requests of its model


class PeerEngine(ABC):
    """Follows the members, shares the model, takes the final average and leaves. A subclass runs the rounds.

    Args:
        network: already opened for the shape of the state.

    Attributes:
        is_work_left: of the shared work, when this peer has finished. None if the peers share none.
        is_round_sampled: returns whether a round will be reported in full, and so needs sketches of the parameters.
        weight_loads: set for a user's loop, which may load weights at any time.
        first_step: the local step at which training starts. A peer that takes over a saved model takes its step too.
        count_collectives: returns how many collectives with other peers the script has begun, or None if it can run
            none. It must be safe in any thread.
    """

    def __init__(self, config: Config, network: NetworkClient, snapshot: Snapshot) -> None:
        self.gossip = config.gossip
        self.swarm = config.swarm
        self.peer_index = network.identity.peer_index
        self.network = network
        self.notices = network.notices
        self._notifier = Notifier(network.notices.append)
        self._swarm_settings = network.identity.swarm_settings

        self.snapshot = snapshot
        self.joiner = SwarmJoiner(network, snapshot, self._on_model, config)

        self.roster: Roster | None = None  # confirmed by two rounds in a row; None until the peer has joined
        self._last_roster = Roster()
        self._confirmed_view: MembershipView | None = None  # `roster` is up to date while this is the view
        self._is_external = False
        self._external_records: Future[list[Record]] | None = None

        self.is_work_left: bool | None = None
        self.is_round_sampled: Callable[[int], bool] = lambda round: True
        self.weight_loads: WeightLoads | None = None
        self.first_step = 0
        self.count_collectives: Callable[[], int | None] = lambda: None

    @property
    def peers_with_data_shard(self) -> tuple[int, ...] | None:
        return None if self.roster is None else self.roster.with_shard

    @property
    def generation(self) -> int:
        """The number that the loop has last given to the weights, or 0."""
        return max(LOADED_GENERATION, self.network.own_member.generation)

    @property
    def final_wait_s(self) -> float:
        """How long the final average waits for members that still train.

        After a fault, a member with equal steps may be far behind. Rounds would wait for it, so by default this does.
        """
        others = [member for member in self.network.view.training if member.peer_index != self.peer_index]
        is_default = "final_s" not in self.swarm.model_fields_set and not self._swarm_settings.has_driver
        if is_default and any(member.is_awaited for member in others):
            return max(self.swarm.final_s, self.gossip.max_pause_s)
        return self.swarm.final_s

    def join_and_load_model(self, *, num_initial_peers: int) -> int:
        """Joins a swarm that is running or about to start, and loads its model in both cases.

        Returns:
            The swarm's local step.

        Raises:
            SwarmError: see `join_running_swarm`.
        """
        if self.joiner.has_swarm_begun():
            return self.join_running_swarm()
        local_step = self.joiner.download_from_any_peer()
        if self.joiner.has_swarm_begun():  # during the download
            return self.join_running_swarm(own_step=local_step)
        self.join(num_initial_peers=num_initial_peers, local_step=local_step, has_swarm_model=True)
        return self.first_step

    def wait_for_driver_peers(self, local_step: int, over: threading.Event) -> Iterator[None]:
        """Waits until all peers of the driver have finished, which `over` says. Yields regularly meanwhile.

        They hold their GPUs until then anyway, so the wait is free. Without it, the final average would leave out every
        peer that is slower by more than `swarm.final_s`.
        """
        if not self._swarm_settings.has_driver or self.peer_index >= self._swarm_settings.num_peers:
            return
        if self.network.pending_round is None:  # a round in flight keeps its message in the snapshot's memory
            self.snapshot.capture(local_step)
        self._announce_end(local_step)
        while not over.is_set():
            self.network.restart_if_dead_or_hung()
            self.snapshot.serve_model_requests(local_step)
            yield
            over.wait(_IDLE_POLL_S)

    def _announce_end(self, local_step: int) -> None:
        """Tells the swarm that this peer takes no further part in rounds. A new network process does that too."""
        self.network.call(Commands.record_progress, local_step=local_step)
        self.network.update_record(is_done=True)

    def _run_final_average(self, local_step: int) -> FinalResult:
        """Runs the final average, and repeats it if the network process dies: the others wait for the new process."""
        deadline = time.monotonic() + self.final_wait_s
        worth = self.final_worth(local_step)
        had_others = len(self.network.view.present) > 1
        # A driver's peers have waited for each other, so whoever still trains is a guest.
        is_of_driver = self._swarm_settings.has_driver and self.peer_index < self._swarm_settings.num_peers
        is_work_left = False if is_of_driver else self.is_work_left
        self._announce_end(local_step)
        while True:
            self.network.wait_for_restart(self.swarm.start_s)
            wait_s = max(_IDLE_POLL_S, deadline - time.monotonic())
            reference, basis = self._write_final_reference(local_step)
            with contextlib.suppress(CallInterruptedError):  # too many restarts raise SwarmError
                averaging = self.network.call(
                    Commands.final_average,
                    wait_s=wait_s,
                    is_work_left=is_work_left,
                    worth=worth,
                    reference=reference,
                    basis=basis,
                )
                final = self.network.wait(averaging)
                return replace(final, agreed=final.has_mean or (final.agreed and not had_others))

    def _report_dropped_training(self, trained: TrainingTime, final: FinalResult) -> None:
        """Says all that this peer has dropped by the end of the final average."""
        if self.peer_index in final.outdated_peers:
            finished = {member.peer_index for member in self.network.view.members if member.mean}
            trained.drop(present=(finished - final.outdated_peers.keys()).__contains__)
        trained.report_dropped()

    def send_to_driver(self, records: Sequence[Record], *, wait_s: float = 0.0) -> None:
        """Forwards the records of an external peer to the driver. Waits at most `wait_s` for the delivery."""
        if self._is_external and self._swarm_settings.has_driver and records:
            *_, last = [self.network.call(Commands.send_to_driver, record=pack_record(record)) for record in records]
            with contextlib.suppress(*TIMEOUTS, SwarmError):
                last.result(timeout=wait_s)

    def take_external_records(self) -> list[Record]:
        """Returns the records that external peers had sent by the previous call. Never blocks."""
        previous = self._external_records
        if previous is not None and not previous.done():
            return []
        self._external_records = self.network.call(Commands.take_external_records)
        try:
            return [] if previous is None else previous.result()
        except CallInterruptedError:
            return []

    def shutdown(self) -> None:
        """Announces the departure and ends the network process."""
        with contextlib.suppress(*TIMEOUTS, SwarmError):  # if it has died, the others find that out
            self.network.call(Commands.leave).result(timeout=LEAVE_S)
        self.network.shutdown()

    def wait_for_round(self) -> None:
        """Gives groupmates a moment to get this peer's last message, before it leaves without the final average."""
        if self.network.pending_round is not None:
            self.network.pending_round.wait(LEAVE_S)

    def _start_roster(self) -> None:
        self.roster = self._last_roster = Roster.from_members(self.network.view.present)
        self._confirmed_view = None

    def _update_roster(self, result: RoundResult) -> None:
        """Accepts a change of members once two rounds in a row show it, because one view may be incomplete.

        An isolated peer keeps its roster, so its shard stays the same.
        """
        if (view := self.network.view) is self._confirmed_view:
            return
        # The others take over the shard of an unlinked member, whose training they never get.
        unlinked = view.unlinked - {self.network.identity.peer_id}
        present = [member for member in view.present if member.peer_id not in unlinked]

        # A replacement keeps its predecessor's shard even before its first round.
        roster = Roster.from_members(each for each in present if each.from_round <= result.round or each.incarnation)
        if not result.is_isolated and self.roster is not None:
            views = zip(roster, self._last_roster, self.roster, strict=True)
            self.roster = Roster(*(now if now == before else known for now, before, known in views))
        self._last_roster = roster
        self._confirmed_view = view if self.roster == roster == Roster.from_members(present) else None

    # ---- what depends on the kind of rounds -------------------------------------------------------------------------

    @abstractmethod
    def attach(self, state: TrainingState) -> None:
        """Sets the state to average. Call it after the model is on its device."""

    @abstractmethod
    def join(self, *, num_initial_peers: int, local_step: int = 0, has_swarm_model: bool = False) -> MembershipView:
        """Joins a swarm at its start. Waits at most `swarm.start_s` for all initial peers.

        Args:
            local_step: the step at which all initial peers start. With an interval in steps, earlier rounds count as
                done.
            has_swarm_model: this peer already holds the swarm's model, so it skips the comparison with the first peer.
        """

    @abstractmethod
    def join_running_swarm(self, *, own_step: int | None = None) -> int:
        """Joins a running swarm: downloads a peer's model and takes part from a future round on.

        Args:
            own_step: the local step of a recent copy of the swarm's model that this peer already holds. None: download
                one.

        Returns:
            The swarm's local step. This peer counts on from there, so that it finishes with the others.

        Raises:
            SwarmError: no peer answered or shared its model within `swarm.start_s`.
        """

    @abstractmethod
    def after_step(self, local_step: int) -> list[RoundReport]:
        """Advances averaging after a local step. Returns reports of the rounds that have ended."""

    @abstractmethod
    def start_generation(self, local_step: int, generation: int) -> list[RoundReport]:
        """Continues from the weights that the loop has just changed, and averages only with that generation of them."""

    @abstractmethod
    def restore_from_peer(self, local_step: int, why: str) -> list[RoundReport]:
        """Replaces this peer's diverged model by another peer's. Raises DivergedError if that is not possible."""

    @abstractmethod
    def finish_round(self, local_step: int, *, within_s: float = math.inf) -> list[RoundReport]:
        """Waits for the round in flight and returns its report, or nothing if there is no round or it times out."""

    @abstractmethod
    def run_final_round(self, local_step: int) -> FinalResult:
        """Averages with all peers, and leaves the swarm. Waits at most `final_wait_s` for those that still train."""

    @abstractmethod
    def copy_averaging_state(self) -> AveragingState:
        """Returns what `load_averaging_state` takes, in host memory."""

    @abstractmethod
    def load_averaging_state(self, saved: AveragingState) -> None:
        """Continues with what the rounds of a checkpoint or of another peer have left."""

    @abstractmethod
    def set_share(self, share: WorkShare, *, is_starting: bool = False) -> None:
        """Sets how this peer gets its work, which decides how long the others wait for it."""

    @abstractmethod
    def _on_model(self, model: StateTransfer) -> None:
        """Continues from another peer's model, which this one has just loaded."""

    def _write_final_reference(self, local_step: int) -> tuple[ReferenceVersion, BasisSource]:
        """Puts a reference into the place of the final mean, if this peer has one that is close to its model."""
        return NO_VERSION, BasisSource()

    @abstractmethod
    def final_worth(self, local_step: int) -> FinalWorth:
        """Returns how much training this peer's model holds."""
