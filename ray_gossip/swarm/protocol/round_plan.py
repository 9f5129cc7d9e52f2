"""The *plan* that each member brings to a round. The plan on which its group agrees describes the mean.

The annotations are the ranges that a plan from another peer must keep. They also give each field its bytes in a
header; see `packing.py`.
"""

from __future__ import annotations

from typing import Annotated, Literal, NamedTuple, get_args

from pydantic import AfterValidator, Field

from ray_gossip.config.gossip import MAX_FRAGMENTS
from ray_gossip.mixing.bit_budget import BIT_WIDTHS, mixed_share
from ray_gossip.mixing.worth import Worth
from ray_gossip.swarm.protocol.history import History
from ray_gossip.swarm.protocol.members import Count

NO_REFERENCE = -1  # the id of a reference that does not exist yet
MAX_SHORT_COUNT = 2**32 - 1

RoundKind = Literal[
    "weights",  # the members send their parameters in float32
    "exact",  # the same along all axes of the grid, which gives the mean of the swarm
    "lasting",  # they send their differences from the group's previous mean
    "gradients",  # they hold one model, and send their gradients
]
ROUND_KINDS: tuple[RoundKind, ...] = get_args(RoundKind)

Role = Literal[
    "sender",
    "listener",  # it sends nothing, and has room for an answer of `format.bits`
    "absent",  # it listens because of `faults.absent_share`, and counts as missing for the minimum group size
]

Side = Annotated[int, Field(ge=0, le=1)]  # low rank takes the rows and the columns of the matrices in turn
_ShortCount = Annotated[int, Field(ge=0, le=MAX_SHORT_COUNT)]
_Seconds = Annotated[float, Field(ge=0, allow_inf_nan=False)]


def _check_bit_width(bits: int) -> int:
    if bits not in BIT_WIDTHS:
        raise ValueError(f"{bits} bits")
    return bits


class MessageFormat(NamedTuple):
    """What a message or an answer holds. Its blocks form a table of `num_rows` by `num_stripes`."""

    kind: RoundKind
    bits: Annotated[int, Field(ge=min(BIT_WIDTHS), le=max(BIT_WIDTHS)), AfterValidator(_check_bit_width)]
    num_rows: _ShortCount
    num_stripes: Annotated[int, Field(ge=1, le=MAX_FRAGMENTS)]
    first_stripe: Annotated[int, Field(ge=0, lt=MAX_FRAGMENTS)] = 0  # of its fragment; 0 if that is everything
    share: Annotated[float, Field(gt=0, le=1)] = 1.0  # its values, relative to the parameters
    is_low_rank: bool = False  # each stripe is a direction of all matrices; see `swarm/codec/formats.py`
    side: Side = 0
    is_probe: bool = False  # it is as small as possible, to measure the latency; see `BitBudget`
    is_sampled: bool = True  # it holds the norm and a sketch of the sender's parameters
    second_moments: tuple[Count, Count] = (0, 0)  # the range of the parameters whose second moments it holds

    @property
    def bits_per_parameter(self) -> float:
        """What the round costs, for each parameter of the whole model."""
        return self.bits * self.share

    @property
    def mixed_share(self) -> float:
        """How much of the model the round mixes."""
        return mixed_share(self.share, is_low_rank=self.is_low_rank)

    @property
    def rank(self) -> int | None:
        return self.num_stripes if self.is_low_rank else None

    @property
    def keeps_residual(self) -> bool:
        """Whether the same group meets again, and can then make up for the rounding of this mean."""
        return self.kind in ("lasting", "gradients")


class PacePlan(NamedTuple):
    """What a member can afford in the group's next round. The group takes what all can afford."""

    bit_budget: Annotated[float, Field(ge=0, le=32)] = 32.0  # for each parameter
    allows_low_rank: bool = False
    interval_s: _Seconds = 0.0  # between its rounds, by which a groupmate knows whether it is too slow for them
    waiting_bits: Annotated[int, Field(ge=0, le=8)] = 0  # of a round for which each step can wait, or 0
    # These three are 0 unless steps wait for slower members; see `swarm/pacing/`.
    step: Count = 0
    interval_steps: _ShortCount = 0  # until the next round
    step_s: _Seconds = 0.0


class RecoveryPlan(NamedTuple):
    """What decides whose reference a lasting group keeps, if its members have different ones."""

    previous_id: int = NO_REFERENCE  # of the member's reference before its latest answer, if it has that answer
    asks_to_rebuild: bool = False  # it cannot get its group's reference
    has_new_grid: bool = False  # all groups have just changed
    is_returning: bool = False  # it has caught up, but not averaged since; see `CatchUp.describe`


class GradientPlan(NamedTuple):
    """What a member adds in a round of gradients."""

    history: History = History()  # of its model
    trained_ms: _ShortCount = 0  # for its gradients. A group agrees on the sum
    begins_iteration: bool = True  # new members can start with this round; see `ScriptModels`
    is_behind: bool = False  # its gradients belong to a model that it has just replaced


class RoundPlan(NamedTuple):
    """All that a group needs to know of a member; see `decide_round`."""

    format: MessageFormat
    reference_id: int = NO_REFERENCE  # equal only for equal references. With gradients, the reference is the model
    role: Role = "sender"
    worth: Worth = Worth()  # of its model, in a round of weights
    pace: PacePlan = PacePlan()
    recovery: RecoveryPlan = RecoveryPlan()
    gradients: GradientPlan = GradientPlan()

    @property
    def is_listening(self) -> bool:
        return self.role != "sender"

    @property
    def is_absent(self) -> bool:
        return self.role == "absent"

    @property
    def is_lasting(self) -> bool:
        """Whether the group will meet again, and its mean moves the reference."""
        return self.format.kind == "lasting"
