"""Draws a swarm, its settings and its faults from a seed."""

from __future__ import annotations

import itertools
import math
import random
from collections.abc import Iterable
from typing import Any, NamedTuple

MAX_PEERS = 16  # in a run, including those that join
FAULTS_FROM_S, FAULTS_UNTIL_S = 4.0, 24.0  # when faults begin, after the first step
LASTING_S = 60.0  # of a fault that outlasts all timeouts
DEFAULT_SHARE = 0.5  # of the scenarios, in which `join` gets no key but `gossip.average`
PARTITION_SHARE = 0.1  # of the scenarios. Other draws rarely let two sides train apart for long
GPU_SHARE = 0.03  # of the scenarios. They are few and short, because each second has a hundred steps
GPU_STEP_S, HOST_REPLAY_S = 0.01, 0.04  # a CPU needs about so long for a mean of ResNet-18

# A value that stands twice is drawn twice as often.
SETTINGS: dict[str, tuple[Any, ...]] = {
    "mode": ("weights", "weights", "gradients"),
    "peers": (2, 2, 3, 3, 3, 4, 4, 5, 6, 8, 12),
    "groups": ("one", "one", "grid", "listed", "changing", "ring", "local"),
    "alpha": (1.0, 1.0, 0.5),
    "minimum": ("default", "default", "set"),
    "message": ("auto", "auto", "auto", "float32", "8bit", "4bit", "2bit", "fragments", "low rank"),
    "pace": ("auto", "auto", "auto", "interval", "delay", "outer momentum", "exact rounds"),
    "work": ("shared", "equal steps"),
    "optimizer": ("SGD", "Adam"),
    "speeds": (1, 1, 3, 10),  # between the fastest and the slowest peer
    "links": ("fast", "slow", "slow", "unequal", "changing"),
    "latency": ("near", "far"),
}
EVENTS: dict[str, tuple[Any, ...]] = {
    "event": (
        *("freeze", "cut") * 3,
        *("death", "replacement", "join", "cut of a pair", "broken connection", "dead network process", "load"),
        *("wave", "broken link"),
        *("evaluation", "NaN", "rewind", "resume", "early end", "long first step")
        * 3,  # most draws of their moment are invalid
    ),
    "whom": ("one", "minority", "majority", "founder"),
    "when": ("any", "any", "any", "start", "download", "catching up", "last messages", "end"),
}
# The loop causes these between two steps.
_ONLY_AT_ANY_MOMENT = ("evaluation", "NaN", "rewind", "resume", "early end", "long first step")
_DEFAULTS = {"groups": "one", "alpha": 1.0, "minimum": "default", "message": "auto", "pace": "auto"}
_FOR_GRADIENTS = {"groups": "one", "alpha": 1.0, "pace": "auto"}

Value = tuple[str, Any]  # the name of a row, and one of its values


class Event(NamedTuple):
    kind: str
    whom: str
    when: str
    at_s: float  # after the first step. At the start or the end, only its fraction counts
    for_s: float
    victims: tuple[int, ...]  # the numbers of initial peers
    with_machine: bool = False  # of a death


class Scenario(NamedTuple):
    """A value for each row of `SETTINGS`, and what else a run needs."""

    mode: str = "weights"
    peers: int = 3
    groups: str = "one"
    alpha: float = 1.0
    minimum: str = "default"
    message: str = "auto"
    pace: str = "auto"
    work: str = "shared"
    optimizer: str = "SGD"
    speeds: int = 1
    links: str = "fast"
    latency: str = "near"

    events: tuple[Event, ...] = ()
    steps_s: tuple[float, ...] = (0.25, 0.25, 0.25)  # of each initial peer
    slow_mbit_per_s: float = 3.0
    duration_s: float = 70.0  # without faults and waits
    replay_s: float = 0.0  # for each missed mean

    @property
    def has_defaults(self) -> bool:
        return all(getattr(self, row) == value for row, value in _DEFAULTS.items())

    @property
    def min_group_size(self) -> int | None:
        if self.minimum == "default":
            return None
        if self.mode == "gradients":
            return max(self.peers // 2 + 1, min(4, self.peers - 1))
        return min(3, self.group_size)

    @property
    def group_size(self) -> int:
        return {"one": MAX_PEERS, "listed": 2}.get(self.groups, math.ceil(math.sqrt(self.peers)))

    @property
    def config(self) -> dict[str, Any]:
        """The argument of `join`."""
        messages: dict[str, dict[str, Any]] = {
            "auto": {},
            "float32": {"compression": "none"},
            "fragments": {"compression": "4bit", "fragments": 3},
            "low rank": {"low_rank": 4},
        }
        paces: dict[str, dict[str, Any]] = {
            "auto": {},
            "interval": {"steps": 4},
            "delay": {"steps": 2, "delay": 1},
            "outer momentum": {"steps": 5, "outer": "nesterov"},
            "exact rounds": {"exact_every": 16},
        }
        groups: dict[str, dict[str, Any]] = {
            "one": {},
            "grid": {"group_size": self.group_size},
            "listed": {"groups": _ring_of_pairs(self.peers)},
            "changing": {"group_size": self.group_size, "schedule": "random"},
            "ring": {"group_size": self.group_size, "schedule": "ring"},
            "local": {"group_size": self.group_size, "schedule": "local"},
        }
        gossip = {"average": self.mode, "alpha": self.alpha} | paces[self.pace] | groups[self.groups]
        gossip |= messages.get(self.message, {"compression": self.message})
        if self.min_group_size is not None:
            gossip["min_group_size"] = self.min_group_size
        return {"gossip": gossip}

    def value_pairs(self) -> set[tuple[Value, Value]]:
        """Returns the pairs of values that occur together: of two settings, or of one event and a setting."""
        settings = [(row, getattr(self, row)) for row in SETTINGS]
        pairs = set[tuple[Value, Value]]()
        for event in self.events:
            pairs.update(itertools.combinations([*settings, *zip(EVENTS, event, strict=False)], 2))
        return pairs

    def describe(self) -> str:
        settings = ", ".join(f"{row}={getattr(self, row)}" for row in SETTINGS)
        return "\n  ".join([settings, f"{self.config}, steps of {self.steps_s} s", *map(str, self.events)])


def draw_scenario(seed: int) -> Scenario:
    rng = random.Random(seed)
    if random.Random(f"GPU {seed}").random() < GPU_SHARE:
        return _draw_gpu_scenario(rng)
    scenario = _draw_settings(rng)
    is_partition = random.Random(f"partition {seed}").random() < PARTITION_SHARE
    if is_partition:
        mode = rng.choice(["weights", "gradients"])  # each has its own way to count the worth of a side
        while not (scenario.mode == mode and scenario.has_defaults and 3 <= scenario.peers <= 6):
            scenario = _draw_settings(rng)

    # The cost of a simulation grows with its steps, and faster than the number of peers.
    fastest_s = max(0.3, 0.13 * scenario.peers)
    steps_s = [fastest_s * scenario.speeds ** rng.random() for _ in range(scenario.peers)]
    steps_s[:2] = fastest_s, fastest_s * scenario.speeds
    rng.shuffle(steps_s)
    speedup = scenario.speeds**0.5 if scenario.work == "shared" and scenario.mode == "weights" else scenario.speeds

    # These rates give the automatic choice low rank, fragments or two bits. Other messages need more.
    chooses_bits = (scenario.mode, scenario.message, scenario.groups != "changing") == ("weights", "auto", True)
    is_small = scenario.message == "low rank" or (chooses_bits and scenario.pace == "auto")
    events = (_draw_partition(rng, scenario),) if is_partition else _draw_events(rng, scenario)
    return scenario._replace(
        events=events,
        duration_s=scenario.duration_s + LASTING_S * any(each.for_s == LASTING_S for each in events),
        steps_s=tuple(round(each / speedup, 3) for each in steps_s),
        slow_mbit_per_s=rng.choice([0.25, 0.8]) if is_small else 4.0,
    )


def possible_pairs(seeds: Iterable[int] = range(-20_000, 0)) -> set[tuple[Value, Value]]:
    """Returns the pairs of values that the product and the rules of the draw allow."""
    pairs = set[tuple[Value, Value]]()
    for seed in seeds:
        pairs |= draw_scenario(seed).value_pairs()
    return pairs


def _draw_gpu_scenario(rng: random.Random) -> Scenario:
    """Returns a swarm that makes means faster than a host replays them. A peer joins it, and a fault may follow."""
    while (scenario := _draw_settings(rng)).peers > 3 or scenario.mode != "weights":
        pass

    join = Event("join", "one", "any", round(rng.uniform(1.0, 2.0), 2), 2.0, (0,))
    fault = _draw_event(rng, scenario)._replace(at_s=round(rng.uniform(2.0, 12.0), 2), for_s=2.0)
    return scenario._replace(
        speeds=1,
        latency="near",
        events=(join, fault),
        steps_s=(GPU_STEP_S,) * scenario.peers,
        slow_mbit_per_s=50.0,
        duration_s=14.0,
        replay_s=HOST_REPLAY_S,
    )


def _draw_settings(rng: random.Random) -> Scenario:
    mode = rng.choice(SETTINGS["mode"])
    fixed = {"mode": mode} | (_DEFAULTS if rng.random() < DEFAULT_SHARE else {})
    while True:
        values = {row: rng.choice(choices) for row, choices in SETTINGS.items()} | fixed
        scenario = Scenario(**values | (_FOR_GRADIENTS if mode == "gradients" else {}))
        if _is_valid(scenario):
            return scenario


def _is_valid(scenario: Scenario) -> bool:
    if scenario.mode == "gradients":
        return scenario.message in ("auto", "float32", "8bit", "4bit")
    if scenario.peers < 4 and scenario.groups != "one":
        return False
    if scenario.message == "low rank" and (scenario.pace == "outer momentum" or scenario.groups == "changing"):
        return False
    return scenario.alpha == 1 or scenario.pace != "outer momentum"


def _draw_events(rng: random.Random, scenario: Scenario) -> tuple[Event, ...]:
    events = [_draw_event(rng, scenario) for _ in range(rng.randint(1, 3))]

    # Machines that wake often need a moment to get their network back.
    for freeze in [each for each in events if each.kind == "freeze" and each.when == "any"]:
        if rng.random() < 0.4:
            events.append(freeze._replace(kind="cut", at_s=freeze.at_s + freeze.for_s, for_s=rng.choice([2.0, 5.0])))
    return tuple(sorted(events, key=lambda event: event.at_s))


def _draw_partition(rng: random.Random, scenario: Scenario) -> Event:
    victims = rng.sample(range(scenario.peers), rng.randint(1, (scenario.peers - 1) // 2))
    return Event("cut", "minority", "any", round(rng.uniform(FAULTS_FROM_S, FAULTS_UNTIL_S), 2), LASTING_S, (*victims,))


def _draw_event(rng: random.Random, scenario: Scenario) -> Event:
    while True:
        kind, whom, when = (rng.choice(choices) for choices in EVENTS.values())
        is_valid = when == "any" or kind not in _ONLY_AT_ANY_MOMENT
        if is_valid and (kind, scenario.mode) != ("NaN", "gradients"):  # all would hold that NaN, and end
            break

    num_peers = scenario.peers
    count = {"one": 1, "minority": max(1, num_peers // 2), "majority": rng.randint(num_peers // 2 + 1, num_peers)}
    victims = [0] if whom == "founder" else rng.sample(range(num_peers), min(count[whom], num_peers - 1))
    at_s = round(rng.uniform(FAULTS_FROM_S, FAULTS_UNTIL_S), 2)
    for_s = rng.choice([2.0, 2.0, 8.0, 8.0, 15.0, 15.0, 25.0, 25.0, LASTING_S])
    return Event(kind, whom, when, at_s, for_s, tuple(victims), rng.random() < 0.5)


def _ring_of_pairs(num_peers: int) -> list[list[list[int]]]:
    ring = [[first, (first + 1) % num_peers] for first in range(num_peers)]
    return [ring[0 : num_peers - 1 : 2], ring[1::2]]
