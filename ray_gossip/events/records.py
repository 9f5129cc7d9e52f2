"""The immutable records that peers report to the driver.

Every record carries `peer_index` and `wall_time`, so it can be written to disk without further context. Only records
and the config travel between processes. Run folders store the names of the classes and fields: do not rename them.
"""

from __future__ import annotations

import dataclasses
import functools
import re
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple, TypeVar, get_args

from pydantic import TypeAdapter

from ray_gossip.events.causes import Causes, describe_causes
from ray_gossip.events.notice_codes import NoticeCode, warning_code

T = TypeVar("T")
Outcome = Literal["averaged", "partial", "alone", "failed"]
OUTCOMES: tuple[Outcome, ...] = get_args(Outcome)
Kind = Literal["parameter", "statistic", "momentum"]  # of an averaged tensor
Statistics = Literal["none", "averaged", "recalibrated"]  # the averaged model's BatchNorm statistics, if any
ConfusionCounts = tuple[tuple[int, int, int], ...]  # a true class, a predicted one, and how often, unless never


@dataclass(frozen=True, kw_only=True)
class Record:
    """The fields that all records share."""

    peer_index: int  # -1 for the whole swarm
    wall_time: float  # Unix time, by the peer's clock
    # The id of the peer's outbox, and the record's number there. None if it has not passed through an outbox.
    sequence: tuple[str, int] | None = field(default=None, compare=False, repr=False)


@dataclass(frozen=True, kw_only=True)
class AveragedTensor:
    """A tensor that peers average: one of the model, or the optimizer's momentum of a parameter."""

    name: str  # in the model; a momentum has the name of its parameter
    shape: tuple[int, ...]
    kind: Kind
    num_bytes: int  # of one copy, in float32


@dataclass(frozen=True, kw_only=True)
class PeerStarted(Record):
    """A peer is up: its DHT node and averager run, its model and data are ready."""

    peer_id: str
    multiaddrs: tuple[str, ...]
    pid: int
    node: str
    device: str  # "cpu" or "cuda:0 (NVIDIA H200)"
    num_parameters: int  # including frozen ones
    num_samples: int  # size of this peer's shard
    averaged_bytes: int = 0  # size of one copy of the averaged tensors
    averaged: tuple[AveragedTensor, ...] = ()  # only peer 0 lists them, because they are the same for all
    class_counts: tuple[int, ...] = ()  # of its shard, by class
    local_step: int = 0  # the step at which it starts
    incarnation: int = 0  # how many processes with this index were lost before
    samples: int = 0  # seen by those processes
    pid_namespace: int = 0  # the kernel's id of the namespace in which `pid` is valid
    processor: str = ""  # the model of its node's CPU
    num_cores: int = 0  # that it may use
    digests: tuple[tuple[str, str], ...] = ()  # of each of the user's modules by its name, and of the data set by ""
    versions: Mapping[str, str] = field(default_factory=dict)  # of Python and the libraries on its node
    commit: str | None = None  # of the user's code, as in summary.json. The driver adds it for its own peers

    @property
    def device_model(self) -> str:
        """The model of its GPU, or else of its CPU."""
        gpu = re.search(r"\((.*)\)", self.device)
        return gpu[1] if gpu else self.processor


class FinishedModel(NamedTuple):
    """What a peer hands over with its model."""

    description: bytes | None = None  # the content of `model.json`, for the built-in loop
    records: Sequence[Record] = ()  # the model's evaluation, unless the peer has reported that before


class ClockReading(NamedTuple):
    """When a peer has ended a step, and the seconds until then in which its process did not train."""

    wall_time: float
    evaluation_s: float = 0.0
    groupmate_wait_s: float = 0.0
    core_wait_s: float = 0.0


class SampleCounts(NamedTuple):
    """The work that a swarm shares, as one peer knows it."""

    asked: int = 0  # by the loop
    done: int = 0  # by the whole swarm, each counted once: trained on or skipped
    trained: int = 0  # by this process
    skipped: int = 0  # by this process


@dataclass(frozen=True, kw_only=True)
class Progress(Record):
    """Local training since this peer's previous Progress.

    If a peer takes no local step for a long time, it repeats its last Progress with a speed of 0.
    """

    local_step: int  # optimizer updates so far
    samples: int  # samples seen so far
    data_epoch: float  # passes over the shard so far
    loss: float | None = None  # mean training loss since the last report; None for a user's loop
    lr: float | None = None  # None if unknown
    samples_per_s: float
    share_done: float | None = None  # of the swarm's work, 0..1; None if each peer has its own amount
    work: SampleCounts | None = None  # None if `share_done` is
    swarm_step: int | None = None  # the work that the swarm has done, in swarm steps; None if `share_done` is
    data_wait_share: float | None = None  # of the time, 0..1, in which the device waited for a batch; None if unknown
    compute_s: float | None = None  # the mean local step so far, without rounds and evaluations; None if unknown
    first_steps_s: tuple[float, ...] = ()  # the same for each of its first steps; empty in most records
    clock: ClockReading | None = None


@dataclass(frozen=True, kw_only=True)
class DataWait(Record):
    """A peer's steps wait for their batches. Repeated while that lasts, and once when it has ended."""

    share: float  # of the recent time, 0..1
    advice: str  # how to load faster; empty if the shortage has ended


@dataclass(frozen=True, kw_only=True)
class BatchPreview(Record):
    """The first images of a training batch, after their augmentation."""

    labels: tuple[tuple[str, ...], ...]  # of each image: its class, or two with their shares after mixup or CutMix
    size: tuple[int, int]  # height and width
    pixels: bytes = field(default=b"", repr=False)  # [num_images, height, width, 3] uint8; not in events.jsonl


@dataclass(frozen=True, kw_only=True)
class Evaluation(Record):
    """Quality on the test split, or with `data.holdout` on the validation split."""

    local_step: int  # the swarm's step, if the peers share their work
    model: Literal["peer", "merged"]  # this peer's own parameters, or the mean of the swarm after the final round
    accuracy: float | None  # 0..1; None if the labels are not classes
    loss: float
    metrics: Mapping[str, float] = field(default_factory=dict)  # the user's own metrics
    num_samples: int | None = None  # the value of `train.eval_samples`, if that applies
    batch_norm: Statistics = "none"  # where the averaged model's statistics come from
    test_accuracy: float | None = None  # with `data.holdout`, that of the averaged model on the test split
    test_loss: float | None = None  # the same
    clock: ClockReading | None = None


@dataclass(frozen=True, kw_only=True)
class Confusion(Record):
    """The confusion matrix of the averaged model."""

    class_names: tuple[str, ...]
    counts: ConfusionCounts  # a list of [true class, predicted class, how often], without zeros
    split: Literal["test", "validation"] = "test"


@dataclass(frozen=True, kw_only=True)
class Evaluating(Record):
    """The progress of a long evaluation."""

    model: Literal["peer", "merged"]  # as in Evaluation
    share_done: float  # of the split, 0..1


@dataclass(frozen=True, kw_only=True)
class Reported(Record):
    """The metrics that a user's loop reported."""

    local_step: int
    metrics: Mapping[str, float]
    clock: ClockReading | None = None


@dataclass(frozen=True, kw_only=True)
class RoundReport(Record):
    """One round as this peer saw it. Its groupmates may report another outcome, or none if they only listened.

    This peer's parameters are bitwise unchanged unless `outcome == "averaged"`. An exact round counts as averaged once
    its first stage is complete. If a later one fails, `causes` says so, and `group` covers the completed stages.
    """

    round: int
    outcome: Outcome
    cause: str  # `causes` in words
    causes: Causes = ()  # why the round did not average, or why a peer or a stage was missing
    group: tuple[int, ...]  # the sorted indices of the peers that averaged together, including this one
    local_step: int  # local step at which the snapshot was taken
    staleness_steps: int  # local steps taken between snapshot and delta
    matchmaking_s: float  # from the round's start until the group was complete
    allreduce_s: float  # from the complete group until the last part
    blocked_s: float  # how long local steps waited for this round
    bytes_sent: int
    indirect_peers: tuple[int, ...] = ()  # members, of any group, that it reaches only through a libp2p stream
    slow_links: tuple[int, ...] = ()  # members whose part of the mean came far later than most
    interval_steps: int | None = None  # local steps since this peer's previous round began; None if unknown
    bits: int | None = None  # for each parameter that was sent; None unless the round was quantized and averaged
    fragment_share: float | None = None  # of the parameters that were sent, 0..1; None if `bits` is
    low_rank: int | None = None  # the rank of a low-rank round, whose `fragment_share` counts its coefficients
    awaited_s: float | None = None  # with equal steps, the part of `blocked_s` that was a wait for slower peers
    rescale_factor: float | None = None  # the mean gain of this peer's latest step; None if it had none
    moved: float | None = None  # L2 norm of the change to this peer's parameters; None if not measured
    sketch_before: tuple[float, ...] = ()  # projection of the snapshot (mixing.Sketch); empty when not taken
    sketch_after: tuple[float, ...] = ()  # projection of the parameters after the round


NUM_DETAILED_PEERS = 64  # the peers with lower indices have curves of their own, and count who averaged with whom


class SimilarRounds(NamedTuple):
    """Rounds whose outcome and causes differ only in the peers that they name."""

    outcome: Outcome
    causes: Causes  # with 0 for each peer index
    rounds: tuple[tuple[int, tuple[int, ...]], ...]  # the number of each round, and its peer indices


@dataclass(frozen=True, kw_only=True)
class RoundSummary(Record):
    """The rounds since a peer's previous report that have no `RoundReport`. See `loop/round_sampling.py`."""

    first_round: int
    round: int  # the last one
    num_complete: int  # they averaged with a full group
    bytes_sent: int
    incomplete: tuple[SimilarRounds, ...] = ()  # all others
    groupmates: tuple[tuple[int, int], ...] = ()  # peer index, and rounds averaged together

    def incomplete_rounds(self) -> Iterator[RoundReport]:
        """Yields a report with the outcome and the causes of each round that is not complete."""
        for outcome, causes, rounds in self.incomplete:
            for number, named in rounds:
                peers = iter(named)
                own = (each if each.peer_index is None else each._replace(peer_index=next(peers, 0)) for each in causes)
                yield self.report_of(number, outcome, tuple(own))

    def report_of(self, number: int, outcome: Outcome = "averaged", causes: Causes = ()) -> RoundReport:
        """Returns a report of one of these rounds. Its group is empty, and its measurements are 0."""
        return RoundReport(
            peer_index=self.peer_index,
            wall_time=self.wall_time,
            round=number,
            outcome=outcome,
            cause=describe_causes(causes),
            causes=causes,
            group=(),
            local_step=0,
            staleness_steps=0,
            matchmaking_s=0.0,
            allreduce_s=0.0,
            blocked_s=0.0,
            bytes_sent=0,
        )


@dataclass(frozen=True, kw_only=True)
class Paused(Record):
    """A peer's loop has shown no sign of life for long. Repeated as the pause grows, and when it ends."""

    pause_s: float
    has_ended: bool = False
    is_joining: bool = False  # the pause began before the peer had entered the swarm
    is_excused: bool = False  # the loop is in `no_hang_timeout`, or had seen the end of the swarm's work


@dataclass(frozen=True, kw_only=True)
class PeerDone(Record):
    """The peer has done all its local steps. Under a driver it waits for the others; the final round follows."""

    local_step: int


@dataclass(frozen=True, kw_only=True)
class PeerFinished(Record):
    """The peer has finished its local steps and the final round, and can still be asked for its model."""

    local_step: int
    samples: int
    train_s: float  # from its first to its last local step
    bytes_sent: int
    final_outcome: Outcome  # of the final round, in which all peers average
    final_cause: str  # `final_causes` in words
    final_causes: Causes = ()
    sketch: tuple[float, ...]  # projection of its final parameters
    generation: int = 0  # of its weights
    worth: tuple[int, ...] = ()  # of the model that it holds now; see `mixing/worth.py`
    clock: ClockReading | None = None


@dataclass(frozen=True, kw_only=True)
class PeerLost(Record):
    """A peer is gone. Written by the driver."""

    cause: str
    is_replaced: bool = False  # it gets a replacement


@dataclass(frozen=True, kw_only=True)
class Fault(Record):
    """A fault was injected into a peer. Written by the driver."""

    kind: str  # as in `faults.kinds`
    for_s: float  # how long it lasts; 0 if it lasts until it is repaired


@dataclass(frozen=True, kw_only=True)
class Saved(Record):
    """The peer has written its state for a checkpoint, or could not."""

    mark: int  # the step that names the checkpoint
    local_step: int  # this and `samples` are 0 if the state could not be copied
    samples: int
    name: str = ""  # of its file, if it is among those that store one
    num_bytes: int = 0
    digest: str = ""
    cause: str = ""  # why there is no file; empty on success
    has_diverged: bool = False  # the cause is that its parameters are not finite
    positions: tuple[Mapping[str, Any], ...] = ()  # of its loaders and samplers, for the manifest
    generation: int = 0  # of its weights
    worth: tuple[int, ...] = ()  # of its model; see `mixing/worth.py`


LOW_MEMORY_FRACTION = 0.06  # memory is low if less than this fraction is free; at 0.05 Ray kills processes


@dataclass(frozen=True, kw_only=True)
class Usage(Record):
    """The resources that a peer uses, and those left on its machine. Shared memory counts proportionally."""

    local_step: int
    trainer_bytes: int  # memory of the training process
    network_bytes: int  # memory of the network process and its children
    helper_bytes: int  # memory of other children, such as DataLoader workers
    device_bytes: int | None = None  # GPU memory that torch has reserved; None without a GPU
    open_files: int  # of the training process
    most_open_files: int  # its limit
    memory_free_bytes: int  # of the machine, or its container
    memory_bytes: int  # total
    shared_free_bytes: int | None = None  # in /dev/shm
    disk_free_bytes: int | None = None  # where checkpoints are saved; None without checkpoints, or for a URI


@dataclass(frozen=True, kw_only=True)
class RunResumed(Record):
    """An interrupted run was resumed. Written by the driver, with `peer_index` -1."""

    local_step: int
    num_peers: int  # from now on


@dataclass(frozen=True, kw_only=True)
class PeerLeft(Record):
    """A peer has left its swarm gracefully before it finished."""

    local_step: int
    is_replaced: bool = False  # it continues on another node


@dataclass(frozen=True, kw_only=True)
class Notice(Record):
    """A message for the user, such as a setting that was skipped. `peer_index` is -1 if it concerns the swarm."""

    text: str
    code: str | None = None  # see the list of notices
    kind: str | None = None  # of a warning, as in summary.json
    took_s: float | None = None  # how long a restart took
    dropped_s: float | None = None  # of its own training, for a model into which more has gone

    @classmethod
    def create(
        cls,
        text: str,
        *,
        peer_index: int = -1,
        code: NoticeCode | None = None,
        took_s: float | None = None,
        dropped_s: float | None = None,
    ) -> Notice:
        return cls(
            peer_index=peer_index, wall_time=time.time(), text=text, code=code, took_s=took_s, dropped_s=dropped_s
        )

    @property
    def full_code(self) -> str | None:
        """The code that the user sees and can silence. That of a warning includes its kind."""
        return self.code if self.kind is None else warning_code(self.kind)


KINDS: dict[str, type[Record]] = {kind.__name__: kind for kind in Record.__subclasses__()}  # all that are above


# events.jsonl lacks the fields whose names begin so.
NOT_STORED = ("sketch", "positions", "pixels", "clock", "digests")
_OMITTED_IF_EMPTY = (
    "causes",
    "final_causes",
    "indirect_peers",
    "slow_links",
    "incomplete",
    "groupmates",
    "digests",
    "worth",
)


def to_json(record: Record, *, with_sketches: bool = False) -> dict[str, Any]:
    """Returns a record as a JSON object, in which `event` names its type.

    Sketches and positions are left out by default, because only the driver's memory needs them. Optional fields that
    are None are left out too, because null stands for a number that is not finite. So are pixels.
    """
    fields: dict[str, Any] = {"event": type(record).__name__}
    for each in dataclasses.fields(record):  # `dataclasses.asdict` would copy every number of a sketch
        name, value = each.name, getattr(record, each.name)
        if name == "pixels":
            continue
        is_unknown = each.default is value is None or (name in _OMITTED_IF_EMPTY and not value)
        if not is_unknown and (with_sketches or not name.startswith(NOT_STORED)):
            fields[name] = tuple(map(dataclasses.asdict, value)) if name == "averaged" else value
    return fields


def from_json(fields: Mapping[str, Any]) -> Record:
    """Parses and validates the output of `to_json`, which may come from an untrusted peer.

    Raises:
        ValueError: the fields are not a valid record.
    """
    kind = KINDS.get(str(fields.get("event")))
    if kind is None:
        raise ValueError(f"there is no record type {fields.get('event')}")
    values = {key: value for key, value in fields.items() if key != "event"}
    return validate_dataclass(kind, values)


def validate_dataclass(kind: type[T], values: Mapping[str, Any]) -> T:
    """Builds a dataclass from these fields. Raises ValueError if one of them is invalid."""
    instance: T = _type_adapter(kind).validate_python(values)  # type: ignore[arg-type]  # every class is hashable
    return instance


@functools.cache
def _type_adapter(kind: Any) -> TypeAdapter[Any]:
    return TypeAdapter(kind)
