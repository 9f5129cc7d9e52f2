"""Gives a peer the swarm's model: when the swarm starts, when the peer joins later, and after it has diverged."""

from __future__ import annotations

import concurrent.futures
import math
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import NamedTuple

from ray_gossip.config.schema import Config
from ray_gossip.errors import ConfigError, DivergedError, SwarmError
from ray_gossip.events.notifier import Notifier
from ray_gossip.state.optimizers.optimizer_state import reset_optimizer_state
from ray_gossip.swarm.joining.snapshot import Snapshot
from ray_gossip.swarm.link.commands import TOO_LATE, Commands
from ray_gossip.swarm.link.ipc import FailedDownload, StateTransfer
from ray_gossip.swarm.link.network_client import CallInterruptedError, NetworkClient, Result
from ray_gossip.swarm.protocol.members import BUILT_GENERATION, Member, MembershipView, SwarmProgress, member_order
from ray_gossip.swarm.protocol.membership import DEAD_S, MAX_NEWS_DELAY_S

_POLL_S = 0.2  # how often a waiting peer looks at its view
_FIND_S = 1.0  # how often a peer looks for a swarm that has not begun
_ROUNDS_AHEAD = 2  # a joining peer starts this many rounds ahead, so that all members hear of it first
_NOTICE_S = 8.0  # a longer download would look like a hang
_LARGE_MB = 100.0  # a model of this size takes noticeable time to download
_RESTORE_S = 10.0  # how long a diverged peer tries to download a model
_FORGET_RESTORES_S = 3600.0  # restores are forgotten after this time, or one per week would end a long run
_DIVERGED = "the training has diverged"
_NO_OPTIMIZER = (
    "the optimizer of this loop may still hold diverged state: call join(model, optimizer=optimizer) so that it is "
    "reset too"
)


class LateStart(NamedTuple):
    """Where a peer enters a running swarm."""

    model_step: int  # the local step at which its model was copied
    swarm_step: int  # the same, plus the steps that the swarm has taken since
    from_round: int


class SwarmJoiner:
    """Connects one peer to its swarm and gives it the swarm's model.

    Args:
        on_model: gets each model that this peer has loaded.
    """

    def __init__(
        self, network: NetworkClient, snapshot: Snapshot, on_model: Callable[[StateTransfer], None], config: Config
    ) -> None:
        self._network = network
        self._snapshot = snapshot
        self._on_model = on_model
        self._swarm = config.swarm
        self._gossip = config.gossip
        self._peer_index = network.own_member.peer_index
        self._data_digest = network.own_member.data
        self._has_joined = False
        self._saw_others_at = time.monotonic()
        self._most_downloaded, self._download_deadline = 0, -math.inf  # bytes of a download that has failed
        self._notifier = Notifier(network.notices.append)
        self.show_notices: Callable[[], None] = lambda: None  # at once, and not after the next step
        self._max_restores = config.train.max_restores
        is_builtin_loop = network.identity.swarm_settings.has_driver and config.train.loop is None
        self.learning_rate_name = "optimizer.lr" if is_builtin_loop else "the learning rate"
        self.num_restores = self._num_recent_restores = 0
        self._restored_at = -math.inf  # time of the last restore

    def start_swarm(self, *, num_initial_peers: int, local_step: int, has_swarm_model: bool = False) -> int:
        """Starts a swarm; see `PeerEngine.join`. Returns the local step of the model that this peer holds now."""
        self._snapshot.capture(local_step)
        self._network.set_state_provider(self._snapshot.copy_for_transfer)
        began_as = self._snapshot.live_state.digest()
        self._call_with_retry(lambda: self._network.join(from_round=0, began_as=began_as))
        self._serve_others_while(lambda: self._num_missing_peers(num_initial_peers) > 0, local_step)
        if self._num_missing_peers(num_initial_peers) and not self._have_rounds_begun:
            self._notifier.say(
                "missing_peers",
                f"only {len(self._network.view.members)} of {num_initial_peers} initial peers arrived within "
                f"swarm.start_s={self._swarm.start_s:g} s: starting without the others",
            )
        if num_initial_peers > 1:
            # Until the first round, this is the only sign for late peers that the swarm has started.
            self._call_with_retry(lambda: self._network.call(Commands.record_progress, local_step=max(1, local_step)))
        self._check_same_dataset()
        self._check_members_are_reachable()
        deadline = self._new_startup_deadline()
        saved_step = self._adopt_saved_model(deadline)
        if saved_step is None and not has_swarm_model:
            self._adopt_first_peer_model(began_as, deadline)
        local_step = local_step if saved_step is None else saved_step
        self._wait_for_downloads_of_others(local_step)
        self._has_joined = True
        return local_step

    def _wait_for_downloads_of_others(self, local_step: int) -> None:
        """Keeps the model as it is until all initial peers have it, so that it can be their first reference."""
        network = self._network
        first = _first_initial_peer(network.view).began_as
        if network.own_member.began_as != first:
            self._call_with_retry(lambda: network.update_record(has_first_model=True))

        def is_any_downloading() -> bool:
            return any(each.began_as not in ("", first) and not each.has_first_model for each in network.view.training)

        self._serve_others_while(is_any_downloading, local_step)

    def _serve_others_while(self, is_waiting: Callable[[], bool], local_step: int) -> None:
        """Waits for other initial peers, until `swarm.start_s` have passed without a download.

        The call to the first round may overtake the news of the last peer, which this one would then leave out.
        """
        deadline = self._new_startup_deadline()
        while is_waiting() and time.monotonic() < deadline:
            self._network.restart_if_dead_or_hung()
            self._network.signals.record_step(0.0)  # not busy: a peer that has seen everybody may call this one
            self._snapshot.serve_model_requests(local_step, within_s=_POLL_S)
            if self._have_rounds_begun:
                deadline = min(deadline, time.monotonic() + MAX_NEWS_DELAY_S)
            elif self._network.view.has_download:
                deadline = self._new_startup_deadline()

    @property
    def _have_rounds_begun(self) -> bool:
        """The others may have seen other members at their start. Their rounds now wait for this peer."""
        return self._network.signals.latest_round_started_by_groupmate >= 0

    def set_generation(self, generation: int) -> None:
        """Tells the swarm the generation of the weights that the snapshot holds."""
        if generation != self._network.own_member.generation:
            self._snapshot.generation = generation
            self._call_with_retry(lambda: self._network.update_record(generation=generation))

    def _num_missing_peers(self, num_initial_peers: int) -> int:
        """Returns how many initial peers may still come."""
        known = {member.peer_index for member in self._network.view.members} | self._network.lost_initial_peers
        return max(0, num_initial_peers - len(known))

    def _adopt_saved_model(self, deadline: float) -> int | None:
        """Downloads the model of a peer that began with saved weights, if this one has none. Returns its local step."""
        while self._network.own_member.generation == BUILT_GENERATION:
            donor = max(self._network.view.present, key=lambda member: member.generation, default=None)
            if donor is None or donor.generation == BUILT_GENERATION:
                break
            answer = self.download([donor.peer_id])
            if not isinstance(answer, FailedDownload):
                step = self.load(answer)
                self._notifier.say(
                    "took_swarm_model",
                    f"this peer has no saved state, so it continues from that of {donor.name} at local step {step}",
                )
                return step
            self._pause_or_raise_timeout(deadline, answer)
        return None

    def _adopt_first_peer_model(self, began_as: str, deadline: float) -> None:
        """Downloads the first peer's model if this peer's differs. If that peer dies, the next one takes its place."""
        while (first := _first_initial_peer(self._network.view)).began_as != began_as:
            answer = self.download([first.peer_id])
            if not isinstance(answer, FailedDownload):
                self.load(answer)
                self._warn_of_different_initial_model(first.name)
                return
            self._pause_or_raise_timeout(deadline, answer)

    def _warn_of_different_initial_model(self, first: str) -> None:
        """Warns that this peer built a different model. A user's loop needs no seed if its model is small."""
        megabytes = self._snapshot.values.nbytes / 1e6
        if self._data_digest:
            fix = "let the random numbers of model.factory come from torch, which is seeded"
        elif megabytes >= _LARGE_MB:
            fix = f"call torch.manual_seed(0) before the model is made, and it need not download {megabytes:,.0f} MB"
        else:
            return
        text = f"this peer began with another model than {first}, and has taken over that one's: {fix}"
        self._notifier.say("began_apart", text)

    def join_running_swarm(
        self, *, own_step: int | None = None, catch_up: Callable[[int], None] = lambda local_step: None
    ) -> LateStart:
        """See `PeerEngine.join_running_swarm`.

        Args:
            catch_up: brings the downloaded model of a local step up to date.
        """
        deadline = self._new_startup_deadline()
        progress = self.read_progress()
        while not any(member.peer_index != self._peer_index for member in self._network.view.present):
            if time.monotonic() > deadline:
                raise SwarmError("no running swarm was found: is the run id the same, and has it begun?")
            self._raise_if_too_late()
            time.sleep(_FIND_S)
            progress = self.read_progress()
        self._check_same_dataset()
        if not self._has_joined:
            self._check_members_are_reachable()

        if own_step is None:
            local_step = self.download_from_any_peer(deadline, axis=0)
            known_step = max(local_step, progress.max_local_step)  # the donor may be slower than others
            catch_up(local_step)
        else:
            local_step = known_step = own_step
            self._snapshot.capture(local_step)

        self._network.set_state_provider(self._snapshot.copy_for_transfer)
        progress = self.read_progress()
        if self._is_run_over():  # after a crash of all others, this model is the last, and must train on
            raise SwarmError(TOO_LATE)
        from_round = progress.latest_round + _ROUNDS_AHEAD
        self._network.signals.record_step(0.0)  # the others may call it at once
        self._call_with_retry(lambda: self._network.join(from_round))
        self._has_joined = True
        return LateStart(local_step, local_step + max(0, progress.max_local_step - known_step), from_round)

    def has_swarm_begun(self) -> bool:
        """Returns whether the others have begun to train, so that this peer must join them late."""
        return self.read_progress() != SwarmProgress()

    def download_from_any_peer(self, deadline: float | None = None, *, axis: int | None = None) -> int:
        """Downloads the model of any peer, and returns its local step. By default it tries for `swarm.start_s`."""
        deadline = deadline or self._new_startup_deadline()
        digest = self._snapshot.unaveraged_digest()  # computed once, because it takes seconds for a large model
        self._saw_others_at = time.monotonic()
        while isinstance(answer := self.download(unaveraged_digest=digest, axis=axis), FailedDownload):
            self._raise_if_too_late()
            self._pause_or_raise_timeout(deadline, answer)
        return self.load(answer)

    def _raise_if_too_late(self) -> None:
        """Call it regularly while this peer gets no model."""
        if self._is_run_over():
            raise SwarmError(TOO_LATE)
        if not self._have_all_ended():
            self._saw_others_at = time.monotonic()
        elif time.monotonic() > self._saw_others_at + DEAD_S:
            raise SwarmError(TOO_LATE)  # a network process would have restarted by now

    def _have_all_ended(self) -> bool:
        return self._call_with_retry(lambda: self._network.call(Commands.have_all_ended))

    def _is_run_over(self) -> bool:
        """A result settles it, also if a member's machine is off, so that nobody knows whether that has ended."""
        finished = [member for member in self._network.view.members if member.left and member.mean]
        return any(member.has_result for member in finished) or (bool(finished) and self._have_all_ended())

    def record_averaged_round(self) -> None:
        """Records a successful round, and resets the count of restores if the last one was long ago."""
        if time.monotonic() - self._restored_at >= _FORGET_RESTORES_S:
            self._num_recent_restores = 0

    def restore_from_peer(self, why: str) -> None:
        """Replaces this peer's diverged model by another peer's. An hour without a restore resets their count.

        Raises:
            DivergedError: it was restored too often, or no peer could provide a model.
        """
        limit = f"train.max_restores={self._max_restores}"
        if self._num_recent_restores == self._max_restores:
            raise DivergedError(f"{why}, after {limit}: {_DIVERGED}: lower {self.learning_rate_name}")
        self.num_restores += 1
        self._num_recent_restores += 1
        try:
            donor = self._download_from_advanced_peer()
        except SwarmError as error:
            raise DivergedError(f"{why}, and {error}: {_DIVERGED}: lower {self.learning_rate_name}") from None
        self._restored_at = time.monotonic()
        text = f"{_DIVERGED}: {why}; it goes on with the model of {donor}, {self._num_recent_restores} of {limit}"
        self._notifier.say("restored", text)

    def _download_from_advanced_peer(self) -> str:
        """Replaces this peer's model by that of an advanced peer, and returns the name of that peer.

        Raises:
            SwarmError: no peer could provide a model.
        """
        deadline = time.monotonic() + _RESTORE_S
        while isinstance(answer := self.download(), FailedDownload):
            if len(self._network.view.present) <= 1:
                raise SwarmError("there is no other peer")
            if time.monotonic() > deadline:
                raise SwarmError(f"no other peer has a model to give; the last one: {answer.reason}")
            time.sleep(_POLL_S)

        self.load(answer)
        if self._snapshot.live_state.optimizer is None:
            self._notifier.say("diverged_optimizer", _NO_OPTIMIZER)
        return next((each.name for each in self._network.view.members if each.peer_id in answer.donors[:1]), "a peer")

    def _check_same_dataset(self) -> None:
        """Raises ConfigError if another peer has different samples or a different order, since shards would overlap."""
        for member in self._network.view.present if self._data_digest else ():
            if member.data not in ("", self._data_digest) and member.peer_index != self._peer_index:
                raise ConfigError(
                    f"data: {member.name} has other samples, or in another order: every peer must read the same"
                )

    def _check_members_are_reachable(self) -> None:
        """Raises SwarmError if this peer would spoil every round. A driver has tested the nodes of its own peers."""
        network, settings = self._network, self._network.identity.swarm_settings
        if settings.has_driver and self._peer_index < settings.num_peers:
            return
        if not (unreachable := self._call_with_retry(lambda: network.call(Commands.find_unreachable_members))):
            return

        names = ", ".join(member.name for member in sorted(unreachable, key=member_order))
        text = (
            f"this peer cannot reach {names}, nor be reached from there, as behind two NATs or firewalls: put all "
            "peers into one VPN, or forward this peer's port and give its public address by --announce_maddr "
            "(announce_maddrs in join)"
        )
        num_peers = len({self._peer_index, *(member.peer_index for member in network.view.training)})
        is_one_group = not self._gossip.groups and num_peers <= self._gossip.group_size
        if is_one_group or self._gossip.averages_gradients:
            raise SwarmError(text)
        self._notifier.say("unreachable_peer", text)  # they may never be groupmates

    def download(
        self, donors: Sequence[str] = (), *, unaveraged_digest: str = "", axis: int | None = None
    ) -> StateTransfer | FailedDownload:
        """Returns the model of one of `donors`, or of any peer. See `OfferRequest`."""
        digest = unaveraged_digest or self._snapshot.unaveraged_digest()

        def begin() -> Future[StateTransfer | FailedDownload]:
            downloading = self._network.call(Commands.download, donors=donors, unaveraged_digest=digest, axis=axis)
            if not concurrent.futures.wait([downloading], _NOTICE_S).done:
                megabytes = self._snapshot.values.nbytes / 1e6
                self._notifier.say_once(
                    "catching_up", f"downloading the swarm's model, whose weights take {megabytes:,.1f} MB"
                )
                self.show_notices()
            return downloading

        return self._call_with_retry(begin, within_s=math.inf)

    def load(self, state_transfer: StateTransfer) -> int:
        """Loads another peer's model, and returns its local step."""
        if self._has_joined and self._snapshot.live_state.optimizer is not None:
            reset_optimizer_state(self._snapshot.live_state.optimizer)  # the donor may send no state to replace it
        for warning in self._snapshot.load_transferred_model(state_transfer):
            self._notifier.say_once("model_download", warning, about=warning)
        self._on_model(state_transfer)
        self.set_generation(state_transfer.generation)
        return state_transfer.local_step

    def _pause_or_raise_timeout(self, deadline: float, latest: FailedDownload) -> None:
        """Pauses before the next attempt. Raises SwarmError if it is too late for one."""
        if latest.num_bytes > self._most_downloaded:  # only then, or a model that is always corrupt would never end it
            self._most_downloaded, self._download_deadline = latest.num_bytes, self._new_startup_deadline()
        if time.monotonic() > max(deadline, self._download_deadline):
            raise SwarmError(
                f"no peer sent its model within swarm.start_s={self._swarm.start_s:g} s; the last one: {latest.reason}"
            )
        time.sleep(_POLL_S)

    def read_progress(self) -> SwarmProgress:
        return self._call_with_retry(lambda: self._network.call(Commands.read_progress))

    def _new_startup_deadline(self) -> float:
        return time.monotonic() + self._swarm.start_s

    def _call_with_retry(self, command: Callable[[], Future[Result]], *, within_s: float | None = None) -> Result:
        """Returns the result of a command, and repeats it if the network process dies.

        Each attempt may take `within_s`, by default `swarm.start_s`.
        """
        deadline = self._new_startup_deadline()
        within_s = self._swarm.start_s if within_s is None else within_s
        while True:
            try:
                return self._network.wait(command(), within_s=within_s)
            except CallInterruptedError:
                if time.monotonic() > deadline:
                    raise
                self._network.wait_for_restart(deadline - time.monotonic())


def _first_initial_peer(view: MembershipView) -> Member:
    """Returns the first peer that built its own model. A joining peer may be here before the swarm has started."""
    return next((member for member in view.present if member.began_as), view.present[0])
