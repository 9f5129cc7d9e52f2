"""The training side of the `gossip` engine: it begins rounds and applies their results."""

from __future__ import annotations

import functools
import math
from dataclasses import replace

import torch
from torch import Tensor

from ray_gossip.config.gossip import WorkShare
from ray_gossip.config.schema import Config
from ray_gossip.events.causes import Cause, Code
from ray_gossip.events.records import RoundReport
from ray_gossip.mixing.worth import Worth
from ray_gossip.state.tensors.tensor_memory import concatenate_on_cpu, is_finite
from ray_gossip.state.training_state import TrainingState
from ray_gossip.swarm.codec.fused import FusedCodec
from ray_gossip.swarm.codec.kernel_cache import CACHE
from ray_gossip.swarm.codec.quantization import BlockLayout
from ray_gossip.swarm.codec.reference import BasisSource
from ray_gossip.swarm.codec.round_result import FinalResult
from ray_gossip.swarm.gossip.exchange import StateExchange
from ray_gossip.swarm.gossip.gain_control import GainControl
from ray_gossip.swarm.gossip.mean_notices import MeanNotices
from ray_gossip.swarm.gossip.reference_sharing import ReferenceSharing
from ray_gossip.swarm.gossip.round_log import DecisionLog, RoundLog
from ray_gossip.swarm.joining.averaging_state import AveragingState
from ray_gossip.swarm.joining.peer_engine import LEAVE_S, PeerEngine
from ray_gossip.swarm.joining.snapshot import Snapshot
from ray_gossip.swarm.link.ipc import StateTransfer
from ray_gossip.swarm.link.network_client import NetworkClient
from ray_gossip.swarm.link.round_link import RoundRequest
from ray_gossip.swarm.pacing.pacer import Deadline, Pacer
from ray_gossip.swarm.protocol.members import NO_VERSION, FinalWorth, MembershipView, ReferenceVersion

_NUM_COMPARED = 10_000  # values, which tell whether the final average has changed a model
_MIXED_NOTICE = (
    "the final average has changed the weights that this peer loaded after its last step: to keep them, call "
    "peer.leave() before you load them"
)
_LOAD_AFTER_JOIN_NOTICE = (
    "the loop has loaded weights after it joined a running swarm, so it takes the swarm's model again: load them "
    "before join"
)
LOAD_WARNING = (
    "the loop has loaded weights during training, and averaging with peers that have not yet done so undoes that: if "
    "all peers load, call peer.start_generation(1) after loading, 2 the next time, and so on"
)


class GossipEngine(PeerEngine):
    """Begins a round when one is due, and applies its result. The round itself runs in the network process."""

    def __init__(self, config: Config, network: NetworkClient) -> None:
        snapshot = Snapshot(
            network.memory.snapshot,
            averaging_state=self._averaging_state,
            usual_step_s=lambda: self.pacer.timer.usual_step_s,
            worth=lambda local_step: self.pacer.lag.worth(local_step),
            share_reference=lambda *request: self._references.share(*request),
        )
        super().__init__(config, network, snapshot)
        self._is_guest = self._swarm_settings.has_driver and self.peer_index >= self._swarm_settings.num_peers
        self._runs_rounds = config.engine == "gossip"
        self._is_absent = functools.partial(config.faults.is_absent, seed=config.seed)

        layout = BlockLayout.from_shape(network.shape, config.gossip.fragments)
        self.codec = FusedCodec(config.gossip, layout)
        self.exchange = StateExchange(config, network, self.codec)
        self.gain_control = GainControl(config.gossip, layout)
        self.pacer: Pacer = Pacer(
            config,
            network,
            self.codec.planner,
            serve_model_requests=snapshot.serve_model_requests,
            count_collectives=lambda: self.count_collectives(),
            needs_gain=lambda: snapshot.live_state.optimizer_steps.normalizes(snapshot.live_state.parameters),
        )
        self.equal_steps = self.pacer.equal_steps
        self._references: ReferenceSharing = ReferenceSharing(
            config.gossip, network, self.codec.planner, self.exchange, self.pacer
        )
        self._round_log = RoundLog()
        self._decision_log = DecisionLog(config.gossip, self.pacer, self.codec.planner)
        self._mean_notices = MeanNotices(config.gossip, network, self.gain_control)
        self._snapshot_samples = self._earlier_samples = 0  # when the latest round began, and the one before
        self._loaded_after_step: int | None = None
        self._latest_step = 0
        self._downloaded_worth = Worth()
        self._num_missed_steps = 0  # by which a round has just found this peer's model outdated
        self._has_stepped = self._was_loaded_for_last_step = False

    # ---- a round --------------------------------------------------------------------------------------------------

    def after_step(self, local_step: int) -> list[RoundReport]:
        pacer, state = self.pacer, self.snapshot.live_state
        self._latest_step = local_step
        pacer.stopwatch.end_step(state.device)
        self.network.restart_if_dead_or_hung()
        reports = self._handle_load_before_step(local_step)
        self.snapshot.serve_model_requests(local_step)
        if pacer.is_repeatable and self.gain_control.gains:  # or the gains would depend on how far the device is
            deadline = Deadline("device", self.gossip.max_pause_s)
            pacer.wait_until(state.step_gain.sampler.have_samples_arrived, deadline, local_step)

        reports += pacer.after_step(local_step, self._begin_round, self._apply_round, self._apply_missed_rounds)

        next_round = pacer.timer.next_round
        view = self.network.view
        num_peers = len(view.training_in_round(next_round - 1)) - view.num_sitting_out
        state.optimizer_steps.end_local_step()
        self.gain_control.begin_local_step(state, num_peers=num_peers, next_round=next_round)
        pacer.stopwatch.begin_step()
        return reports

    def _apply_missed_rounds(self, local_step: int, *, is_last: bool = False) -> None:
        missed = self.network.take_missed_rounds()
        self._references.apply_missed(missed)
        self._decision_log.record_missed_rounds(missed)
        if is_last or not self.network.has_listened:
            lag, num_missed = self.pacer.lag, self.pacer.lag.num_missed_steps(local_step)
            if self._references.take_missed_mean(local_step, is_outdated=lag.is_far_behind(local_step)):
                self._num_missed_steps = num_missed

    def skip_missed_steps(self, local_step: int) -> int:
        """Returns the local step at which to go on, which is the swarm's if this peer would miss the final average.

        That happens after a laptop has slept. A driver waits for its own peers.
        """
        num_missed, self._num_missed_steps = self._num_missed_steps, 0
        is_awaited = self._swarm_settings.has_driver and not self._is_guest
        if is_awaited or num_missed * self.pacer.timer.usual_step_s <= self.swarm.final_s:
            return local_step

        reached = min(local_step + num_missed, self.joiner.read_progress().max_local_step)
        if (reached - local_step) * self.pacer.timer.usual_step_s <= self.swarm.final_s:  # it has trained meanwhile
            return local_step
        self.pacer.skip_steps(local_step, reached)
        self._notifier.say(
            "took_swarm_model",
            f"this peer has fallen far behind, and continues with the swarm's model at local step {reached}",
        )
        return reached

    def _begin_round(self, local_step: int) -> None:
        """Plans a round, encodes its message, and hands it to `RoundRunner.run_round` in the network process."""
        pacer, state = self.pacer, self.snapshot.live_state
        round = pacer.begin_round(local_step).number
        pacer.stopwatch.begin_round(round)
        conditions = pacer.describe_round(
            is_sampled=self.gossip.consensus_target is not None or self.is_round_sampled(round),
            has_second_moments=state.optimizer_steps.has_second_moments(state.parameters),
        )
        if why := self._find_reason_for_stripes(state):
            conditions = conditions._replace(needs_stripes=True)
        if (rank := self.gossip.fixed_rank) and (why or not self.codec.layout.tiles.max_rank):
            why = why or "the model has no weight matrix of at least 16 rows and columns"
            self._notifier.say_once("unused_setting", f"gossip.low_rank={rank} is skipped: {why}")

        pacer.stopwatch.begin_work()
        self.snapshot.invalidate()
        wait_for_message = self.exchange.encode(round, conditions)
        pacer.round.blocked_s += pacer.stopwatch.end_work()

        plan = pacer.add_steps_to_plan(self.codec.planner.plan)
        if self._is_absent(round=round, peer_index=self.peer_index) and plan.format.kind != "exact":
            plan = plan._replace(role="absent")

        samples = state.samples
        request = RoundRequest(
            plan=plan,
            round=round,
            local_step=local_step,
            weight=float(max(1, samples - self._snapshot_samples)) if self.gossip.weight_by_samples else 1.0,
            wait_s=pacer.timer.groupmate_wait_s,
            reference_ids=self.codec.planner.reference_ids,
            attachment=self.gain_control.take_sample(state, round),
        )
        self._earlier_samples, self._snapshot_samples = self._snapshot_samples, samples
        self.network.start_round(request, wait_for_message)

    def _find_reason_for_stripes(self, state: TrainingState) -> str:
        """Returns why this peer cannot use low rank, or "" if it can."""
        if state.is_sharded:
            return "the model is sharded"
        if self.codec.rows.has_masks:
            return "the model has huge negative parameters, such as masks, which would drown the others"
        return ""

    def _apply_round(self, local_step: int, *, discards: bool = False) -> list[RoundReport]:
        """Applies the result of the round that has ended. Returns its report, unless it was overtaken.

        Args:
            discards: the round counts as failed instead.
        """
        pacer, began_at = self.pacer, self.pacer.round.local_step
        assert self.network.pending_round is not None
        sent, result = self.network.pending_round.request.plan, self.network.take_result()
        if discards:
            causes = (Cause(Code.WEIGHTS_REPLACED),)
            result = replace(result, outcome="failed", causes=causes, is_diverged=False)

        pacer.stopwatch.begin_work()
        self.exchange.apply(result)
        pacer.round.blocked_s += pacer.stopwatch.end_work()
        pacer.stopwatch.end_round()
        if result.is_behind and result.plan is not None and not pacer.lag.is_taking_mean:
            self._num_missed_steps = result.plan.worth.age - pacer.lag.age(began_at)
        pacer.end_round(result, local_step)
        if result.is_overtaken:
            self._snapshot_samples = self._earlier_samples
            return []

        if result.is_diverged:
            self._replace_diverged_model(f"at local step {began_at} its parameters are not finite")
        if result.outcome == "averaged":
            self.joiner.record_averaged_round()
            if pacer.lag.prefers_reference(result, local_step):
                self._references.take_mean_of_round(result.round, local_step)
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
        self._decision_log.record_round(sent, result)
        self._mean_notices.record_round(report, self.snapshot.live_state)
        return [report]

    def _complete_round(self, local_step: int, *, discards: bool = False) -> list[RoundReport]:
        """Waits for the round in flight, if there is one, and applies it."""
        if self.network.pending_round is None:
            return []
        self.pacer.finish_round(local_step)
        return self._apply_round(local_step, discards=discards)

    # ---- from joining to leaving ------------------------------------------------------------------------------------

    def copy_averaging_state(self) -> AveragingState:
        saved = {name: concatenate_on_cpu(pieces) for name, pieces in self._averaging_state().items()}
        worth = self.pacer.lag.worth(self._latest_step)
        saved["trained_ms"] = torch.tensor([worth.trained_ms, worth.parted_at_ms], device="cpu")
        if self.pacer.lag.time.lost_members:
            unshared_ms = self.pacer.lag.time.unshared_ms(present=self.network.view.find_training)
            saved["unshared_ms"] = torch.tensor([unshared_ms], device="cpu")
        if extra_age := worth.age - self._latest_step:
            saved["extra_age"] = torch.tensor([extra_age], dtype=torch.float32, device="cpu")
        return saved

    def load_averaging_state(self, saved: AveragingState) -> None:
        self.gain_control.load_state(saved)
        self.exchange.load_averaging_state(saved)
        self.pacer.lag.time.record_saved_training(int(saved.get("unshared_ms", 0)))
        trained_ms, parted_at_ms = map(int, saved.get("trained_ms", (0, 0)))
        self.pacer.lag.set_worth(Worth(trained_ms, int(saved.get("extra_age", 0)), parted_at_ms), 0)

    def _averaging_state(self) -> dict[str, list[Tensor]]:
        return self.gain_control.saved_state() | self.exchange.averaging_state()

    def _on_model(self, model: StateTransfer) -> None:
        self.pacer.lag.time.record_lost_training(present=self.network.view.find_training)
        self.load_averaging_state(model.averaging_state)
        self._references.record_download(model)
        self.pacer.lag.set_worth(model.origin.worth, model.local_step)
        self._downloaded_worth = model.origin.worth

    def set_share(self, share: WorkShare, *, is_starting: bool = False) -> None:
        self.pacer.set_share(share, is_starting=is_starting)

    def attach(self, state: TrainingState) -> None:
        self.exchange.attach(state)
        self.snapshot.attach(state)
        state.optimizer_steps.declare(self.gossip.normalized_optimizers)

    def join(self, *, num_initial_peers: int, local_step: int = 0, has_swarm_model: bool = False) -> MembershipView:
        if self.pacer.is_repeatable and not CACHE.wait() and not CACHE.failure:  # torch rounds differently
            self._notifier.say("no_kernels", "the CPU kernels are late, so this run may not repeat bit for bit")
        self.first_step = self.joiner.start_swarm(
            num_initial_peers=num_initial_peers, local_step=local_step, has_swarm_model=has_swarm_model
        )
        began_as = [member.began_as for member in self.network.view.present]
        is_shared = len({*began_as}) == 1 or not self.first_step  # those that built another model have the first's now
        self.exchange.start(is_shared=len(began_as) > 1 and is_shared)
        self._start_rounds(self.first_step)
        return self.network.view

    def join_running_swarm(self, *, own_step: int | None = None) -> int:
        start = self.joiner.join_running_swarm(own_step=own_step, catch_up=self._references.catch_up_after_download)
        local_step, lag = max(start.swarm_step, self._latest_step), self.pacer.lag
        lag.set_worth(lag.worth(start.model_step), local_step)
        lag.is_downloaded = True

        self.snapshot.capture(local_step)
        self.exchange.start()
        self._is_external = True
        self._start_rounds(local_step, from_round=start.from_round, is_late=True)
        return local_step

    def start_generation(self, local_step: int, generation: int) -> list[RoundReport]:
        self._take_load()
        reports = self._restart_averaging(local_step)
        self.joiner.set_generation(generation)
        return reports

    def run_final_round(self, local_step: int) -> FinalResult:
        reports = self.finish_round(local_step)
        self.snapshot.capture(local_step)
        if self.gossip.group_size > 1 and not is_finite(self.snapshot.values):
            self._replace_diverged_model(f"at local step {local_step}, its last, its parameters are not finite")

        sample = slice(None, None, 1 + len(self.snapshot.values) // _NUM_COMPARED)
        loaded = self.snapshot.values[sample].clone() if self._loaded_after_step == local_step else None
        self.pacer.lag.record_members(self.network.view)
        self.pacer.lag.end_lap(local_step, compute_s=self.pacer.timer.usual_step_s)
        final = self._run_final_average(local_step)
        if final.has_mean:
            if loaded is not None and not loaded.allclose(self.network.memory.mean[sample]):
                self._notifier.say("loaded_weights", _MIXED_NOTICE)
            self.snapshot.live_state.write_state(self.network.memory.mean)
        self._report_dropped_training(self.pacer.lag.time, final)
        return replace(final, reports=reports)

    def final_worth(self, local_step: int) -> FinalWorth:
        # All models count if they meet only now, or if one peer must not be able to outvote the others.
        if self.gossip.group_size == 1 or self.gossip.robust != "none" or not self._runs_rounds:
            return FinalWorth()
        return self.pacer.lag.final_worth(
            local_step,
            usual_step_s=self.pacer.timer.usual_step_s,
            has_shared_work=self.is_work_left is False,
            is_guest=self._is_guest,
        )

    def _write_final_reference(self, local_step: int) -> tuple[ReferenceVersion, BasisSource]:
        if self.codec.rows.has_masks:  # their differences would drown those of their neighbours
            return NO_VERSION, BasisSource()
        return self._references.write_final_reference(local_step)

    def finish_round(self, local_step: int, *, within_s: float = math.inf) -> list[RoundReport]:
        if self._take_load():  # the loop has loaded weights after its last step, such as its best ones
            self._loaded_after_step = local_step
            return self._restart_averaging(local_step)
        pacer, network = self.pacer, self.network
        if network.pending_round is not None and within_s < math.inf:
            pacer.wait_until(network.has_round_ended, Deadline("mean", within_s), local_step)
            if not network.has_round_ended():
                return []
        reports = self._complete_round(local_step)

        if network.has_listened:
            pacer.wait_until(network.stop_listening, Deadline("listener", min(within_s, LEAVE_S)), local_step)
            if network.stop_listening():  # no further round may come, in which a peer that is far behind could catch up
                self._apply_missed_rounds(local_step, is_last=True)
        return reports

    def restore_from_peer(self, local_step: int, why: str) -> list[RoundReport]:
        before = self.joiner.num_restores
        reports = self.finish_round(local_step)
        if self.joiner.num_restores == before:
            self._replace_diverged_model(why)
        return reports

    def _take_load(self) -> bool:
        return self.weight_loads is not None and self.weight_loads.take_change()

    def _handle_load_before_step(self, local_step: int) -> list[RoundReport]:
        """Restarts averaging if the loop has loaded weights since the previous step."""
        was_loaded = self._take_load()
        if was_loaded and self._is_external and not self._has_stepped:
            self._undo_load_after_join()
            was_loaded = False

        # Some algorithms, such as Reptile, load weights at every step. Restarting each time would discard all rounds.
        is_new = was_loaded and not self._was_loaded_for_last_step
        self._was_loaded_for_last_step = was_loaded
        reports = self._restart_averaging(local_step) if is_new else []
        if is_new and self._has_stepped:
            self._notifier.say_once("loaded_weights", LOAD_WARNING)
        self._has_stepped = True
        return reports

    def _undo_load_after_join(self) -> None:
        """A script that loads its initial weights after `join` does so in a replacement too."""
        self.snapshot.live_state.write_state(self.snapshot.values)  # no round has overwritten the download yet
        self._notifier.say("took_swarm_model", _LOAD_AFTER_JOIN_NOTICE)

    def _restart_averaging(self, local_step: int) -> list[RoundReport]:
        """Discards the round in flight and all that earlier rounds have left, after the loop has replaced weights."""
        reports = self._complete_round(local_step, discards=True)
        self.pacer.record_missed_rounds(self.network.restart_averaging())
        self.pacer.lag.record_replaced_weights(local_step)
        self.exchange.reset()
        self.snapshot.capture(local_step)
        self.exchange.start()
        if not (self._has_stepped or self._is_external or self._is_guest):  # a later peer's checkpoint may be old
            self.joiner.set_generation(self.generation)
        return reports

    def _replace_diverged_model(self, why: str) -> None:
        self.joiner.restore_from_peer(why)
        self.snapshot.capture(self._latest_step)  # at the donor's step, a copy for another peer would get a wrong age
        # The residuals are rounding errors of the diverged model, so they would spoil the next mean.
        self.pacer.record_missed_rounds(self.network.restart_averaging())
        self.pacer.lag.set_worth(self._downloaded_worth, self._latest_step)
        self.pacer.lag.is_downloaded = True
        self.exchange.start()

    def _start_rounds(self, local_step: int, *, from_round: int = 0, is_late: bool = False) -> None:
        self._snapshot_samples = self.snapshot.live_state.samples
        self._latest_step = local_step
        self._start_roster()
        self.pacer.start(local_step, first_round=max(from_round, self.network.first_round), is_late=is_late)
        self.pacer.stopwatch.begin_first_step(self.snapshot.live_state.device)
        self.pacer.await_first_steps()
