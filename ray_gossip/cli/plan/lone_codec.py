"""Encodes and applies rounds without a swarm. The mean of each round is the peer's own message.

A peer's own exchange does the work, so it chooses the device and the kernels as in a run.
"""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import nn

from ray_gossip.config.gossip import GossipConfig
from ray_gossip.events.notifier import Notifier
from ray_gossip.state.loop_state import LoopState
from ray_gossip.state.tensors.model_state import ModelState
from ray_gossip.state.training_state import StateShape
from ray_gossip.swarm.codec.codec import Codec
from ray_gossip.swarm.codec.formats import choose_low_rank
from ray_gossip.swarm.codec.fused import FusedCodec
from ray_gossip.swarm.codec.quantization import BlockLayout
from ray_gossip.swarm.codec.round_result import RoundResult
from ray_gossip.swarm.gossip.exchange import RankExchange
from ray_gossip.swarm.gradients.exchange import GradientExchange
from ray_gossip.swarm.link.shared_memory import SharedBuffers
from ray_gossip.swarm.protocol.round_plan import MessageFormat, RoundPlan


class LoneWeightExchange(RankExchange):
    """Runs rounds that carry the weights of a model.

    Args:
        like: a message of any model. The rounds have its kind, its bits, and its share or rank.
    """

    def __init__(
        self, gossip: GossipConfig, model: nn.Module, like: MessageFormat, notifier: Notifier, *, is_sharded: bool
    ) -> None:
        gossip = gossip.model_copy(update={"low_rank": like.rank or False})
        self._like = like
        self._averaged = ModelState(model)
        shape = StateShape.from_model_state(self._averaged)
        layout = BlockLayout.from_shape(shape, gossip.fragments)
        codec = Codec(gossip, layout) if is_sharded else FusedCodec(gossip, layout)
        super().__init__(gossip, codec, SharedBuffers.from_shape(shape), notifier)
        self.attach(LoopState(model, self._averaged))
        self._start(int(like.keeps_residual), True)

    def run_round(self) -> None:
        codec = self._codec
        with self._averaged.between_steps:
            self._choose_device_if_due()
            codec.planner.reference = codec.planner.references.get(0)
            codec.planner.plan = RoundPlan(self._fit_format())
            codec.encode(self._state, self._link_memory.message)

            result = RoundResult(round=0, outcome="averaged", plan=codec.planner.plan)
            codec.end_round(result, self._state, self._link_memory.message)
        self._link.mark_queued_work()()

    def _fit_format(self) -> MessageFormat:
        like = self._like
        layout = self._codec.layout
        if like.is_low_rank and layout.tiles.max_rank:  # a part of a model may have no matrix
            side = self._codec.planner.references[0].basis.side
            format = choose_low_rank(self._gossip, layout, budget=like.bits_per_parameter, side=side)
        else:
            num_stripes = max(1, round(like.share * layout.num_stripes))
            share = num_stripes / layout.num_stripes
            format = MessageFormat(like.kind, like.bits, layout.num_rows, num_stripes, share=share)
        return format._replace(is_sampled=False)  # as most rounds are


def prepare_gradient_round(model: nn.Module, bits: int, notifier: Notifier) -> Callable[[], None]:
    """Returns a function that runs a round with the gradients of a model."""
    for parameter in model.parameters():
        parameter.grad = torch.randn_like(parameter)
    optimizer = torch.optim.SGD(model.parameters())
    averaged = ModelState(model)
    state = LoopState(model, averaged, optimizer)
    state.optimizer_steps.record(optimizer)  # rounds use the device only after an optimizer's step

    shape = StateShape.from_model_state(averaged, has_gradients=True)
    memory = SharedBuffers.from_shape(shape)
    exchange = GradientExchange(GossipConfig(average="gradients"), state, shape, memory, notifier)
    format = exchange.layout.whole_format(bits, "gradients")

    @torch.no_grad()
    def run_round() -> None:
        exchange.encode(format)  # it waits for the device, and so also for the previous round
        exchange.decode(format)
        exchange.codec.keep_residual()

    with torch.no_grad():
        exchange.encode(format)
    num_bytes = exchange.layout.message_bytes(format)
    memory.answer[:num_bytes] = memory.message[:num_bytes]
    return run_round
