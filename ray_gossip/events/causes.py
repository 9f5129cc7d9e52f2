"""The reasons why a round did not average, or lacked a peer or a stage.

Code passes a `Cause` around and compares its `Code`. The table in `Code` is the only place that turns one into a
sentence and into advice.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from enum import Enum
from typing import Annotated, Any, NamedTuple

from pydantic import BeforeValidator, Field

MAX_DETAIL_CHARS = 1000  # maximum length of a detail


class CodeInfo(NamedTuple):
    """The texts and properties of a `Code`."""

    name: str  # stored in events.jsonl and summary.json, and counted by `ray-gossip why`: do not change it
    text: str = ""  # default: the name; `{}` takes the detail, and a final colon introduces the causes that follow
    advice: str = ""  # may contain the fields that `telemetry/warnings/advice.py` fills from the config
    final_advice: str = ""  # for a final round; default: the advice if it is lasting, else the network
    is_lasting: bool = False  # it does not go away by itself
    is_expected: bool = False  # it needs no fix, or another warning covers it
    is_counted: bool = True  # in summary.json


_DIVERGED = "the training has diverged: lower the learning rate"
_SLOW_NETWORK = "the network is slow, or a groupmate stalls: {compress}raise gossip.allreduce_s"
_SILENT = "a link is down, or a machine sleeps or is overloaded: in that case start fewer peers on it, or {interval}"
_OTHER_RELEASE = "give all peers the same release of ray_gossip, and the same gossip.*"
_WAIT_LONGER = "raise swarm.final_s"
CHECK_NETWORK = "check the network between their machines"
WHAT_ALONE_MEANS = "alone: no group formed, or this peer lacked its group's reference parameters"


class Code(str, Enum):
    """A kind of cause. If a round has several, the first one in this table that has advice provides the advice."""

    def __new__(cls, name: str, *_: Any) -> Code:
        self = str.__new__(cls, name)
        self._value_ = name
        return self

    def __init__(self, *fields: Any) -> None:
        self.info = CodeInfo(*fields)

    def __str__(self) -> str:
        return self.info.name

    # The parameters cannot be averaged.
    NOT_FINITE = CodeInfo("not finite", "its parameters are not finite", _DIVERGED, is_lasting=True)
    MEAN_NOT_FINITE = CodeInfo("the group's mean is not finite", advice=_DIVERGED, is_lasting=True)
    OTHER_MODEL = CodeInfo(
        "averages tensors of another size: not the same model",
        advice="give all peers the same model.name or model.factory",
        is_lasting=True,
    )

    # A groupmate was lost, slow or wrong.
    UNREACHABLE = CodeInfo(
        "could not be reached",
        advice="if it has not died, open all ports between the machines; a peer behind a router needs "
        "--announce_maddr (announce_maddrs in join)",
        is_lasting=True,
    )
    LOST = CodeInfo(
        "was lost in the all-reduce",
        advice="it has died, or two peers cannot reach each other: if none was lost, open all ports between the "
        "machines",
    )
    TOOK_LONGER = CodeInfo(
        "took longer than", "the all-reduce took longer than {} s:", _SLOW_NETWORK, "raise gossip.allreduce_s"
    )
    INCOMPLETE = CodeInfo("of the mean arrived", "{} of the mean arrived:", _SLOW_NETWORK)
    BUSY = CodeInfo(
        "is busy",
        "is busy: no local step for {} s",
        "peers evaluate, save or wait for data: let them do that less often{or_interval}",
    )
    SILENT = CodeInfo("does not answer", advice=_SILENT)
    NO_ANSWER = CodeInfo("did not answer in time", advice=_SILENT)
    TOO_FEW = CodeInfo(
        "too few for gossip.robust",
        "a group of {} is too few for gossip.robust",
        "raise gossip.group_size or swarm.num_peers, or set gossip.robust=none",
        is_lasting=True,
    )
    BAD_PART = CodeInfo("sent a part that nobody can average", "sent invalid data", _OTHER_RELEASE, is_lasting=True)
    NOBODY_FOUND = CodeInfo(
        "hivemind's matchmaking found nobody",
        "hivemind's matchmaking found nobody within {} s",
        "set gossip.schedule=grid, or raise gossip.matchmaking_s",
    )
    TOO_LATE = CodeInfo("did not come within", "did not come within {} s", "{late}", _WAIT_LONGER)
    GAVE_UP = CodeInfo("could not average and said so", "gave up the round")
    DECODING_FAILED = CodeInfo("could not decode what it received", "could not decode what it received ({})")
    FAR_OUT = CodeInfo("is far from the others, and held back by gossip.robust")

    # Peers were out of step.
    OTHER_GENERATION = CodeInfo(
        "holds another generation of the weights",
        advice="peers average again when all have called peer.start_generation with the same number",
    )
    CAME_LATE = CodeInfo("came too late", "came too late: the swarm is about to begin round {}")
    OTHER_VIEW = CodeInfo("sees other members this round")
    AHEAD = CodeInfo("is already in a later round")
    HAS_MET = CodeInfo("has met already")
    HAD_ENDED = CodeInfo("had ended this round already")

    # There was nobody to average with.
    SCHEDULED_ALONE = CodeInfo("scheduled alone", is_expected=True)
    ABSENT = CodeInfo("is absent", "is absent (faults.absent_share)", is_expected=True)
    IS_DONE = CodeInfo("has done its local steps", "has finished training", is_expected=True)
    HAS_LEFT = CodeInfo("has left", final_advice=_WAIT_LONGER, is_expected=True)
    NO_OTHERS = CodeInfo("no other member in the swarm", final_advice=CHECK_NETWORK, is_expected=True)
    CUT_OFF = CodeInfo(
        "sees no other member, where several were lately that have not left",
        "sees no other member: several vanished without leaving",
        final_advice=CHECK_NETWORK,
        is_expected=True,
    )

    # This peer could not try.
    NEW_REFERENCE = CodeInfo(
        "new reference parameters",
        "the group agrees on new reference parameters, because a member has joined or missed a round",
        is_expected=True,
    )
    OTHER_LAYOUT = CodeInfo(
        "switches between low rank and fragments", "the group switches between low rank and fragments", is_expected=True
    )
    RESTARTS = CodeInfo("its network side is started again", "its network process restarts: {}", is_expected=True)
    CATCHING_UP = CodeInfo("is catching up", is_expected=True)
    NOT_LOADED = CodeInfo("has not loaded the saved weights that others began with", is_expected=True)
    WEIGHTS_REPLACED = CodeInfo("the loop replaced the weights during the round", is_expected=True)
    LEFT_BY_ITSELF = CodeInfo("the loop left by itself", final_advice="end it with peer.leave(), or by returning")

    # The round averaged, but only within a part of the swarm.
    NOT_EXACT = CodeInfo("stages of the exact round completed", "only {} stages of the exact round completed:")

    # These only introduce other causes.
    NO_GROUP = CodeInfo("no group of", "no group of {}:", is_counted=False)
    NOT_SENT = CodeInfo("nothing was sent", "nothing was sent:", is_counted=False)

    # Only stored runs have these.
    OUT_OF_RANGE = CodeInfo(
        "its parameters are beyond the range of gossip.compression,",
        "its parameters are beyond the range of gossip.compression, {}",
        "set gossip.compression=none, or lower the learning rate",
        is_lasting=True,
    )
    BAD_ANSWER = CodeInfo(
        "gives an answer that nobody understands", "sent an invalid answer", _OTHER_RELEASE, is_lasting=True
    )
    WAS_AWAY = CodeInfo("was away for long", "this peer was away for long", is_expected=True)
    MISSED_GROUP = CodeInfo("came after its group had begun")
    DID_NOT_WAIT = CodeInfo("did not wait for the others")
    EXPIRED = CodeInfo("could not renew its declaration in the DHT, so that the others do not see it", is_expected=True)

    OTHER = CodeInfo("for another cause", "{}")


class Cause(NamedTuple):
    """One reason. Between peers it travels without `peer_index`, because they identify each other by peer id."""

    code: Annotated[Code, BeforeValidator(lambda name: Code(name))]
    detail: Annotated[str, Field(max_length=MAX_DETAIL_CHARS)] = ""
    peer_index: int | None = None  # the peer that it concerns; None: the peer that reports it, or the round


Causes = tuple[Cause, ...]


def attach_peer_indices_to_causes(causes: Mapping[str, Cause], indices: Mapping[str, int]) -> Causes:
    """Converts causes keyed by peer id into causes with peer indices, sorted by index."""
    named = [cause._replace(peer_index=indices.get(peer_id)) for peer_id, cause in causes.items()]
    return tuple(sorted(named, key=lambda cause: (cause.peer_index is None, cause.peer_index)))


def cause_codes(causes: Iterable[Cause]) -> set[Code]:
    return {cause.code for cause in causes}


def peer_indices_in_causes(causes: Iterable[Cause]) -> set[int]:
    """Returns the indices of the peers that the causes concern."""
    return {cause.peer_index for cause in causes if cause.peer_index is not None}


def has_expected_cause(causes: Iterable[Cause]) -> bool:
    return any(cause.code.info.is_expected for cause in causes)


def main_cause_code(causes: Iterable[Cause]) -> Code:
    """Returns the code whose advice applies to a round with these causes."""
    codes = cause_codes(causes)
    return next((code for code in Code if code in codes and code.info.advice), Code.OTHER)


def describe_causes(causes: Iterable[Cause]) -> str:
    """Returns one line such as `no group of 2: peer-01 could not be reached`."""
    line = ""
    for code, detail, peer_index in causes:
        separator = "" if not line else " " if line.endswith(":") else "; "
        subject = "" if peer_index is None else f"peer-{peer_index:02d} "
        line += separator + subject + (code.info.text or code.info.name).format(detail)
    return line.removesuffix(":")


def general_cause_texts(causes: Iterable[Cause]) -> list[str]:
    """Returns each kind of cause once, without peer indices and details, such as `a peer could not be reached`."""
    texts = set()
    for code, _, peer_index in causes:
        if code is Code.OTHER:
            texts.add("another cause")
        elif code.info.is_counted:
            subject = "" if peer_index is None else "a peer "
            texts.add(subject + describe_causes([Cause(code, "...")]))
    return sorted(texts)
