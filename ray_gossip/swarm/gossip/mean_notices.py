"""Tells the user whether steps are rescaled by a gain, and what the run has seen that differs from DDP."""

from __future__ import annotations

from ray_gossip.config.gossip import GossipConfig
from ray_gossip.config.unused_settings import fragments_turn_off_gain
from ray_gossip.events.notifier import Notifier
from ray_gossip.events.records import RoundReport
from ray_gossip.mixing.update_samples import MIN_ROBUST_GROUPMATES
from ray_gossip.state.mean_reasons import MeanReasons
from ray_gossip.state.training_state import TrainingState
from ray_gossip.swarm.codec.kernel_cache import CACHE
from ray_gossip.swarm.gossip.gain_control import GainControl
from ray_gossip.swarm.link.network_client import NetworkClient

_OBSERVED_ROUNDS = 64  # a notice describes what the majority of this many rounds did
_OBSERVED_STEPS = 256  # or of the rounds in this many steps, so that a run with rare rounds hears it early too
_REMEDY = "for DDP's training, set gossip.average=gradients"
_WEAK_DECAY = (
    "some steps have no gradient; if other peers have one then, weight decay is weaker than under DDP: give them a "
    "gradient of zeros, or use AdamW"
)
_PLAIN = "most steps are not rescaled (gossip.rescale), so the swarm needs more samples than DDP: "


class MeanNotices:
    """Makes the first peer say what most rounds do, once for each case."""

    def __init__(self, gossip: GossipConfig, network: NetworkClient, gain_control: GainControl) -> None:
        self._gossip = gossip
        self._aims_at_ddp = (gossip.has_gain or fragments_turn_off_gain(gossip)) and gossip.seconds is None
        self._network = network
        self._gain_control = gain_control
        self._num_rounds = self._num_steps = 0  # since the latest decision
        self._num_rounds_with_gain = 0
        self._notifier = Notifier(network.notices.append)

    def record_round(self, report: RoundReport, state: TrainingState) -> None:
        if report.outcome != "averaged":
            return
        if CACHE.failure:
            self._report_missing_kernels(CACHE.failure, report.peer_index)
        self._num_rounds += 1
        self._num_steps += report.interval_steps or 0
        if report.rescale_factor:
            self._num_rounds_with_gain += 1
            if state.step_gain.has_run_out_of_memory:
                self._notifier.say_once(
                    "gain_on_host",
                    f"its steps wait for a copy of the parameters on the host, because {state.device} is full",
                )

        is_speaker = self._is_speaker(report.peer_index)
        if is_speaker:
            state.optimizer_steps.watch_for_clip()
        if self._num_rounds < _OBSERVED_ROUNDS and self._num_steps < _OBSERVED_STEPS:
            return

        if is_speaker:
            self._report_active_clip(state)
            within_steps = max(self._num_rounds, self._num_steps) // 2
            self._explain(MeanReasons(state, within_steps=within_steps, repeated=self._gain_control.repeated))
        self._num_rounds = self._num_steps = self._num_rounds_with_gain = 0

    def _is_speaker(self, peer_index: int) -> bool:
        """Returns whether this is the first peer of a run whose settings aim at DDP's steps."""
        training = self._network.view.training
        return self._aims_at_ddp and bool(training) and training[0].peer_index == peer_index

    def _report_active_clip(self, state: TrainingState) -> None:
        limit = state.optimizer_steps.active_clip_limit(state.parameters)
        num_peers = len(self._network.view.training)
        if limit is None or num_peers < 2:
            return
        text = f"gradients are clipped to the norm {limit:.3g} in each peer, so rare samples count less than under DDP"
        if not state.optimizer_steps.normalizes(state.parameters):
            text += f", and SGD needs up to {num_peers**0.5:.2g} times DDP's limit for steps of the same length"
        self._notifier.say_once("gradient_clip", f"{text}: {_REMEDY}")

    def _explain(self, reasons: MeanReasons) -> None:
        if reasons.rescaled and (why_plain := self._why_plain()):
            self._notifier.say_once("plain_mean", _PLAIN + why_plain, about=why_plain)
        elif reasons.rescaled:
            self._explain_rescaling(reasons)
        for reason, indices in reasons.plain.items():
            self._notifier.say_once("plain_mean", f"for {reasons.describe(indices)}, {reason}", about=reason)
        for name, indices in reasons.sparse.items():
            text = (
                f"{name} gets sparse gradients for {reasons.describe(indices)}, so rare rows move less than under DDP"
            )
            self._notifier.say_once("sparse_gradients", f"{text}: {_REMEDY}", about=name)
        if reasons.weakly_decayed:
            self._notifier.say_once("weak_decay", f"for {reasons.describe(reasons.weakly_decayed)}, {_WEAK_DECAY}")

    def _explain_rescaling(self, reasons: MeanReasons) -> None:
        text = f"peers rescale their steps (gossip.rescale) for {reasons.describe(reasons.rescaled)}"
        text += ", and those of SGD need no rescaling" if reasons.linear else ""
        self._notifier.say_once("rescaled", text, about=bool(reasons.plain))

    def _report_missing_kernels(self, reason: str, peer_index: int) -> None:
        """Warns that the CPU kernels are missing. A node's peers share them, so only the first of these peers warns."""
        first_by_node = {member.node: member.peer_index for member in reversed(self._network.view.training)}
        if peer_index in first_by_node.values():
            text = f"rounds on this node use torch instead of the faster CPU kernels: {reason}"
            self._notifier.say_once("no_kernels", text)

    def _why_plain(self) -> str:
        """Returns why most of the latest steps had no gain, or "" if they had one."""
        gossip = self._gossip
        if not gossip.has_gain:
            return f"gossip.fragments={gossip.fragments} averages each parameter too rarely"
        if 2 * self._num_rounds_with_gain < self._num_rounds:
            return "a round takes too many steps; a larger batch or gradient accumulation makes steps longer"
        if self._gain_control.estimator.has_compared:
            return ""
        if gossip.robust != "none":
            return f"with gossip.robust, that needs groups of {MIN_ROBUST_GROUPMATES + 1} or more"
        return "no updates could be compared: they are almost all zero, or its groupmates have another gossip.rescale"
