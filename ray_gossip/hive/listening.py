"""Keeps the means of the rounds in which a peer *listens*: its trainer is still in a step, so it sends no update.

The others then need not wait for it. The trainer applies these means with its next round, in their order, so that its
reference parameters stay equal to the group's.
"""

from __future__ import annotations

from torch import Tensor

from ray_gossip.codec.quantization import BlockLayout
from ray_gossip.codec.round_result import MissedMean
from ray_gossip.link.shared_memory import SharedSignals
from ray_gossip.protocol.messages import Proposal, RoundPlan
from ray_gossip.protocol.rounds import Rounds

_SLOWER, _SLOWER_S = 1.33, 0.005  # a peer is slow if its steps take this many times the caller's, plus these seconds
_OVERDUE_STEPS, _OVERDUE_S = 4, 0.2  # any peer listens once it has paused for this many steps and seconds


class Listener:
    """Decides when this peer listens, and holds what its trainer has missed.

    The data thread changes it. The event loop also calls `is_able` and `choose_call`, so they read each field once.

    Args:
        memory: uint8, for the answers. New answers go into one half while the trainer may still read the other. When a
            half is full, the peer stops listening.
    """

    def __init__(self, layout: BlockLayout, memory: Tensor, signals: SharedSignals) -> None:
        self._layout = layout
        half = len(memory) // 16 * 8
        self._memory = memory
        self._half, self._other_half = range(half), range(half, 2 * half)
        self._signals = signals
        self._latest: RoundPlan | None = None  # of the group's latest mean, if this peer may listen to the next
        self._trainer_reference_id = 0
        self._missed: list[MissedMean] = []

    @property
    def is_able(self) -> bool:
        """Whether this peer would listen to a round like the latest."""
        return (latest := self._latest) is not None and self._has_room(latest)

    @property
    def free_memory(self) -> Tensor:
        """Where the next answer goes."""
        return self._memory[self._free_offset :]

    def choose_call(self, rounds: Rounds) -> Proposal | None:
        """Returns one of the groupmates' proposals for a round in which this peer should listen, if any."""
        if (latest := self._latest) is None:
            return None
        signals = self._signals
        is_overdue = signals.trainer_pause_s > max(_OVERDUE_S, _OVERDUE_STEPS * signals.usual_step_s)
        fast_step_s = (signals.running_step_s - _SLOWER_S) / _SLOWER
        for call in rounds.calls:
            if (plan := call.plan) is not None and (plan.step_s < fast_step_s or is_overdue):
                is_next = (plan.kind, plan.reference_id, call.stage.position) == (latest.kind, latest.reference_id, 0)
                if is_next and plan.allows_listeners and not plan.is_listening and self._has_room(plan):
                    return call
        return None

    def record_own_round(self, agreed: RoundPlan | None) -> None:
        """Records a round of the trainer, with the plan of its mean if it has averaged."""
        self._latest = agreed if agreed is not None and agreed.allows_listeners else None
        self._trainer_reference_id = 0 if agreed is None else agreed.reference_id

    def record_missed_round(self, agreed: RoundPlan, *, bytes_sent: int) -> None:
        """Records a round whose answer was written to `free_memory`."""
        self._missed.append(MissedMean(agreed, self._free_offset, bytes_sent))
        self._latest = agreed

    def take_missed(self, reference_id: int) -> tuple[MissedMean, ...]:
        """Returns the means that follow from the trainer's reference, and stops listening until its next round."""
        missed, self._missed, self._latest = self._missed, [], None
        if missed:
            self._half, self._other_half = self._other_half, self._half
        return tuple(missed) if reference_id == self._trainer_reference_id else ()

    @property
    def _free_offset(self) -> int:
        if not (missed := self._missed):
            return self._half.start
        end = missed[-1].offset + self._layout.message_bytes(missed[-1].plan)
        return end + -end % 8  # a message begins with float32

    def _has_room(self, plan: RoundPlan) -> bool:
        return self._free_offset + self._layout.message_bytes(plan) <= self._half.stop
