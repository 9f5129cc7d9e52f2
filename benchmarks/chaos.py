"""Measures what faults cost a run: `ray-gossip chaos` on a local Ray, compared with an undisturbed run.

The faults are SIGKILL of an actor, its network process or its libp2p daemon, SIGSTOP of an actor, and a network outage
of 10 s. A local step sleeps, as if it waited for a GPU. If rounds already keep all cores busy, as with 12 peers and
`--step_s 0.2` on two cores, a restarting peer slows down the others.

Targets: the run keeps 0.985 of its throughput, and 0.90 of its rounds average. Every affected peer recovers, within
15 s (median) and 30 s (90th percentile) of the detection. The test loss rises by no more than the spread between
undisturbed peers, and no process outlives the run. The training loss has no target: a replacement starts from another
peer's model, which has not memorized the replacement's samples.

With `--sizes`, one kill must cost at most `group_size - 1` other peers a round, whatever the size of the swarm.

    python benchmarks/chaos.py                                     12 peers, twice 30 minutes, 125 faults per hour
    python benchmarks/chaos.py --peers 4 --minutes 3 --rate 400    a quick check
    python benchmarks/chaos.py --sizes 4 8 12 --steps 2            fixed kills, with a round every second
"""

from __future__ import annotations

import json
import statistics
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from support.processes import RAY_GOSSIP, ProcessTag
from support.report import conclude, make_parser, print_table
from support.training import paced_overrides

START_S, END_S = 300.0, 180.0
GROUP_SIZE = 4
KILL_EVERY_S, KILLS = 20, 8
MIN_THROUGHPUT, MIN_AVERAGED, MAX_MEDIAN_S, MAX_P90_S = 0.985, 0.90, 15.0, 30.0


@dataclass
class Outcome:
    """The results of one run."""

    events: list[dict[str, Any]]
    summary: dict[str, Any]
    leaked: list[str]  # processes that outlived the run

    @property
    def samples_per_s(self) -> float:
        """The swarm's throughput from when every peer has had a round until the end. Repeated samples count once."""
        rounds = [each for each in self.events if each["event"] == "RoundReport"]
        first = {each["peer_index"]: each["wall_time"] for each in reversed(rounds)}
        since, progress = max(first.values()), self._progress().values()
        until: float = max(records[-1]["wall_time"] for records in progress)
        seen = 0
        for records in progress:
            inside = [each["samples"] for each in records if each["wall_time"] >= since]
            seen += max(inside, default=0) - min(inside, default=0)
        return seen / float(until - since)

    @property
    def losses(self) -> list[float]:
        """Each peer's training loss."""
        return self._late_losses("Progress")

    @property
    def test_losses(self) -> list[float]:
        """The test loss of each peer's own model."""
        return self._late_losses("Evaluation")

    def _late_losses(self, event: str) -> list[float]:
        """Returns each peer's mean over the last quarter of the run; single reports vary by a factor of ten."""
        begins = 0.75 * max(each["wall_time"] for each in self.events) + 0.25 * self.events[0]["wall_time"]
        reported = defaultdict[int, list[float]](list)
        for each in self.events:
            if each["event"] == event and each["wall_time"] >= begins and each["loss"] is not None:
                reported[each["peer_index"]].append(each["loss"])
        return [statistics.fmean(losses) for losses in reported.values()]

    @property
    def averaged(self) -> float:
        """The share of all peers' rounds that averaged."""
        rounds: dict[str, int] = self.summary["rounds"]
        return rounds["averaged"] / max(1, sum(rounds.values()))

    def _progress(self) -> dict[int, list[dict[str, Any]]]:
        found: defaultdict[int, list[dict[str, Any]]] = defaultdict(list)
        for each in self.events:
            if each["event"] == "Progress":
                found[each["peer_index"]].append(each)
        return found


def run(num_peers: int, *words: str, minutes: float, step_s: float) -> Outcome:
    """Runs `ray-gossip chaos` for `minutes`, counted from its first local step."""
    tag = ProcessTag()
    with tempfile.TemporaryDirectory() as folder:
        run_dir = Path(folder) / "run"
        command = [
            *(*RAY_GOSSIP, "chaos", "--json", "--minutes", str(minutes), "--run-dir", str(run_dir)),
            *paced_overrides(num_peers, step_s),
            *(f"gossip.group_size={GROUP_SIZE}", "swarm.stop_s=20", *words),
        ]
        ended = subprocess.run(
            command,
            cwd=Path(__file__).parent,
            env=tag.environment(),
            stdout=subprocess.PIPE,
            text=True,
            timeout=START_S + 60 * minutes + END_S,
        )
        if ended.returncode:
            raise SystemExit(f"ray-gossip chaos exited with {ended.returncode}")
        events = [json.loads(line) for line in (run_dir / "events.jsonl").read_text().splitlines()]
    return Outcome(events, json.loads(ended.stdout.splitlines()[-1]), tag.leaked())


def random_faults(num_peers: int, *, minutes: float, rate: float, step_s: float, seed: int) -> int:
    """Compares a run with random faults with an undisturbed one. Returns the exit code."""
    pace: dict[str, Any] = {"minutes": minutes, "step_s": step_s}
    words = ("train.eval_every=100", f"seed={seed}")
    quiet = run(num_peers, "--rate", "0", *words, **pace)
    faulty = run(num_peers, "--rate", str(rate), *words, **pace)
    recovery = faulty.summary["recovery"]
    print_table(
        "recovery by kind of fault",
        ["", "faults", "recovered", "detected, median s", "recovered, median s", "p90 s", "samples lost"],
        [_row(kind, figures) for kind, figures in [*recovery["by_kind"].items(), ("all", recovery)]],
    )
    speeds = [each.samples_per_s for each in (quiet, faulty)]
    print_table(
        f"{num_peers} peers",
        ["", "samples/s", "averaged", "training loss", "test loss"],
        [
            [name, speed, each.averaged, statistics.fmean(each.losses), statistics.fmean(each.test_losses)]
            for name, each, speed in zip(("undisturbed", "with faults"), (quiet, faulty), speeds, strict=True)
        ],
    )
    spread = max(quiet.test_losses) - min(quiet.test_losses)
    figures = {
        "peers": num_peers,
        "minutes": minutes,
        "faults": recovery["faults"],
        # Counted from the detection, because the driver gives a stopped process some seconds to continue.
        "back_median_s": recovery["mended_median_s"],
        "back_p90_s": recovery["mended_p90_s"],
        "throughput": speeds[1] / speeds[0],
        "throughput_reported": recovery["throughput"],
        "averaged_quiet": quiet.averaged,
        "averaged": faulty.averaged,
        "loss_in_training_quiet": statistics.fmean(quiet.losses),
        "loss_in_training": statistics.fmean(faulty.losses),
        "loss_quiet": statistics.fmean(quiet.test_losses),
        "loss_spread_quiet": spread,
        "loss": statistics.fmean(faulty.test_losses),
        "leaked": len(quiet.leaked) + len(faulty.leaked),
    }
    failures = []
    if missing := recovery["faults"] - recovery["back"]:
        failures.append(f"{missing} of {recovery['faults']} faults were not recovered from")
    for name, least in (("throughput", MIN_THROUGHPUT), ("averaged", MIN_AVERAGED)):
        if figures[name] < least:
            failures.append(f"{name} {figures[name]:.3f} is below {least}")
    for name, most in (("back_median_s", MAX_MEDIAN_S), ("back_p90_s", MAX_P90_S)):
        if figures[name] is not None and figures[name] > most:
            failures.append(f"{name} {figures[name]:.1f} is above {most:g}")
    if figures["loss"] > figures["loss_quiet"] + spread:
        failures.append(
            f"the test loss {figures['loss']:.3g} is above {figures['loss_quiet']:.3g} plus the spread between peers"
        )
    if leaked := [*quiet.leaked, *faulty.leaked]:
        failures.append(f"processes are still running: {', '.join(leaked)}")
    return conclude(figures, failures)


def _row(name: str, figures: dict[str, Any]) -> list[Any]:
    seconds = [figures[key] for key in ("noticed_median_s", "back_median_s", "back_p90_s")]
    shown = ["-" if each is None else each for each in seconds]
    return [name, figures["faults"], figures["back"], *shown, figures["samples_lost"]]


def by_size(sizes: Sequence[int], *, steps: int, step_s: float, seed: int) -> int:
    """Injects the same kills into swarms of several sizes. Returns the exit code."""
    minutes = KILL_EVERY_S * (KILLS + 1) / 60
    rows, failures = [], []
    for num_peers in sizes:
        # The victims rotate, because a peer that is lost again within a minute is replaced with a growing delay.
        plan = ", ".join(
            f"{{kind: kill, peer: {number % num_peers}, at_s: {KILL_EVERY_S * (1 + number)}}}"
            for number in range(KILLS)
        )
        words = (f"faults.plan=[{plan}]", f"gossip.steps={steps}", f"seed={seed}")
        outcome = run(num_peers, *words, minutes=minutes, step_s=step_s)
        recovery = outcome.summary["recovery"]
        per_kill = recovery["rounds_lost"] / max(1, recovery["faults"])
        rows.append(
            {
                "peers": num_peers,
                "kills": recovery["faults"],
                **{key: recovery[key] for key in ("back", "back_median_s", "back_p90_s")},
                "lost_per_kill": per_kill,
                "most_lost": recovery["most_rounds_lost"],
            }
        )
        if recovery["most_rounds_lost"] > GROUP_SIZE - 1:
            failures.append(f"{num_peers} peers: one kill cost the others {recovery['most_rounds_lost']} rounds")
        if outcome.leaked or recovery["back"] < recovery["faults"]:
            failures.append(f"{num_peers} peers: {recovery['back']} recovered, still running: {outcome.leaked}")
    header = ["peers", "kills", "recovered", "median s", "p90 s", "mean lost", "most lost"]
    print_table("recovery, and the rounds that other peers lose per kill", header, [[*row.values()] for row in rows])
    return conclude({"group_size": GROUP_SIZE, "steps": steps, "sizes": rows}, failures)


def main() -> int:
    parser = make_parser(__doc__)
    parser.add_argument("--peers", type=int, default=12)
    parser.add_argument("--minutes", type=float, default=30.0, help="of each of the two runs")
    parser.add_argument("--rate", type=float, default=125.0, help="faults per hour")
    parser.add_argument("--step_s", type=float, default=0.5, help="duration of a local step")
    parser.add_argument("--sizes", type=int, nargs="+", help="inject fixed kills into swarms of these sizes instead")
    parser.add_argument("--steps", type=int, default=20, help="local steps between rounds, with --sizes")
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    if options.sizes:
        return by_size(options.sizes, steps=options.steps, step_s=options.step_s, seed=options.seed)
    return random_faults(
        options.peers, minutes=options.minutes, rate=options.rate, step_s=options.step_s, seed=options.seed
    )


if __name__ == "__main__":
    sys.exit(main())
