"""Measures averaging over links with low bandwidth or high latency.

    each     Each peer is behind its own link of 10 Mbit/s, and sends its state whole, compressed or in fragments.
             Target: with fragments, peers keep 0.97 of their speed without communication.
    far      Packets take 20 to 250 ms, and 1 or 2 % of them are lost. Target: 0.95 of the rounds average.
    nodes    Two nodes of four peers, with 100 Mbit/s between them, train ResNet-20 on the digits. Target: the schedule
             `local` sends at most a third of the bytes of `random`, and loses at most one point of accuracy.

A local step sleeps for 50 ms, as if it waited for a GPU. The links are emulated in network namespaces, which needs
Linux, root, `ip` and `tc`.

    python benchmarks/slow_links.py                     about 15 minutes on two cores
    python benchmarks/slow_links.py --only each --seconds 20
"""

from __future__ import annotations

import math
import sys
from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from support.links import Link, Links, Place, why_not
from support.peers import WAIT_S, Peer, Summary, call_all, start_peers
from support.real_peers import VectorState
from support.report import conclude, make_parser, print_table
from support.training import State, build_model, mean_state

from ray_gossip import data
from ray_gossip.config import Config, parse
from ray_gossip.gossip.identity import ListenOptions
from ray_gossip.training.trainer import Trainer

NUM_PEERS, STEP_S = 4, 0.05

EACH_LINK, EACH_SIZE, EACH_INTERVAL_STEPS = Link(mbit_per_s=10.0), 1_000_000, 40
BASELINE = "no communication"
VARIANTS: dict[str, dict[str, Any]] = {
    BASELINE: {"group_size": 1},
    "uncompressed": {},
    "fp16": {"compression": "fp16"},
    "int8": {"compression": "int8"},
    "8 fragments": {"fragments": 8},
    "4 fragments, fp16": {"fragments": 4, "compression": "fp16"},
}
MIN_SPEED = 0.97

FAR_LINKS = {  # the link, and the local steps between two rounds
    "20 ms, 1 % lost": (Link(mbit_per_s=100.0, delay_ms=20.0, loss=0.01), 20),
    "100 ms, 1 % lost": (Link(mbit_per_s=100.0, delay_ms=100.0, loss=0.01), 80),
    "250 ms, 2 % lost": (Link(mbit_per_s=100.0, delay_ms=250.0, loss=0.02), 160),
}
FAR_SIZE, FAR_ROUNDS = 100_000, 20
MIN_AVERAGED = 0.95  # one round of the whole swarm may fail

NODE_LINK, NUM_NODES, PEERS_PER_NODE = Link(mbit_per_s=100.0), 2, 4
DIGITS_STEPS, DIGITS_INTERVAL_STEPS = 400, 10
SCHEDULES: dict[str, dict[str, Any]] = {
    "random": {"schedule": "random"},
    "local": {"schedule": "local"},
    "local, cross_every=10": {"schedule": "local", "cross_every": 10},
}
MIN_SAVING, MAX_ACCURACY_LOSS = 3.0, 0.01

Result = tuple[dict[str, Any], list[str]]  # figures and missed targets


def digits_trainer(config: Config, peer_index: int) -> Trainer:
    dataset = data.load(config.data)
    shard = data.deal(dataset.train_labels, config.swarm.num_peers, config=config.data, seed=config.seed)[peer_index]
    return Trainer(config, model=build_model(config, dataset), dataset=dataset, shard=shard, device=torch.device("cpu"))


class LinkedPeer(Peer):
    """A peer in a network namespace. It averages a vector of `size` elements or, without a size, trains the digits."""

    def __init__(
        self, config: Config, places: Sequence[Place], size: int | None, peer_index: int, initial_peers: Sequence[str]
    ) -> None:
        place = places[peer_index]
        place.enter()
        super().__init__(peer_index, initial_peers)
        self._state = digits_trainer(config, peer_index) if size is None else VectorState(torch.zeros(size))
        size = self._state.averaged.size if isinstance(self._state, Trainer) else len(self._state.values)
        listen = ListenOptions(host_maddrs=(f"/ip4/{place.ip_address}/tcp/0",))
        self.connect(config, "links", self._state, size, listen=listen, node=place.namespace)

    def compute(self) -> None:
        if isinstance(self._state, Trainer):
            self._state.step()

    def model_state(self) -> State:
        return self._state.model_state_dict() if isinstance(self._state, Trainer) else {}


def run(
    config: Config, places: Sequence[Place], size: int | None, *, seconds: float = math.inf, steps: float = math.inf
) -> tuple[Summary, list[State]]:
    """Trains one peer at each place. Returns their statistics and their final models."""
    with start_peers(partial(LinkedPeer, config, places, size), len(places)) as peers:
        call_all(peers, Peer.join)
        phases = call_all(peers, Peer.train, STEP_S, seconds, steps, wait_s=min(seconds, steps * STEP_S) + WAIT_S)
        states = call_all(peers, LinkedPeer.model_state)
        call_all(peers, Peer.close)
    return Summary(phases), states


def print_figures(title: str, header: Sequence[str], figures: dict[str, dict[str, Any]]) -> None:
    print_table(title, header, [[name, *each.values()] for name, each in figures.items()])


def low_bandwidth(seconds: float) -> Result:
    """Runs the part `each`."""
    figures: dict[str, Any] = {}
    summaries: dict[str, Summary] = {}
    for name, gossip in VARIANTS.items():
        config = parse({"swarm": {"num_peers": NUM_PEERS}, "gossip": {"steps": EACH_INTERVAL_STEPS, **gossip}})
        with Links(NUM_PEERS, EACH_LINK) as links:
            summary, _ = run(config, links.places, EACH_SIZE, seconds=seconds)
            sent = sum(place.bytes_sent() for place in links.places)
        summaries[name] = summary
        figures[name] = {
            "steps_per_s": summary.steps_per_s,
            "relative_speed": summary.steps_per_s / summaries[BASELINE].steps_per_s,
            "longest_s": max(summary.step_s),
            "round_s": summary.round_s,
            "mbit_per_s": 8e-6 * sent / seconds / NUM_PEERS,
            "rounds": summary.outcomes,
        }
    print_figures(
        f"{NUM_PEERS} peers behind links of {EACH_LINK.mbit_per_s:g} Mbit/s, {4e-6 * EACH_SIZE:g} MB, a round every "
        f"{EACH_INTERVAL_STEPS * STEP_S:g} s",
        ["", "steps/s", "relative speed", "longest step s", "round s", "Mbit/s per peer", "rounds"],
        figures,
    )
    return figures, [
        f"{name}: peers kept {each['relative_speed']:.3f} of their speed"
        for name, each in figures.items()
        if "fragments" in VARIANTS[name] and each["relative_speed"] < MIN_SPEED
    ]


def high_latency() -> Result:
    """Runs the part `far`."""
    figures: dict[str, Any] = {}
    failures = []
    for name, (link, interval_steps) in FAR_LINKS.items():
        config = parse({"swarm": {"num_peers": NUM_PEERS}, "gossip": {"steps": interval_steps}})
        with Links(NUM_PEERS, link) as links:
            summary, _ = run(config, links.places, FAR_SIZE, steps=interval_steps * (FAR_ROUNDS + 1))
        figures[name] = {
            "interval_s": interval_steps * STEP_S,
            "rounds": len({report.round for report in summary.reports}),
            "averaged": summary.averaged,
            "round_s": summary.round_s,
            "steps_per_s": summary.steps_per_s,
        }
        if summary.averaged < MIN_AVERAGED:
            failures.append(f"{name}: {summary.averaged:.3f} of the rounds averaged: {summary.causes}")
    header = ["", "interval s", "rounds", "averaged", "round s", "steps/s"]
    print_figures(f"{NUM_PEERS} peers, {4e-6 * FAR_SIZE:g} MB", header, figures)
    return figures, failures


def between_nodes() -> Result:
    """Runs the part `nodes`."""
    figures: dict[str, Any] = {}
    for name, schedule in SCHEDULES.items():
        config = parse(
            {
                "swarm": {"num_peers": NUM_NODES * PEERS_PER_NODE},
                "gossip": {"steps": DIGITS_INTERVAL_STEPS, "group_size": PEERS_PER_NODE, **schedule},
                "model": {"name": "resnet20"},  # with a small model, membership records are half of the traffic
                "train": {"local_steps": DIGITS_STEPS, "recalibrate_samples": 0},
            }
        )
        with Links(NUM_NODES, NODE_LINK) as links:
            places = [place for place in links.places for _ in range(PEERS_PER_NODE)]
            summary, states = run(config, places, None, steps=DIGITS_STEPS)
            sent = sum(place.bytes_sent() for place in links.places)
        trainer = digits_trainer(config, 0)
        trainer.model.load_state_dict(mean_state(states))
        figures[name] = {"megabytes": sent / 1e6, "accuracy": trainer.evaluate().accuracy, "averaged": summary.averaged}
    print_figures(
        f"{NUM_NODES} nodes of {PEERS_PER_NODE} peers, {NODE_LINK.mbit_per_s:g} Mbit/s, {DIGITS_STEPS} local steps",
        ["schedule", "MB between nodes", "accuracy of the averaged model", "rounds averaged"],
        figures,
    )
    random, local = figures["random"], figures["local"]
    failures = []
    if random["megabytes"] < MIN_SAVING * local["megabytes"]:
        failures.append(f"random sends only {random['megabytes'] / local['megabytes']:.1f} times as much as local")
    if local["accuracy"] < random["accuracy"] - MAX_ACCURACY_LOSS:
        failures.append(f"local reaches an accuracy of {local['accuracy']:.3f}, random {random['accuracy']:.3f}")
    return figures, failures


def main() -> int:
    parser = make_parser(__doc__)
    parser.add_argument("--only", choices=["each", "far", "nodes"], help="run one part")
    parser.add_argument("--seconds", type=float, default=40.0, help="training time of each variant of `each`")
    options = parser.parse_args()
    if reason := why_not(EACH_LINK if options.only in ("each", "nodes") else FAR_LINKS["250 ms, 2 % lost"][0]):
        parser.error(reason)
    figures: dict[str, Any] = {}
    failures: list[str] = []
    parts = {"each": lambda: low_bandwidth(options.seconds), "far": high_latency, "nodes": between_nodes}
    for name in parts if options.only is None else [options.only]:
        figures[name], missed = parts[name]()
        failures += missed
    return conclude(figures, failures)


if __name__ == "__main__":
    sys.exit(main())
