"""The training side of the `gossip` engine: it begins rounds and applies their results."""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from dataclasses import replace

from torch import Tensor

from ray_gossip.config import Config
from ray_gossip.errors import SwarmError
from ray_gossip.events.causes import Cause, Code
from ray_gossip.events.notifier import Notifier
from ray_gossip.events.records import Record, RoundReport
from ray_gossip.state.tensors.tensor_memory import concatenate_on_cpu, is_finite
from ray_gossip.state.training_state import TrainingState
from ray_gossip.state.weight_loads import WeightLoads
from ray_gossip.swarm.codec.fused import FusedCodec
from ray_gossip.swarm.codec.kernel_cache import CACHE
from ray_gossip.swarm.codec.quantization import BlockLayout
from ray_gossip.swarm.codec.round_result import FinalResult, RoundResult
from ray_gossip.swarm.gossip.exchange import StateExchange
from ray_gossip.swarm.gossip.gain_control import GainControl
from ray_gossip.swarm.gossip.mean_notices import MeanNotices
from ray_gossip.swarm.gossip.pacer_host import PacerHost
from ray_gossip.swarm.gossip.round_log import RoundLog
from ray_gossip.swarm.joining.joiner import SwarmJoiner
from ray_gossip.swarm.joining.snapshot import Snapshot
from ray_gossip.swarm.link.commands import Commands
from ray_gossip.swarm.link.external_records import pack_record
from ray_gossip.swarm.link.network_client import TIMEOUTS, CallInterruptedError, NetworkClient
from ray_gossip.swarm.link.round_link import PendingRound, RoundRequest
from ray_gossip.swarm.pacing.host import Wait, Work
from ray_gossip.swarm.pacing.pacer import Deadline, Pacer
from ray_gossip.swarm.protocol.members import LOADED_GENERATION, MembershipView, ModelAge, Roster

_LEAVE_S = 3.0  # to announce a departure
_IDLE_POLL_S = 1.0  # how often a peer that has finished checks for requests of its model
_NUM_COMPARED = 10_000  # values, which tell whether the final average has changed a model
_MIXED_NOTICE = (
    "the final average has mixed the weights that this peer loaded after its last step with those of the others: to "
    "keep them, call peer.leave() before you load them"
)
_LAG_NOTICE = "it has missed many rounds, so it takes its group's mean and drops its own latest steps"
LOAD_WARNING = (
    "the loop has loaded weights during training, and averaging with peers that have not yet done so undoes a part of "
    "that: if all peers load, call peer.start_generation(1) after loading, 2 the next time, and so on"
)


class GossipEngine:
    """Begins a round when one is due, and applies its result. The round itself runs in the network process.

    Args:
        network: already opened for the shape of the state.

    Attributes:
        is_round_sampled: returns whether a round will be reported in full, and so needs sketches of the parameters.
        weight_loads: set for a user's loop, which may load weights at any time.
        first_step: the local step at which training starts. A peer that takes over a saved model takes its step too.
    """

    def __init__(self, config: Config, network: NetworkClient) -> None:
        self.gossip = config.gossip
        self.swarm = config.swarm
        self.peer_index = network.identity.peer_index
        self.network = network
        layout = BlockLayout.from_shape(network.shape, config.gossip.fragments)
        self.codec = FusedCodec(config.gossip, layout)
        self.exchange = StateExchange(config, network, self.codec)
        self.gain_control = GainControl(config.gossip, layout)
        self.snapshot = Snapshot(
            network.memory.snapshot,
            averaging_state=self._averaging_state,
            usual_step_s=lambda: self.pacer.timer.usual_step_s,
        )
        network.set_state_provider(self.snapshot.copy_for_transfer)
        self.roster: Roster | None = None  # confirmed by two rounds in a row; None until the peer has joined
        self.notices = network.notices
        self._swarm_settings = network.identity.swarm_settings
        self._is_guest = self._swarm_settings.has_driver and self.peer_index >= self._swarm_settings.num_peers
        self._runs_rounds = config.engine == "gossip"
        self._last_roster = Roster()
        self._confirmed_view: MembershipView | None = None  # `roster` is up to date while this is the view
        self._is_external = False
        self._external_records: Future[list[Record]] | None = None
        self.host = PacerHost(network)
        self.pacer = Pacer(config.gossip, self.host, self.codec.planner, has_skewed_shards=config.has_skewed_shards)
        self.equal_steps = self.pacer.equal_steps
        self.has_finished_shared_work = False
        self.is_round_sampled: Callable[[int], bool] = lambda round: True
        self._round_log = RoundLog()
        self._mean_notices = MeanNotices(config.gossip, network, self.gain_control)
        self._snapshot_samples = self._earlier_samples = 0  # when the latest round began, and the one before
        self.weight_loads: WeightLoads | None = None
        self.first_step = 0
        self._loaded_after_step: int | None = None
        self._notifier = Notifier(network.notices.append)
        self._has_stepped = self._was_loaded_for_last_step = False
        self.joiner = SwarmJoiner(network, self.snapshot, self.load_averaging_state, config)

    # ---- a round --------------------------------------------------------------------------------------------------

    def after_step(self, local_step: int) -> list[RoundReport]:
        """Advances averaging after a local step. Returns reports of the rounds that have ended."""
        pacer, state = self.pacer, self.snapshot.live_state
        self.host.end_step(pacer.timer)
        self.network.restart_if_dead_or_hung()
        reports = self._handle_load_before_step(local_step)
        self.snapshot.serve_model_requests(local_step)
        if pacer.is_repeatable and self.gain_control.gains:  # or the gains would depend on how far the device is
            deadline = Deadline("device", self.gossip.max_pause_s)
            self._wait(pacer.wait_until(state.step_gain.sampler.have_samples_arrived, deadline), local_step)

        for action in pacer.after_step(local_step):
            match action:
                case Wait():
                    self.host.wait(action, local_step)
                case Work.BEGIN_ROUND:
                    self.host.pending_round = self._begin_round(local_step)
                case Work.APPLY_ROUND:
                    reports += self._apply_round(local_step)
                case Work.APPLY_MISSED_ROUNDS:
                    self._apply_missed_rounds()

        next_round = pacer.timer.next_round
        num_peers = len(self.network.view.training_in_round(next_round - 1))
        state.optimizer_steps.end_local_step()
        self.gain_control.begin_local_step(state, num_peers=num_peers, next_round=next_round)
        self.host.begin_step()
        return reports

    def _wait(self, waits: Iterable[Wait], local_step: int) -> None:
        for wait in waits:
            self.host.wait(wait, local_step)

    def _apply_missed_rounds(self, *, takes_mean: bool = False) -> None:
        if missed := self.host.take_missed_rounds():
            self.pacer.timer.skip_past(missed[-1].result.round)
            self.exchange.apply_missed(missed, takes_mean=takes_mean)

    def _begin_round(self, local_step: int) -> PendingRound:
        """Plans a round, encodes its message, and hands it to `RoundRunner.run_round` in the network process."""
        pacer, state = self.pacer, self.snapshot.live_state
        round = pacer.begin_round(local_step).number
        self.host.begin_round(round, pacer.timer)
        conditions = pacer.describe_round(
            is_sampled=self.gossip.consensus_target is not None or self.is_round_sampled(round),
            has_second_moments=state.optimizer_steps.has_second_moments(state.parameters),
        )

        self.host.begin_work(pacer.timer)
        self.snapshot.invalidate()
        wait_for_message = self.exchange.encode(round, conditions)
        pacer.round.blocked_s += self.host.end_work()

        samples = state.samples
        request = RoundRequest(
            plan=pacer.add_steps_to_plan(self.codec.planner.plan),
            round=round,
            local_step=local_step,
            weight=float(max(1, samples - self._snapshot_samples)) if self.gossip.weight_by_samples else 1.0,
            wait_s=pacer.timer.groupmate_wait_s,
            interval_s=pacer.timer.interval_s,
            behind_from=pacer.lag.behind_from(local_step, time.monotonic()),
            listening_ids=self.codec.planner.listening_ids,
            update_sample=self.gain_control.take_sample(state, round),
        )
        self._earlier_samples, self._snapshot_samples = self._snapshot_samples, samples
        return self.network.start_round(request, wait_for_message)

    def _apply_round(self, local_step: int, *, discards: bool = False) -> list[RoundReport]:
        """Applies the result of the round that has ended. Returns its report, unless it was overtaken.

        Args:
            discards: the round counts as failed instead.
        """
        pacer, host, began_at = self.pacer, self.host, self.pacer.round.local_step
        assert host.pending_round is not None
        result = self.network.result_of(host.pending_round)
        host.pending_round = None
        if discards:
            causes = (Cause(Code.WEIGHTS_REPLACED),)
            result = replace(result, outcome="failed", causes=causes, is_diverged=False)

        host.begin_work(pacer.timer)
        self.exchange.apply(result)
        pacer.round.blocked_s += host.end_work()
        host.end_round(pacer.timer)
        pacer.end_round(result, local_step)
        if result.is_overtaken:
            self._snapshot_samples = self._earlier_samples
            return []

        if result.is_diverged:
            self._replace_diverged_model(f"at local step {began_at} its parameters are not finite")
        if result.outcome == "averaged":
            self.joiner.record_averaged_round()
        if result.is_behind:
            self._notifier.say_once("missed_rounds", _LAG_NOTICE)
        self.gain_control.record_round(result)
        self._update_roster(result)

        report = result.to_report(
            peer_index=self.peer_index,
            began_at=began_at,
            ended_at=local_step,
            interval_steps=pacer.round.interval_steps,
            blocked_s=pacer.round.blocked_s,
            awaited_s=pacer.round.awaited_s,
            gain=self.gain_control.mean_gain,
        )
        self._round_log.record_round(report)
        self._mean_notices.record_round(report, self.snapshot.live_state)
        return [report]

    def _complete_round(self, local_step: int, *, discards: bool = False) -> list[RoundReport]:
        """Waits for the round in flight, if there is one, and applies it."""
        if self.host.pending_round is None:
            return []
        self._wait(self.pacer.finish_round(local_step), local_step)
        return self._apply_round(local_step, discards=discards)

    # ---- from joining to leaving ------------------------------------------------------------------------------------

    @property
    def peers_with_data_shard(self) -> tuple[int, ...] | None:
        return None if self.roster is None else self.roster.with_shard

    @property
    def generation(self) -> int:
        """The number that the loop has last given to the weights, or 0."""
        return max(LOADED_GENERATION, self.network.own_member.generation)

    def copy_averaging_state(self) -> Tensor:
        """Returns the vector that `load_averaging_state` takes, in host memory."""
        return concatenate_on_cpu(self._averaging_state())

    def load_averaging_state(self, saved: Tensor) -> None:
        """Continues with the gains, the outer momentum and the common reference of a checkpoint or another peer."""
        self.exchange.load_averaging_state(self.gain_control.load_state(saved))

    def _averaging_state(self) -> list[Tensor]:
        return [*self.gain_control.saved_state(), *self.exchange.averaging_state()]

    def attach(self, state: TrainingState) -> None:
        """Sets the state to average. Call it after the model is on its device."""
        self.exchange.attach(state)
        self.snapshot.attach(state)
        self.host.state = state
        state.optimizer_steps.declare(self.gossip.normalized_optimizers)

    def join(self, *, num_initial_peers: int, local_step: int = 0, has_swarm_model: bool = False) -> MembershipView:
        """Joins a swarm at its start. Waits at most `swarm.start_s` for all initial peers.

        Args:
            local_step: the step at which all initial peers start. With an interval in steps, earlier rounds count as
                done.
            has_swarm_model: this peer already holds the swarm's model, so it skips the comparison with the first peer.
        """
        if self.pacer.is_repeatable and not CACHE.wait() and not CACHE.failure:  # torch rounds differently
            self._notifier.say("no_kernels", "the CPU kernels are late, so this run may not repeat bit for bit")
        self.first_step = self.joiner.start_swarm(
            num_initial_peers=num_initial_peers, local_step=local_step, has_swarm_model=has_swarm_model
        )
        began_as = [member.began_as for member in self.network.view.present]
        self.exchange.start(is_shared=len(began_as) > 1 and len({*began_as}) == 1)
        self._start_rounds(self.first_step)
        return self.network.view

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
        local_step, from_round = self.joiner.join_running_swarm(own_step=own_step)
        self.exchange.start()
        self._is_external = True
        self._start_rounds(local_step, from_round=from_round, is_late=True)
        return local_step

    def join_and_load_model(self, *, num_initial_peers: int) -> int:
        """Joins a swarm that is running or about to start, and loads its model in both cases.

        Returns:
            The swarm's local step.

        Raises:
            SwarmError: see `join_running_swarm`.
        """
        if self.joiner.have_rounds_begun():
            return self.join_running_swarm()
        local_step = self.joiner.download_from_any_peer()
        self.join(num_initial_peers=num_initial_peers, local_step=local_step, has_swarm_model=True)
        return self.first_step

    def start_generation(self, local_step: int, generation: int) -> list[RoundReport]:
        """Continues from the weights that the loop has just changed, and averages only with that generation of them."""
        self._take_load()
        reports = self._restart_averaging(local_step)
        self.joiner.set_generation(generation)
        return reports

    def wait_for_driver_peers(self, local_step: int, over: threading.Event) -> Iterator[None]:
        """Waits until all peers of the driver have finished; see `Engine.wait_for_driver_peers`.

        They hold their GPUs until then anyway, so the wait is free. Without it, the final average would leave out every
        peer that is slower by more than `swarm.final_s`.
        """
        if not self._swarm_settings.has_driver or self.peer_index >= self._swarm_settings.num_peers:
            return
        if self.host.pending_round is None:  # a round in flight keeps its message in the snapshot's memory
            self.snapshot.capture(local_step)
        has_told = False
        while not over.is_set():
            self.network.restart_if_dead_or_hung()
            with contextlib.suppress(CallInterruptedError):  # the next iteration tries again
                if not has_told:
                    self.network.wait(self.network.record_progress(local_step, is_done=True))
                    has_told = True
            self.snapshot.serve_model_requests(local_step)
            yield
            over.wait(_IDLE_POLL_S)

    def run_final_round(self, local_step: int) -> FinalResult:
        """Averages with all peers, and leaves the swarm. Waits at most `swarm.final_s` for those that still train."""
        reports = self.finish_round(local_step)
        self.snapshot.capture(local_step)
        if self.gossip.group_size > 1 and not is_finite(self.snapshot.values):
            self._replace_diverged_model(f"at local step {local_step}, its last, its parameters are not finite")

        sample = slice(None, None, 1 + len(self.snapshot.values) // _NUM_COMPARED)
        loaded = self.snapshot.values[sample].clone() if self._loaded_after_step == local_step else None
        final = self._run_final_average(local_step)
        if final.has_mean:
            if loaded is not None and not loaded.allclose(self.network.memory.mean[sample]):
                self._notifier.say("loaded_weights", _MIXED_NOTICE)
            self.snapshot.live_state.write_state(self.network.memory.mean)
        return replace(final, reports=reports)

    def _run_final_average(self, local_step: int) -> FinalResult:
        """Runs the final average, and repeats it if the network process dies: the others wait for the new process."""
        deadline = time.monotonic() + self.swarm.final_s
        age = self._final_age(local_step)
        had_others = len(self.network.view.present) > 1
        while True:
            self.network.wait_for_restart(self.swarm.start_s)
            wait_s = max(_IDLE_POLL_S, deadline - time.monotonic())
            with contextlib.suppress(CallInterruptedError):  # too many restarts raise SwarmError
                final = self.network.wait(self.network.final_average(local_step=local_step, wait_s=wait_s, age=age))
                return replace(final, agreed=final.has_mean or (final.agreed and not had_others))

    def _final_age(self, local_step: int) -> ModelAge:
        # All models count if they meet only now, or if one peer must not be able to outvote the others.
        if self.gossip.group_size == 1 or self.gossip.robust != "none" or not self._runs_rounds:
            return ModelAge()
        return self.pacer.lag.final_age(
            local_step,
            usual_step_s=self.pacer.timer.usual_step_s,
            has_shared_work=self.has_finished_shared_work,
            is_guest=self._is_guest,
        )

    def finish_round(self, local_step: int, *, within_s: float = math.inf) -> list[RoundReport]:
        """Waits for the round in flight and returns its report, or nothing if there is no round or it times out."""
        if self._take_load():  # the loop has loaded weights after its last step, such as its best ones
            self._loaded_after_step = local_step
            return self._restart_averaging(local_step)
        pacer, host = self.pacer, self.host
        if host.pending_round is not None and within_s < math.inf:
            self._wait(pacer.wait_until(host.has_round_ended, Deadline("mean", within_s)), local_step)
            if not host.has_round_ended():
                return []
        reports = self._complete_round(local_step)

        if host.has_listened:
            self._wait(pacer.wait_until(host.stop_listening, Deadline("listener", min(within_s, _LEAVE_S))), local_step)
            if host.stop_listening():  # no further round may come, in which a peer that is far behind could catch up
                is_behind = host.called_round >= pacer.lag.behind_from(local_step, time.monotonic())
                self._apply_missed_rounds(takes_mean=is_behind)
        return reports

    def wait_for_round(self) -> None:
        """Gives groupmates a moment to get this peer's last message, before it leaves without the final average."""
        if self.host.pending_round is not None:
            self.host.pending_round.wait(_LEAVE_S)

    def restore_from_peer(self, local_step: int, why: str) -> list[RoundReport]:
        """Replaces this peer's diverged model by another peer's. Raises DivergedError if that is not possible."""
        before = self.joiner.num_restores
        reports = self.finish_round(local_step)
        if self.joiner.num_restores == before:
            self._replace_diverged_model(why)
        return reports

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
            self.network.call(Commands.leave).result(timeout=_LEAVE_S)
        self.network.shutdown()

    def _take_load(self) -> bool:
        return self.weight_loads is not None and self.weight_loads.take_change()

    def _handle_load_before_step(self, local_step: int) -> list[RoundReport]:
        """Restarts averaging if the loop has loaded weights since the previous step."""
        was_loaded = self._take_load()
        # Some algorithms, such as Reptile, load weights at every step. Restarting each time would discard all rounds.
        is_new = was_loaded and not self._was_loaded_for_last_step
        self._was_loaded_for_last_step = was_loaded
        reports = self._restart_averaging(local_step) if is_new else []
        if is_new and self._has_stepped:
            self._notifier.say_once("loaded_weights", LOAD_WARNING)
        self._has_stepped = True
        return reports

    def _restart_averaging(self, local_step: int) -> list[RoundReport]:
        """Discards the round in flight, the references and the outer momentum, after the loop has replaced weights."""
        reports = self._complete_round(local_step, discards=True)
        self.pacer.lag.reset()
        self.exchange.reset()
        self.snapshot.capture(local_step)
        self.exchange.start()
        if not (self._has_stepped or self._is_external or self._is_guest):  # a later peer's checkpoint may be old
            self.joiner.set_generation(self.generation)
        return reports

    def _replace_diverged_model(self, why: str) -> None:
        self.joiner.restore_from_peer(why)
        self.exchange.start()

    def _start_rounds(self, local_step: int, *, from_round: int = 0, is_late: bool = False) -> None:
        self._snapshot_samples = self.snapshot.live_state.samples
        self.roster = self._last_roster = Roster.from_members(self.network.view.present)
        self._confirmed_view = None
        self.pacer.start(local_step, first_round=max(from_round, self.network.first_round), is_late=is_late)
        self.host.begin_first_step()

    def _update_roster(self, result: RoundResult) -> None:
        """Accepts a change of members once two rounds in a row show it, because one view may be incomplete.

        An isolated peer keeps its roster, so its shard stays the same.
        """
        if (view := self.network.view) is self._confirmed_view:
            return
        present = view.present  # a replacement keeps its predecessor's shard even before its first round
        roster = Roster.from_members(each for each in present if each.from_round <= result.round or each.incarnation)
        if not result.is_isolated and self.roster is not None:
            views = zip(roster, self._last_roster, self.roster, strict=True)
            self.roster = Roster(*(now if now == before else known for now, before, known in views))
        self._last_roster = roster
        self._confirmed_view = view if self.roster == roster == Roster.from_members(present) else None
