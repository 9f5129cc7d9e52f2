"""Connects a `Pacer` with the real world: the clock, the device and the network process. It decides nothing."""

from __future__ import annotations

import concurrent.futures
import time
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from ray_gossip.events.notifier import Notifier
from ray_gossip.state.tensors.device import CPU, DeviceStopwatch
from ray_gossip.state.training_state import TrainingState
from ray_gossip.swarm.codec.round_result import MissedRound
from ray_gossip.swarm.link.commands import Commands
from ray_gossip.swarm.link.network_client import CallInterruptedError, NetworkClient
from ray_gossip.swarm.link.round_link import PendingRound
from ray_gossip.swarm.pacing.host import Wait
from ray_gossip.swarm.pacing.round_timing import RoundTimer
from ray_gossip.swarm.protocol.group_formation import Missing
from ray_gossip.swarm.protocol.members import Member, MembershipView
from ray_gossip.system.linux import core_wait_s

_BRIEF_WORK_S, _FIRST_ROUNDS, _TIMED_EVERY = 0.002, 16, 7  # time only some brief rounds: timing adds a quarter


class PacerHost:
    """The `Host` of a real peer. It also times the steps and the work on rounds.

    Attributes:
        state: the model. The engine sets it before the peer joins.
        serve_model_requests: is called regularly during any wait for the network, with the local step.
        count_collectives: must be safe in any thread.
        while_waiting: is called regularly while a groupmate is slower or a transfer runs, with the local step.
    """

    state: TrainingState
    clock = staticmethod(time.monotonic)

    def __init__(self, network: NetworkClient) -> None:
        self._network = network
        self._signals = network.signals
        self.notifier = Notifier(network.notices.append)
        self.count_collectives: Callable[[], int | None] = lambda: None
        self.serve_model_requests: Callable[[int], None] = lambda local_step: None
        self.while_waiting: Callable[[int], None] = lambda local_step: None
        self.pending_round: PendingRound | None = None
        self._missed_rounds: Future[list[MissedRound]] | None = None

        self._device, self._is_cpu = CPU, True
        self._step_stopwatch = DeviceStopwatch()
        self._work_stopwatch = DeviceStopwatch()
        self._work_laps_s: list[float] = []
        self._core_wait_s = core_wait_s()  # this thread's total wait for a core, when the latest step or work began
        self._work_began_at = 0.0
        self._num_rounds = 0
        self._is_timed = True  # whether the stopwatch times the encoding and applying of the latest round

    def wait(self, wait: Wait, local_step: int) -> None:
        """Blocks as the pacer has asked."""
        if wait.reason == "listener" and self._missed_rounds is not None:
            concurrent.futures.wait([self._missed_rounds], wait.seconds)
        elif wait.reason == "download":
            time.sleep(wait.seconds)
            self._network.restart_if_dead_or_hung()
            self._signals.record_activity()
            self.serve_model_requests(local_step)
            self.while_waiting(local_step)
        elif self.pending_round is None or self.pending_round.outcome is not None:
            time.sleep(wait.seconds)
        elif not self.pending_round.wait(wait.seconds):
            self._network.restart_if_dead_or_hung()
            if wait.reason != "device":
                self._signals.record_activity()  # or the others would consider this peer busy
                self.serve_model_requests(local_step)
            if wait.reason == "groupmate" or (wait.reason == "mean" and self.is_in_allreduce):
                self.while_waiting(local_step)

    def take_missed_rounds(self) -> list[MissedRound]:
        """Returns the missed rounds, once `stop_listening` has said that they are here."""
        assert self._missed_rounds is not None
        arrived, self._missed_rounds = self._missed_rounds, None
        try:
            return arrived.result()
        except CallInterruptedError:  # the means are lost, so the peer fetches them again
            return []

    def restart_averaging(self) -> list[MissedRound]:
        """See `Commands.restart_averaging`. The result includes the rounds that `stop_listening` has asked for."""
        try:
            latest = self._network.wait(self._network.call(Commands.restart_averaging))
        except CallInterruptedError:  # a new process has nothing to drop
            latest = []
        return latest if self._missed_rounds is None else [*self.take_missed_rounds(), *latest]

    # ---- stopwatches ----------------------------------------------------------------------------------------------

    def begin_first_step(self) -> None:
        self._follow_device()
        self.begin_step()
        self._signals.record_step(0.0)  # waiting for the others must not count as being busy

    def begin_step(self) -> None:
        self._signals.is_between_steps = False
        self._step_stopwatch.start(self._device)
        self._core_wait_s = core_wait_s()

    def end_step(self, timer: RoundTimer) -> None:
        self._follow_device()
        self._step_stopwatch.stop(self._device)
        self._signals.is_between_steps = not self.is_device_behind(0)
        waited_s = max(0.0, core_wait_s() - self._core_wait_s) if self._is_cpu else 0.0
        for step_s in self._step_stopwatch.take_laps():
            timer.record_step_duration(step_s, core_wait_s=waited_s)
        self._signals.record_step(timer.usual_step_s, core_wait_s=timer.usual_core_wait_s)

    def begin_round(self, round: int, timer: RoundTimer) -> None:
        self._signals.last_started_round = round  # before the encoding, or the others would consider this peer busy
        is_brief = self._is_cpu and timer.usual_work_s < _BRIEF_WORK_S and self._num_rounds > _FIRST_ROUNDS
        self._is_timed = not is_brief or round % _TIMED_EVERY == 0
        self._num_rounds += 1

    def begin_work(self, timer: RoundTimer) -> None:
        """Call it before encoding or applying a round."""
        self._work_began_at = time.monotonic()
        if self._is_timed:
            self._signals.record_activity(for_s=2 * timer.usual_work_s)
            self._work_stopwatch.start(self._device)
            self._core_wait_s = core_wait_s()

    def end_work(self) -> float:
        """Returns the seconds for which the work has blocked the training thread."""
        waited_s = 0.0  # waiting for a CPU core is no cost of the round: a local step would wait just as long
        if self._is_timed:
            self._work_stopwatch.stop(self._device)
            waited_s = core_wait_s() - self._core_wait_s
        self._signals.record_activity()
        return max(0.0, time.monotonic() - self._work_began_at - waited_s)

    def end_round(self, timer: RoundTimer) -> None:
        self._work_laps_s += self._work_stopwatch.take_laps()  # those that the device has finished
        while len(self._work_laps_s) >= 2:  # a round has one lap to begin, and one to end
            timer.record_round_work(self._work_laps_s.pop(0) + self._work_laps_s.pop(0))

    def _follow_device(self) -> None:
        if (device := self.state.device) != self._device:
            self._device, self._is_cpu = device, device.type == "cpu"

    # ---- the members of `Host` ------------------------------------------------------------------------------------

    @property
    def own(self) -> Member:
        return self._network.own_member

    @property
    def view(self) -> MembershipView:
        return self._network.view

    @property
    def called_round(self) -> int:
        return self._signals.latest_round_started_by_groupmate

    @property
    def num_long_pauses(self) -> int:
        return self._signals.num_long_pauses

    def update_record(self, **fields: Any) -> None:
        self._network.update_record(**fields)

    def send_note(self, peer_id: str, payload: bytes) -> None:
        self._network.send_note(peer_id, payload)

    @property
    def awaits_groupmates(self) -> bool:
        return bool(self._signals.awaits_groupmates)

    @awaits_groupmates.setter
    def awaits_groupmates(self, value: bool) -> None:
        self._signals.awaits_groupmates = value

    @property
    def sent_at_s(self) -> float | None:
        pending = self.pending_round  # read it once: the thread of the notes asks too
        return None if pending is None else pending.sent_at_s

    @property
    def missing(self) -> Missing:
        return self._signals.missing

    @property
    def is_in_allreduce(self) -> bool:
        return bool(self._signals.is_in_allreduce)

    def has_round_ended(self) -> bool:
        return self.pending_round is not None and self.pending_round.wait()

    @property
    def has_listened(self) -> bool:
        return bool(self._signals.has_listened) or self._missed_rounds is not None

    def stop_listening(self) -> bool:
        self._missed_rounds = self._missed_rounds or self._network.call(Commands.take_missed_rounds)
        return self._missed_rounds.done()

    @property
    def is_leaving(self) -> bool:
        return self._network.is_leaving

    def is_device_behind(self, num_steps: int) -> bool:
        return not self._is_cpu and self._step_stopwatch.is_behind(num_steps)

    def needs_gain(self) -> bool:
        return self.state.optimizer_steps.normalizes(self.state.parameters)
