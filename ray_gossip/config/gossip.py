"""The `gossip:` section."""

from __future__ import annotations

from typing import Annotated, Any, ClassVar, Literal

from pydantic import Field, ValidationError, ValidatorFunctionWrapHandler, field_validator, model_validator

from ray_gossip.config.section import Count, Meaning, Peers, Positive, Seconds, Section

_OPTION = Meaning(shared=True, changeable=True, option=True)
_OWN = Meaning(changeable=True)  # it changes a peer's own training, not who meets whom about what

_USUAL_STEPS = 20
_LEAST_PER_S = 250e3  # bytes: of a slow link of a home
SMALLER = {"none": 1, "fp16": 2, "int8": 4}  # times than in float32, parameters on their way
OUTVOTED = 3  # peers of whom one can be outvoted: in a group of fewer, nothing is robust
_ROBUST_GROUP = {"none": 1, "clip": OUTVOTED, "trimmed": OUTVOTED + 1}  # of which one may be missing


class GossipConfig(Section):
    """How peers average."""

    meaning: ClassVar[Meaning] = Meaning(shared=True, changeable=True)

    group_size: Annotated[Peers, _OPTION] = 16
    """Number of peers that average together in a round. A smaller swarm averages as one group. Lower it to 4 or 8
    if peers fail often. With 1, peers average only in the final round."""
    min_group_size: Annotated[int, Meaning(changeable=True, option=True)] = Field(2, ge=2, le=10_000)
    """The smallest group that still averages when groupmates are missing."""
    alpha: Annotated[float, Meaning(changeable=True, option=True)] = Field(1.0, gt=0, le=1)
    """The fraction of the way that a peer moves towards its group's mean. Lower it only for lossy compression, or to
    keep peers apart on purpose: it never helps plain averaging."""
    steps: Annotated[Positive | Literal["auto"] | None, _OPTION] = "auto"
    """Local steps between two rounds (H). More frequent rounds learn more from the same samples. auto: as few as the
    network allows. Local steps then wait for the mean if that takes at most 10 % of their time; otherwise it is applied
    one step later, and rounds delay them by at most 2 %. Set a number to send fewer bytes. With outer momentum, auto
    means 20."""
    seconds: Annotated[Seconds | None, _OPTION] = None
    """Seconds between two rounds, instead of `steps`. Use it when the network limits how often peers can average. With
    either key, fast peers take more steps than slow ones and do not wait for them."""
    schedule: Annotated[Literal["grid", "random", "ring", "all", "local", "hivemind"], _OPTION] = "grid"
    """How groups are formed. grid: a mixed-radix hypercube, which reaches the exact mean after log_M N rounds when it
    is full. random: seeded random groups, best when peers come and go. ring: neighbours, which mixes more slowly as the
    swarm grows. all: one group, i.e. local SGD with an all-reduce. local: within a node, and across nodes in every
    cross_every-th round. hivemind: hivemind's matchmaking, for comparison; in small groups the same peers keep
    meeting."""
    cross_every: Positive = 4
    """With schedule=local, every n-th round averages across nodes."""
    weight_by_samples: bool = False
    """Weight each peer by the samples that it has seen since its last round. Use it for peers of different speeds with
    `seconds`. It moves the swarm's mean towards the fast peers. Exact rounds use equal weights."""
    robust: Literal["none", "clip", "trimmed"] = "none"
    """Limits the influence of a faulty or malicious peer. none: no limit. clip: it can move the mean by twice the usual
    distance from the median, divided by the group's size; without such a peer the mean is unchanged. trimmed: drops the
    largest and the smallest quarter of each value. Needs groups of 3 (trimmed: 4), better 5, and similar updates from
    all peers: do not use it with label skew or a few much faster peers."""
    average_momentum: bool = False
    """Also average SGD's momentum, which adds as many bytes as the uncompressed parameters. For short intervals and
    skewed shards."""
    compression: Literal["none", "fp16", "int8"] = "none"
    """Compresses the parameters, but not momentum or statistics. fp16: half the bytes, for values up to 65504. int8: a
    quarter; it quantizes the difference from reference parameters that the group shares, which are those of the start
    or of the last exact round: set exact_every."""
    fragments: Annotated[int, Field(ge=1, le=1000)] = 1
    """Splits the state into n pieces and averages one in each round. A round then takes 1/n of the time, and the swarm
    mixes n times more slowly. Use it when a round of the whole state takes longer than the interval. Exact and final
    rounds send everything."""
    warmup_rounds: Count = 0
    """Rounds over which the interval grows linearly to `steps` or `seconds`. For large learning rates, when peers
    drift apart early."""
    exact_every: Count = 0
    """Every n-th round computes the exact mean of the swarm, in log_M N stages; 0: never. Use it with compression=int8,
    and against slow drift in a swarm that is not a full grid. It takes no outer step. Each stage sends the whole state
    uncompressed: for 16 peers in groups of 4, that is 8 times the bytes of an int8 round, and 64 times with 8
    fragments. If the number of peers has a prime factor above group_size, it is one all-reduce of all peers."""
    consensus_target: float | None = Field(None, ge=1e-9, le=1e9)
    """Lengthens the interval up to eight times while the consensus distance, relative to the parameter norm, is far
    below this target, and shortens it again above. Set `steps` to the shortest interval. It saves bytes late in
    training; 0.01 to 0.05 are sensible."""
    outer: Literal["none", "nesterov", "heavy_ball"] = "none"
    """The outer optimizer. none: move to the group's mean by alpha. nesterov: an SGD step with Nesterov momentum
    towards it (DiLoCo; in small groups NoLoCo), for intervals of 50 or more local steps. heavy_ball: the same with
    plain momentum; it diverges in pairs, and is barely stable in groups of four in large swarms."""
    outer_lr: float = Field(0.7, ge=1e-9, le=1e3)
    """Learning rate of the outer step."""
    outer_momentum: float = Field(0.5, ge=0, lt=1)
    """Momentum of the outer step. 0.9 is usual with one group of all; in small groups 0.5 mixes better."""
    overlap: Annotated[bool, _OWN] = True
    """Keep training while a round runs, and apply its result when it ends. false: wait for it. engine=hivemind always
    waits."""
    matchmaking_s: Annotated[Seconds | None, _OWN] = None
    """How many seconds a group waits for a missing member before it averages without it. Unset, which is usually best:
    the interval between two rounds, or 5 s plus a local step with overlap=false. A group does not wait for dead peers,
    nor for busy ones unless overlap=false."""
    allreduce_s: Annotated[Seconds, _OWN] = 60.0
    """Deadline in seconds for an all-reduce, or 4 s for each MB that a peer sends if that is longer. Exact and final
    rounds get more. An all-reduce fails sooner if no data moves for four times the duration of recent ones, and for at
    least 5 s."""

    @property
    def is_auto(self) -> bool:
        """Whether peers decide themselves how often they average."""
        return self.steps == "auto" and self.outer == "none"

    @property
    def fixed_steps(self) -> int:
        """H, where something needs a number."""
        return self.steps if isinstance(self.steps, int) else _USUAL_STEPS

    def longest_s(self, sent_bytes: float) -> float:
        """That an all-reduce may take in which a peer sends so much."""
        return max(self.allreduce_s, sent_bytes / _LEAST_PER_S)

    @field_validator("steps", mode="wrap")
    @classmethod
    def _number_or_auto(cls, value: Any, check: ValidatorFunctionWrapHandler) -> Any:
        try:
            return check(value)
        except ValidationError:
            raise ValueError(f"{value!r} is neither auto nor a whole number, 1 or more") from None

    @model_validator(mode="before")
    @classmethod
    def _one_clock(cls, values: Any) -> Any:
        if isinstance(values, dict) and values.get("seconds") is not None:
            if values.get("steps") not in (None, "auto"):
                raise ValueError("steps and seconds are both set; a swarm has one clock, keep one of them")
            values = {**values, "steps": None}
        return values

    @model_validator(mode="after")
    def _consistent(self) -> GossipConfig:
        if self.steps is None and self.seconds is None:
            raise ValueError("neither steps nor seconds is set; set one of them")
        if self.group_size > 1 and self.min_group_size > self.group_size:
            raise ValueError(
                f"min_group_size={self.min_group_size} is above group_size={self.group_size}, so no group could "
                "ever start; lower min_group_size"
            )
        if self.group_size < (least := _ROBUST_GROUP[self.robust]):
            raise ValueError(
                f"group_size={self.group_size} is too small for robust={self.robust}: one of fewer than {least} peers "
                "cannot be outvoted; raise group_size"
            )
        if self.schedule == "hivemind" and self.fragments > 1:
            raise ValueError(
                f"fragments={self.fragments} needs groups of one and the same round, which schedule=hivemind does not "
                "make; leave one of them out"
            )
        if self.robust != "none" and self.weight_by_samples:
            raise ValueError(f"weight_by_samples has no effect with robust={self.robust}; leave one of them out")
        if self.outer != "none" and self.alpha != 1.0:
            raise ValueError(f"alpha={self.alpha:g} has no effect with outer={self.outer}; leave one of them out")
        return self
