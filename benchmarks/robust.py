"""Measures the damage that a bad peer does under each rule of `gossip.robust`, and the cost of the rules.

Eight peers train on the digits in groups of four. The bad peer follows the protocol, but sends:

    random    random numbers instead of its parameters
    scaled    100 times its update since the last round
    labels    a correct update for shuffled labels
    all       three bad peers, one of each kind

Targets: with `clip` and `trimmed`, the accuracy of the averaged model is within 0.02 of an undisturbed run, and the
peers that send random or scaled values are reported. `all` has no target, because no rule can protect a group of four
with two bad members. The last table times an all-reduce of a million parameters without a bad peer.

    python benchmarks/robust.py
    python benchmarks/robust.py --seeds 1    about 6 minutes on two cores
"""

from __future__ import annotations

import dataclasses
import statistics
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from support.peers import FlatPeer, Peer, averaged_share, call_all, call_each, measure, new_run_id, start_peers
from support.real_peers import RemotePeerGroup
from support.report import conclude, make_parser, print_table
from support.training import build_model

from ray_gossip import data
from ray_gossip.config import Config, parse
from ray_gossip.events.causes import Cause, Code
from ray_gossip.events.records import RoundReport
from ray_gossip.training.trainer import Trainer

NUM_PEERS, GROUP_SIZE, INTERVAL_STEPS, LOCAL_STEPS, STEP_S = 8, 4, 20, 400, 0.02
RULES = ("none", "clip", "trimmed")
FAULTS: dict[str, dict[int, str]] = {  # by peer index
    "nobody": {},
    "random": {5: "random"},
    "scaled": {5: "scaled"},
    "labels": {5: "labels"},
    "all": {3: "random", 4: "scaled", 5: "labels"},
}
MAX_ACCURACY_LOSS = 0.02  # the test split has only 360 images
TIMED_SIZE, TIMED_S = 1_000_000, 20.0


def config_of(rule: str, seed: int = 0) -> Config:
    return parse(
        {
            "seed": seed,
            "swarm": {"num_peers": NUM_PEERS},
            "gossip": {"group_size": GROUP_SIZE, "steps": INTERVAL_STEPS, "robust": rule},
            "model": {"name": "mlp"},
            "optimizer": {"lr": 0.1},
            "train": {"local_steps": LOCAL_STEPS},
        }
    )


class BadTrainer:
    """A trainer that sends corrupted parameters. After a round it continues from the mean, like the others."""

    def __init__(self, trainer: Trainer, kind: str, *, seed: int) -> None:
        self._trainer, self._kind, self._generator = trainer, kind, torch.Generator().manual_seed(seed)
        self._since = torch.empty(trainer.averaged.size)  # its state after the last round
        trainer.read_state(self._since)
        self._sent = self._since.clone()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._trainer, name)

    def read_state(self, out: torch.Tensor) -> None:
        if self._kind == "random":
            out.copy_(torch.randn(len(out), generator=self._generator))
        else:
            self._trainer.read_state(out)
            out.copy_(self._since + 100 * (out - self._since))
        self._sent.copy_(out)

    def add_to_state(self, delta: torch.Tensor) -> None:
        self.write_state(self._sent + delta)

    def write_state(self, flat: torch.Tensor) -> None:
        self._trainer.write_state(flat)
        self._since.copy_(flat)


@dataclass(frozen=True)
class PeerResult:
    """The result of one peer."""

    accuracy: float  # of the averaged model, which it has after the final round
    reports: tuple[RoundReport, ...]


class TrainingPeer(FlatPeer):
    """A peer that trains on its shard of the digits. A local step takes at least `STEP_S`."""

    def open_training(self, config: Config, run_id: str, fault: str | None) -> None:
        dataset = data.load(config.data)
        shard = data.deal(dataset.train_labels, NUM_PEERS, config=config.data, seed=config.seed)[self.peer_index]
        generator = torch.Generator().manual_seed(self.peer_index)
        if fault == "labels":
            labels = dataset.train_labels.clone()
            labels[shard] = labels[shard][torch.randperm(len(shard), generator=generator)]
            dataset = dataclasses.replace(dataset, train_labels=labels)
        model = build_model(config, dataset)
        self.trainer = Trainer(config, model=model, dataset=dataset, shard=shard, device=torch.device("cpu"))
        bad = fault in ("random", "scaled")
        state = BadTrainer(self.trainer, str(fault), seed=self.peer_index) if bad else self.trainer
        self.connect(config, run_id, state, self.trainer.averaged.size)
        self.join()

    def learn(self) -> PeerResult:
        reports: list[RoundReport] = []
        for step in range(1, LOCAL_STEPS + 1):
            due = time.monotonic() + STEP_S
            self.trainer.step()
            time.sleep(max(0.0, due - time.monotonic()))
            reports += self.engine.after_step(step)
        final = self.engine.run_final_round(LOCAL_STEPS)
        accuracy = self.trainer.evaluate().accuracy
        assert accuracy is not None
        return PeerResult(accuracy, (*reports, *final.reports))


@dataclass(frozen=True)
class SwarmResult:
    """The result of one swarm."""

    accuracy: float  # the lowest of the honest peers
    averaged: float  # share of the rounds
    outliers: tuple[int, ...]  # peers that were reported as outliers in at least half of their rounds


def run(peers: RemotePeerGroup, rule: str, fault: str, seed: int) -> SwarmResult:
    config, run_id = config_of(rule, seed), new_run_id()
    arguments = [(config, run_id, FAULTS[fault].get(peer_index)) for peer_index in range(NUM_PEERS)]
    call_each(peers, TrainingPeer.open_training, arguments)
    results: list[PeerResult] = call_all(peers, TrainingPeer.learn)
    call_all(peers, Peer.close)
    honest = [result for index, result in enumerate(results) if index not in FAULTS[fault]]
    reports = [report for result in results for report in result.reports]
    return SwarmResult(
        accuracy=min(result.accuracy for result in honest),
        averaged=averaged_share(reports),
        outliers=_outliers(reports),
    )


def _outliers(reports: Sequence[RoundReport]) -> tuple[int, ...]:
    met = {(index, report.round) for report in reports for index in report.group}
    far = {
        (index, report.round)
        for report in reports
        for index in report.group
        if Cause(Code.FAR_OUT, peer_index=index) in report.causes
    }
    return tuple(
        index
        for index in range(NUM_PEERS)
        if 2 * sum(each == index for each, _ in far) >= max(1, sum(each == index for each, _ in met))
    )


def timed(peers: RemotePeerGroup) -> dict[str, float]:
    """Returns the median seconds of an all-reduce, by rule."""
    found = {}
    for rule in RULES:
        reports = measure(peers, config_of(rule), step_s=0.05, size=TIMED_SIZE, seconds=TIMED_S).reports
        found[rule] = statistics.median(report.allreduce_s for report in reports if report.outcome == "averaged")
    return found


def main() -> int:
    parser = make_parser(__doc__)
    parser.add_argument("--seeds", type=int, default=2)
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=list(FAULTS))
    options = parser.parse_args()
    faults = ["nobody", *(fault for fault in options.faults if fault != "nobody")]
    found: dict[str, dict[str, list[SwarmResult]]] = {}
    with start_peers(TrainingPeer, NUM_PEERS) as peers:
        for fault in faults:
            found[fault] = {rule: [run(peers, rule, fault, seed) for seed in range(options.seeds)] for rule in RULES}
        seconds = timed(peers)
    accuracy = {
        fault: {rule: statistics.mean(each.accuracy for each in runs) for rule, runs in by_rule.items()}
        for fault, by_rule in found.items()
    }
    print_table(
        f"accuracy of the averaged model, {NUM_PEERS} peers in groups of {GROUP_SIZE}, mean of {options.seeds} seeds",
        ["bad peer", *RULES, "outliers: clip", "trimmed"],
        [
            [fault, *by_rule.values(), *(str([each.outliers for each in found[fault][rule]]) for rule in RULES[1:])]
            for fault, by_rule in accuracy.items()
        ],
    )
    print_table("an all-reduce of 1 M parameters, seconds", RULES, [[seconds[rule] for rule in RULES]])
    failures = [
        f"{rule}, {fault}: accuracy {accuracy[fault][rule]:.3f}, undisturbed {accuracy['nobody']['none']:.3f}"
        for fault in faults
        for rule in RULES[1:]
        if fault != "all" and accuracy[fault][rule] < accuracy["nobody"]["none"] - MAX_ACCURACY_LOSS
    ]
    for fault in ("nobody", "random", "scaled"):
        expected = tuple(index for index, kind in FAULTS[fault].items() if kind != "labels")
        failures += [
            f"{rule}, {fault}: the reported outliers were {each.outliers}"
            for rule in RULES[1:]
            for each in found.get(fault, {}).get(rule, [])
            if each.outliers != expected
        ]
    averaged = min(each.averaged for by_rule in found.values() for runs in by_rule.values() for each in runs)
    figures = {"accuracy": accuracy, "allreduce_s": seconds, "averaged": averaged, "seeds": options.seeds}
    return conclude(figures, failures)


if __name__ == "__main__":
    sys.exit(main())
