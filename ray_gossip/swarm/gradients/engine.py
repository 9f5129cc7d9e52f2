"""The training side of rounds that carry gradients. `protocol/gradient_rounds.py` says how they survive failures."""

from __future__ import annotations

import math
import os
import time
import zlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

import torch
from torch import Tensor

from ray_gossip.config.gossip import WorkShare
from ray_gossip.config.schema import Config
from ray_gossip.errors import DivergedError, SwarmError
from ray_gossip.events.awake_timer import AwakeTimer
from ray_gossip.events.causes import Code, cause_codes, describe_causes
from ray_gossip.events.records import RoundReport
from ray_gossip.mixing.gradient_bits import GradientBits
from ray_gossip.state.gradients import GradientKind
from ray_gossip.state.tensors.device import profiled
from ray_gossip.state.training_state import TrainingState
from ray_gossip.swarm.codec.reference import BasisSource
from ray_gossip.swarm.codec.round_result import FinalResult, RoundResult
from ray_gossip.swarm.gossip.round_log import RoundLog
from ray_gossip.swarm.gradients.buffers import BufferBroadcast
from ray_gossip.swarm.gradients.exchange import GradientExchange
from ray_gossip.swarm.gradients.script_models import ScriptModel, ScriptModels
from ray_gossip.swarm.gradients.step_state import (
    LoaderPosition,
    StepState,
    has_diverged,
    parse_step_state,
    relative_distance,
    sample_weights,
)
from ray_gossip.swarm.joining.averaging_state import AveragingState
from ray_gossip.swarm.joining.peer_engine import PeerEngine
from ray_gossip.swarm.joining.snapshot import MemoryBudget, SharedReference, Snapshot
from ray_gossip.swarm.link.ipc import FailedDownload, ModelRequest, StateTransfer
from ray_gossip.swarm.link.network_client import NetworkClient
from ray_gossip.swarm.link.round_link import RoundRequest
from ray_gossip.swarm.pacing.speeds import RelativeSpeeds
from ray_gossip.swarm.pacing.training_time import TrainingTime
from ray_gossip.swarm.protocol.history import History
from ray_gossip.swarm.protocol.members import FinalWorth, MembershipView
from ray_gossip.swarm.protocol.messages import ModelOrigin, to_wire
from ray_gossip.swarm.protocol.round_plan import MAX_SHORT_COUNT, GradientPlan, MessageFormat, RoundPlan

_POLL_S = 0.05
_BRIEF_WAIT_S = 1.0  # a peer that is to stop waits this long for a round, so that all stop at the same step
_NOTICE_S = 15.0  # a longer wait would look like a hang
_RECOVERY_S = 60.0  # beyond twice `gossip.max_pause_s`, after which a peer that gets no mean gives up
_MAX_REPEATS = 8  # of one round, after downloads of a model and restarts of the network process
_ROUNDING, _FAR_APART = 1e-4, 1e-2  # distances between two models; different devices round a step differently
_SETTLING_ROUNDS = 16  # after which a peer that has taken over a model has surely ended that step
_STEPS_WITHOUT_ROUND = 8
_HAS_GONE = {Code.HAS_LEFT, Code.IS_DONE, Code.NO_OTHERS}


class AveragedGradients(NamedTuple):
    """The result of a backward pass, for all ranks of the peer."""

    reports: Sequence[RoundReport] = ()
    members: Sequence[StepState] = ()  # the leader first
    kinds: Sequence[GradientKind] = ()  # of the gradients; empty if they are unchanged
    taken_step: int | None = None  # the local step of the model that this peer has taken over, if it has
    hyperparameters: bytes = b""  # the leader's, if this peer must use them


class _ScriptSnapshot(Snapshot):
    """Gives a model away with all optimizers of its script."""

    optimizer_error: Exception | None = None  # from the latest model that it has taken over

    def _export_optimizer_state(self, budget: MemoryBudget, *, is_compact: bool) -> dict[str, Tensor]:
        return self.live_state.script_optimizers.export(budget.reserve)

    def _import_optimizer_state(self, exported: Mapping[str, Tensor]) -> None:
        self.optimizer_error = None
        try:
            self.live_state.script_optimizers.load(exported)
        except Exception as error:  # `_take_model` raises it; `Snapshot` would only warn
            self.optimizer_error = error


class GradientEngine(PeerEngine):
    """Replaces the gradients by their mean over all peers.

    Args:
        while_waiting: is called regularly during a long wait for a mean, with the local step.
    """

    snapshot: _ScriptSnapshot

    def __init__(self, config: Config, network: NetworkClient, while_waiting: Callable[[int], None]) -> None:
        snapshot = _ScriptSnapshot(
            network.memory.snapshot,
            averaging_state=dict,
            usual_step_s=lambda: self._step_s,
            worth=lambda local_step: self.history.worth,
            share_reference=self._describe_model,
        )
        super().__init__(config, network, snapshot)
        self._while_waiting = while_waiting
        self._round_log = RoundLog()
        self._bit_choice = GradientBits()
        self._bits = 8 if self.gossip.compression == "auto" else self.gossip.bits

        self.history = History()
        self._time = TrainingTime(time.monotonic, self._notifier)
        self._speeds = RelativeSpeeds()
        self._num_passes = 0  # which `_time` counts as steps
        self._step_s: float = 0.0  # of the latest backward pass, with its round
        self._joined_with: StateTransfer | None = None  # until the first backward pass
        self._script, self._model = ScriptModels.of_this_thread(), ScriptModel()
        self._script.models.add(self._model)
        self._since_round = 0  # see `StepState`
        self._step_began_in: int | None = None  # the first round of this local step, if the loop's steps are counted
        self._group: Sequence[int] = ()  # of the latest round
        self._leader: int | None = None  # of that group, unless this peer was no member
        self.buffers = BufferBroadcast(network.send_note)
        self._num_steps_without_round = 0
        self._num_missed_steps = 0
        self._num_steps_after_others = 0  # since another member has finished

    # ---- a round --------------------------------------------------------------------------------------------------

    def average(
        self, local_step: int, *, weight: int, positions: tuple[LoaderPosition, ...], compute_s: float
    ) -> AveragedGradients:
        """Runs a round. A peer that is behind first takes over the model and the optimizers of a member.

        Args:
            weight: the number of ranks whose mean this peer's gradients are.
            compute_s: the usual time of a local step without its rounds.

        Raises:
            SwarmError: this peer gets no mean, or cannot take the same steps as the others.
            DivergedError: the parameters are not finite.
        """
        if self.network.pending_round is not None:  # Ctrl-C has ended the previous wait
            self._wait_for_result(local_step)
        began_at, taken_step = time.monotonic(), None
        self._num_passes += 1
        self._speeds.update(self.network.view)
        trained_ms = round(self._speeds.of(self.peer_index) * self._time.end_lap(self._num_passes, compute_s=compute_s))
        begins_iteration = self._script.begin_round(self._model) or self._step_began_in is None  # or no step counts
        if (model := self._joined_with) is not None:  # since then, the script may have built its optimizers
            taken_step = local_step = self._load_model(model, local_step)
            del model

        for _ in range(_MAX_REPEATS):
            is_behind = taken_step is not None
            gradients = GradientPlan(self.history, min(trained_ms, MAX_SHORT_COUNT), begins_iteration, is_behind)
            plan = RoundPlan(self._encode(is_behind=is_behind), self.history.digest, gradients=gradients)
            own = self._describe_step(positions, compute_s, is_behind=is_behind)
            request = RoundRequest(plan, self.history.round, local_step, float(weight), self.gossip.max_pause_s)
            request = request._replace(attachment=to_wire(own))
            if len(self._script.models) > 1:  # their swarms would have to replay the same number of iterations
                request = request._replace(invited=self._find_invited(), replays=False)
            self.network.start_round(request, None)
            result = self._wait_for_result(local_step)

            if result.plan is not None:
                self._step_s = compute_s + result.allreduce_s
                averaged = self._apply(result, own, local_step, blocked_s=time.monotonic() - began_at)
                return averaged._replace(taken_step=taken_step)

            why = describe_causes(result.causes)
            if Code.RESTARTS in cause_codes(result.causes):
                self.network.wait_for_restart(self.swarm.start_s)
            elif not result.donors:
                break
            elif not begins_iteration:  # the swarm's backward pass may be another one, as in a GAN
                return AveragedGradients()
            elif isinstance(taken := self._take_model(result.donors, local_step), FailedDownload):
                why = taken.reason
            else:
                taken_step = local_step = taken
        raise SwarmError(f"this peer cannot average its gradients at local step {local_step}: {why}")

    def _encode(self, *, is_behind: bool) -> MessageFormat:
        format = self.exchange.layout.whole_format(self._bits, "gradients")._replace(is_sampled=False)
        self.snapshot.invalidate()
        self.buffers.skip_to(self.history.round + 1)
        self.snapshot.live_state.gradients.is_leader = self._leader == self.peer_index and not is_behind
        self._leader = None
        self.exchange.encode(format)
        return format

    def _find_invited(self) -> tuple[str, ...]:
        processes = self._script.latest_group
        return tuple(member.peer_id for member in self.network.view.training if member.process in processes)

    def _describe_step(self, positions: tuple[LoaderPosition, ...], compute_s: float, *, is_behind: bool) -> StepState:
        state = self.snapshot.live_state
        has_only_sgd = {*map(type, state.optimizer_steps.optimizers)} == {torch.optim.SGD}
        return StepState(
            is_behind=is_behind,
            since_round=self._since_round,
            peer_index=self.peer_index,
            wanted_bits=self._bit_choice.wanted(compute_s) if has_only_sgd else 8,
            weights=sample_weights(state.parameters, self.history.round),
            hyperparameters=state.script_optimizers.hyperparameters(),
            positions=positions,
        )

    @profiled("wait")
    def _wait_for_result(self, local_step: int) -> RoundResult:
        """Gives the model to peers that are behind meanwhile. An all-reduce has its own deadline."""
        pending, signals, waited_s = self.network.pending_round, self.network.signals, 0.0
        assert pending is not None
        timer = AwakeTimer(time.monotonic, max_lap_s=_POLL_S)
        while not pending.wait(_POLL_S):
            lap_s = timer.lap_s()
            self.network.restart_if_dead_or_hung()
            if pending.request.plan.gradients.begins_iteration or waited_s >= _BRIEF_WAIT_S:
                self.snapshot.serve_model_requests(local_step)
            if self.network.view.has_download:
                self._notifier.say_once(
                    "catching_up",
                    "training pauses while a peer downloads the model or its latest means",
                    about="others",
                )
                waited_s = _BRIEF_WAIT_S
            elif self.network.is_unlinked:  # another notice has said why it waits
                waited_s = min(waited_s + lap_s, _BRIEF_WAIT_S)
            elif not signals.is_in_allreduce:
                waited_s += lap_s
            if waited_s >= _BRIEF_WAIT_S or signals.is_in_allreduce:
                self._check_long_wait(waited_s)
                self._while_waiting(local_step)
        return self.network.take_result()

    def _check_long_wait(self, waited_s: float) -> None:
        index, max_pause_s = self.network.signals.missing.peer_index, self.gossip.max_pause_s
        awaited = "the others to take it into their group" if index < 0 else f"the gradients of peer-{index:02d}"
        advice = f"(gossip.max_pause_s={max_pause_s:g}); as under DDP, all peers must run the same backward passes"
        if index < 0 and self.gossip.quorum > 1:
            awaited = f"a group of at least {self.gossip.quorum} peers"
            advice = "(gossip.min_group_size); start more peers, or lower that quorum"

        if waited_s > 2 * max_pause_s + _RECOVERY_S:
            raise SwarmError(f"this peer has waited {waited_s:.0f} s for {awaited}: can all peers reach each other?")
        if waited_s >= _NOTICE_S:
            self._notifier.say_once(
                "waiting_for_step",
                f"waiting for {awaited} {advice}",
                about=advice,
            )

    def _apply(self, result: RoundResult, own: StepState, local_step: int, *, blocked_s: float) -> AveragedGradients:
        assert result.plan is not None
        kinds = self.exchange.decode(result.plan.format) if result.outcome == "averaged" else []
        self.history = self.history.extend(result.plan.reference_id, trained_ms=result.plan.gradients.trained_ms)
        self._time.record_loss({*self._group} - {*result.group, self.peer_index})
        self._time.record_mean(result.group, is_complete=True, present=result.group.__contains__)

        members = self._parse_members(result) or [own]
        if self.peer_index in result.group:
            self._leader = members[0].peer_index
            if result.outcome == "averaged" and not own.is_behind:
                self.exchange.codec.keep_residual()
        else:
            if members[0].hyperparameters != own.hyperparameters:  # it must repeat the step that the others took
                self._since_round = self.history.round
            result.group = tuple(sorted((*result.group, self.peer_index)))
            self._notifier.say_once("catching_up", "it has missed steps, and repeats them with the others' gradients")
        if len(self._script.models) > 1:
            members_now = self.network.view.present
            self._script.latest_group = {each.process for each in members_now if each.peer_index in result.group}
        self.network.signals.last_started_round = result.round
        self._group = result.group
        self._update_roster(result)

        self._compare_with_leader(own, members[0], local_step)
        self._choose_bits(result, members)
        self._report_absent_members(result)

        report = result.to_report(
            peer_index=self.peer_index, began_at=local_step, ended_at=local_step, interval_steps=1, blocked_s=blocked_s
        )
        self._round_log.record_round(report)
        return AveragedGradients([report], members, kinds, None, self._hyperparameters_to_take(own, members[0]))

    def _parse_members(self, result: RoundResult) -> list[StepState]:
        """Returns the leader first. No other peer's message may end this peer's training."""
        members = [*map(parse_step_state, result.step_states)]
        if None in members:
            text = "a peer describes its steps in a form that this one cannot read: use the same version in all peers"
            self._notifier.say_once("models_differ", text, about="malformed")
        return sorted(filter(None, members))

    def _hyperparameters_to_take(self, own: StepState, leader: StepState) -> bytes:
        if not self._since_round or leader.hyperparameters == own.hyperparameters:
            return b""
        if self.history.round > self._since_round + _SETTLING_ROUNDS:
            self._notifier.say_once(
                "schedule_restarted",
                f"its scheduler has missed steps, so it uses the learning rate of peer-{leader.peer_index:02d}; once "
                "all earlier peers are gone, the swarm gets its wrong rate: add peer.follow_progress(scheduler)",
            )
        return leader.hyperparameters

    def _choose_bits(self, result: RoundResult, members: Sequence[StepState]) -> None:
        if result.plan is None or result.outcome != "averaged":
            return
        bits = result.plan.format.bits
        if members[0].peer_index == self.peer_index:
            text = f"each backward pass waits for the mean of all gradients, in {bits} bits for each value"
            self._notifier.say_once("pace", text, about=bits)
        if self.gossip.compression == "auto":
            if not result.is_fetched:
                self._bit_choice.record(round=result.round, bits=bits, seconds=result.allreduce_s)
            self._bits = max(each.wanted_bits for each in members)  # the slowest peer knows the time of a step

    def _report_absent_members(self, result: RoundResult) -> None:
        for cause in result.causes:
            if cause.code not in _HAS_GONE and self.peer_index == result.group[0]:
                advice = "; if its pause is intended, raise gossip.max_pause_s" if cause.code is Code.TOO_LATE else ""
                text = f"training goes on without the gradients of a peer: {describe_causes([cause])}{advice}"
                self._notifier.say_once("left_out", text, about=cause.peer_index)

    # ---- one model ------------------------------------------------------------------------------------------------

    def broadcast_buffers(self, buffers: Sequence[Tensor], local_step: int) -> None:
        """Gives this peer the leader's buffers. A peer that is catching up, or has lost its leader, keeps its own."""
        others = {each.peer_index: each.peer_id for each in self.network.view.present}
        others.pop(self.peer_index, None)
        leader = self._leader

        def keeps_waiting(waited_s: float) -> bool:
            if waited_s >= _BRIEF_WAIT_S:
                self.network.restart_if_dead_or_hung()
                self._while_waiting(local_step)
            if waited_s >= min(_NOTICE_S, self.gossip.max_pause_s):
                self._notifier.say_once(
                    "waiting_for_step",
                    f"waiting for the buffers of peer-{leader:02d} (gossip.max_pause_s={self.gossip.max_pause_s:g}); "
                    "as under DDP, call model.module for a forward pass that only some ranks run",
                    about="buffers",
                )
            is_present = any(each.peer_id == leader_id for each in self.network.view.present)
            return is_present and waited_s < self.gossip.max_pause_s

        if leader == self.peer_index and others:
            self.buffers.publish(buffers, [*others.values()])
        elif leader is not None and (leader_id := others.get(leader)):
            self.buffers.receive(buffers, leader_id, keeps_waiting=keeps_waiting)

    def _compare_with_leader(self, own: StepState, leader: StepState, local_step: int) -> None:
        """Notices a script that turns equal gradients into different steps."""
        if has_diverged(own.weights):
            self.restore_from_peer(local_step, f"at local step {local_step} its parameters are not finite")
        if (distance := relative_distance(own.weights, leader.weights)) <= _ROUNDING:
            return

        names = self.snapshot.live_state.parameter_names
        finding = f"{names[(self.history.round - 1) % len(names)]} differs from that of peer-{leader.peer_index:02d}"
        if self._since_round and distance > _FAR_APART:  # its gradients would spoil the mean
            raise SwarmError(
                f"{finding}, although this peer has taken over the swarm's model: its steps depend on something that "
                "it could not take over, such as master copies or its own count of steps; use peer.local_step for that"
            )
        self._notifier.say_once(
            "models_differ",
            f"{finding} at local step {local_step}, as it would under DDP: let all peers load the same weights, use "
            "the same learning rate, and skip the same steps",
        )

    @profiled("catch_up")
    def _take_model(self, donors: Sequence[str], local_step: int) -> int | FailedDownload:
        """Returns the local step of the model that this peer has taken over."""
        answer = self.joiner.download(donors, axis=0)
        if isinstance(answer, FailedDownload):
            return FailedDownload(f"it got no model: {answer.reason}")
        if answer.origin.history is None or answer.origin.history <= self.history:
            return FailedDownload("the others did not wait until it had their model: raise gossip.max_pause_s")
        return self._load_model(answer, local_step)

    def _load_model(self, answer: StateTransfer, local_step: int) -> int:
        """Takes over a model within a backward pass, and returns its local step."""
        self.joiner.load(answer)
        self._time.drop(present=self.network.view.find_training)
        self._joined_with = None
        if answer.local_step and (error := self.snapshot.optimizer_error) is not None:
            raise SwarmError(
                f"this peer cannot take the swarm's steps without the state of its optimizer: {error}"
            ) from error
        for gradient in (each.grad for each in self.snapshot.live_state.parameters):
            if gradient is not None and not gradient.is_sparse:  # its weight of 0 would not keep NaN out of the mean
                gradient.nan_to_num_(posinf=0, neginf=0)
        if self._step_began_in is not None:
            text = (
                f"it was left behind at local step {local_step}, and goes on with the model of step {answer.local_step}"
            )
            self._notifier.say("took_swarm_model", text)

        self._since_round = max(1, self.history.round)
        self._num_missed_steps += max(0, answer.local_step - local_step)
        return answer.local_step

    def _on_model(self, model: StateTransfer) -> None:
        self.history = model.origin.history or History(model.origin.worth.trained_ms)
        if model.origin.history is not None:
            self._joined_with = model

    def _describe_model(self, request: ModelRequest, local_step: int, state: Tensor) -> SharedReference | None:
        """Returns None outside of a round, when the script may have applied only a part of the latest mean."""
        if self.network.pending_round is None:
            return None
        return ModelOrigin(self.history.worth, self.history.digest, history=self.history), BasisSource()

    def restore_from_peer(self, local_step: int, why: str) -> list[RoundReport]:
        advice = f"the training has diverged: lower {self.joiner.learning_rate_name}"
        raise DivergedError(f"{why}, and all peers hold the same model: {advice}")

    # ---- from joining to leaving ------------------------------------------------------------------------------------

    def attach(self, state: TrainingState) -> None:
        self.exchange = GradientExchange(self.gossip, state, self.network.shape, self.network.memory, self._notifier)
        self.snapshot.attach(state)
        self.network.update_record(process=f"{self._script.id} {os.getpid()}")

    def set_share(self, share: WorkShare, *, is_starting: bool = False) -> None:
        """Lets the ranks of a job await each other as under DDP, or one could run ahead into a collective."""
        is_awaited = share != "shared" and self.count_collectives() is not None
        max_silence_s = self.gossip.max_pause_s if is_awaited else 0.0
        if max_silence_s != self.network.own_member.max_silence_s:
            self.network.update_record(max_silence_s=max_silence_s)

    def join(self, *, num_initial_peers: int, local_step: int = 0, has_swarm_model: bool = False) -> MembershipView:
        self.first_step = self.joiner.start_swarm(
            num_initial_peers=num_initial_peers, local_step=local_step, has_swarm_model=has_swarm_model
        )
        # Peers may have saved at different steps. Their first round then gives all of them the latest model.
        digest = zlib.crc32(self.snapshot.live_state.digest().encode()) if self.first_step else 0
        trained_ms = max(self.history.trained_ms, 1 + self.first_step)  # a saved state may have only the step
        self.history = History(trained_ms, round=max(0, self.network.first_round), digest=digest)
        self._group = tuple(sorted(each.peer_index for each in self.network.view.training))
        self._leader = min(self._group, default=None)
        self.buffers.skip_to(self.history.round)
        self._start_roster()
        return self.network.view

    def join_running_swarm(self, *, own_step: int | None = None) -> int:
        start = self.joiner.join_running_swarm(own_step=own_step)
        local_step = start.model_step if own_step is None else start.swarm_step
        if self._joined_with is None:  # its model counts only if all others have gone by its first round
            self.history = History(max(0, self.history.trained_ms - 1), digest=-2 - self.peer_index)
        self._num_missed_steps = local_step
        self._is_external = True
        self._start_roster()
        return local_step

    def after_step(self, local_step: int) -> list[RoundReport]:
        self._check_step_had_round()
        self._step_began_in = self.history.round
        self.snapshot.live_state.optimizer_steps.end_local_step()
        self._model.num_steps += 1
        self.snapshot.record_step(local_step)

        finished = {each.peer_index for each in self.network.view.present if not each.is_training}
        self._num_steps_after_others = self._num_steps_after_others + 1 if finished - {*self._group} else 0
        return []

    def _check_step_had_round(self) -> None:
        had_round = self._step_began_in != self.history.round
        self._num_steps_without_round = 0 if had_round else self._num_steps_without_round + 1
        if self._num_steps_without_round == _STEPS_WITHOUT_ROUND:
            self._notifier.say_once(
                "models_differ",
                f"{_STEPS_WITHOUT_ROUND} steps have had no round, so each peer trains alone: as under DDP, gradients "
                "must come from backward(), through the wrapper and outside no_sync; or set gossip.average=weights",
                about="no round",
            )

    def start_generation(self, local_step: int, generation: int) -> list[RoundReport]:
        self.joiner.set_generation(generation)
        return []

    def copy_averaging_state(self) -> AveragingState:
        """Leaves out the residual. It is smaller than the rounding of one step, so it is not worth its bytes."""
        return {
            "since_round": torch.tensor([self._since_round], dtype=torch.float32, device="cpu"),
            "trained_ms": torch.tensor([self.history.trained_ms] * 2, device="cpu"),
        }

    def load_averaging_state(self, saved: AveragingState) -> None:
        self._since_round = int(saved.get("since_round", 0))
        self.history = History(int(saved.get("trained_ms", [0])[0]))

    def finish_round(self, local_step: int, *, within_s: float = math.inf) -> list[RoundReport]:
        self.buffers.skip_to(self.history.round + 1)
        self._announce_end(local_step)
        if self.network.pending_round is not None and within_s == math.inf:  # it still reads the shared memory
            self._wait_for_result(local_step)
        return []

    def shutdown(self) -> None:
        self._script.models.discard(self._model)
        super().shutdown()

    def run_final_round(self, local_step: int) -> FinalResult:
        """Gives all peers the model with the best history. Usually all hold it already, and it stays as it is."""
        self.snapshot.capture(local_step)
        final = self._run_final_average(local_step)
        if final.has_mean:
            self.snapshot.live_state.write_state(self.network.memory.mean)
        if self.peer_index in final.outdated_peers:
            self._notifier.say(
                "final_average", "it has not ended at the same step as the others, and takes their model"
            )
        self._report_dropped_training(self._time, final)
        return replace(final, outdated_peers={})

    def final_worth(self, local_step: int) -> FinalWorth:
        # A loop that counts its own steps makes up for those that it has missed, on its own data alone.
        is_making_up = 0 < self._num_steps_after_others <= self._num_missed_steps
        return FinalWorth((History() if is_making_up else self.history).worth)
