"""Tells the user whether rounds rescale their mean, and if they do not, why."""

from __future__ import annotations

from collections import Counter

from ray_gossip.codec.kernel_cache import CACHE
from ray_gossip.codec.planning import RoundPlanner
from ray_gossip.config import GossipConfig
from ray_gossip.events.records import Notice, RoundReport
from ray_gossip.link.network_client import NetworkClient
from ray_gossip.mixing.rescaling import NORMALIZING_OPTIMIZERS
from ray_gossip.training.optimizer_steps import is_known_optimizer
from ray_gossip.training.training_state import TrainingState

_OBSERVED_ROUNDS = 64  # of which most must agree before the user is told
_OBSERVED_STEPS = 256  # in which fewer rounds suffice, or a run with rare rounds would be told last
_RESCALED = (
    "rounds rescale the mean of the updates (gossip.rescale), so the learning rate that suits DDP suits this run"
)
_PLAIN = "most rounds do not rescale their mean (gossip.rescale), so the swarm needs more samples than DDP: "


class MeanNotices:
    """Makes the first peer say what most rounds do, once for each case."""

    def __init__(self, gossip: GossipConfig, network: NetworkClient, planner: RoundPlanner) -> None:
        self._gossip = gossip
        self._network = network
        self._planner = planner
        self._recent_texts = Counter[str]()
        self._num_steps = 0  # of these rounds
        self._told = {""}

    def record_round(self, report: RoundReport, state: TrainingState) -> None:
        if report.outcome != "averaged":
            return
        if CACHE.failure and CACHE.failure not in self._told:
            self._report_missing_kernels(CACHE.failure, report.peer_index)
        self._recent_texts[_RESCALED if report.rescale_factor else _PLAIN] += 1
        self._num_steps += report.interval_steps or 0
        if self._recent_texts.total() < _OBSERVED_ROUNDS and self._num_steps < _OBSERVED_STEPS:
            return
        ((text, _),) = self._recent_texts.most_common(1)
        self._recent_texts.clear()
        self._num_steps = 0
        text = self._why_plain(state) if text == _PLAIN else text + self._why_own_moments(state)
        training = self._network.view.training
        if text not in self._told and training and training[0].peer_index == report.peer_index:
            self._told.add(text)
            self._network.notices.append(Notice.create(text, code="plain_mean" if text.startswith(_PLAIN) else None))

    def _report_missing_kernels(self, reason: str, peer_index: int) -> None:
        """The peers of a node share their kernels, so only the first of them speaks."""
        self._told.add(reason)
        first_by_node = {member.node: member.peer_index for member in reversed(self._network.view.training)}
        if peer_index in first_by_node.values():
            text = f"rounds on this node use torch instead of the faster CPU kernels: {reason}"
            self._network.notices.append(Notice.create(text))

    def _why_own_moments(self, state: TrainingState) -> str:
        optimizer = state.optimizer_steps.find_unreadable_optimizer(state.parameters)
        if optimizer is None or self._gossip.average_second_moments is False:
            return ""
        return f"; they do not average the second moments of {type(optimizer).__name__}, whose state is not like Adam's"

    def _why_plain(self, state: TrainingState) -> str:
        """Returns nothing if the user has chosen the plain mean, or if it suits the optimizer."""
        gossip = self._gossip
        if not gossip.rescale or not gossip.may_wait_at_every_step:
            return ""
        if not state.optimizer_steps.normalizes(state.parameters):
            optimizers = state.optimizer_steps.optimizers_of(state.parameters)
            unknown = [type(each).__name__ for each in optimizers if not is_known_optimizer(each)]
            known = ", ".join(NORMALIZING_OPTIMIZERS)
            text = "use the plain mean and average no second moments: gossip.rescale knows only torch's"
            return f"with {unknown[0]}, rounds {text} {known}" if unknown else ""
        if gossip.rescale_obstacle:
            return f"{_PLAIN}that does not work with {gossip.rescale_obstacle}"
        if not self._planner.num_axes:
            return f"{_PLAIN}the groups keep changing; set gossip.schedule=grid or all"
        if self._planner.num_axes > 1 and (pace := self._network.view.pace).bits and not pace.is_rescaled:
            return f"{_PLAIN}a round along all axes of the grid takes too long; raise gossip.group_size"
        for member in self._network.view.training:
            if member.pace.bits and not member.pace.is_rescaled:
                return f"{_PLAIN}{member.name} has another gossip.rescale or optimizer; give all peers the same"
        fix = "a larger batch or gradient accumulation makes waiting cheaper"
        if gossip.average_second_moments is None:
            fix += "; if the peers' data differ, set gossip.average_second_moments=true"
        return f"{_PLAIN}a round takes too long for steps to wait for it; {fix}"
