"""Writes `docs/benchmarks/README.md` from the JSON files that `compare.py` has written to that folder.

`tests/unit/project/test_benchmark_page.py` fails if the page is out of date.

    python benchmarks/compare.py --out docs/benchmarks/digits.json && python benchmarks/page.py --pictures
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from support.methods import plots
from support.methods.tables import Row, Table, lr_table, table_of
from support.report import make_parser

FOLDER = Path(__file__).parent.parent / "docs" / "benchmarks"
HEAD = """# Comparison with other libraries

All methods train the same network on the same batches in four processes, each through its public interface
(`benchmarks/support/methods/`). `python benchmarks/compare.py` measures, with the settings that each section lists, and
`python benchmarks/page.py` writes this page. Rows with ± give means and standard deviations over seeds; the others
are of one seed. The CIFAR-10 sections ran on an AMD EPYC, and the others on a Xeon at 2.0 GHz.
[Evidence](../evidence.md) has the other measurements.

| column | meaning |
| --- | --- |
| accuracy | mean over the processes' own models, on at most 1,000 test images |
| averaged model | accuracy of the mean of their parameters, on all test images |
| s, samples, MB to target | until *accuracy* reaches 0.97 of the best final accuracy in the table |
| MB sent | by all processes, counted by the kernel |
| memory MB | peak per process, with its helper processes; shared pages count once |
| relative speed | samples/s divided by those without communication |

- **Methods.** *ours* is ray_gossip with default settings; the words after it set `gossip.steps` or
  `gossip.compression`. torchft's lighthouse waits 1 s for late replicas, which worked better than 0.1 s and 5 s.
  `hivemind_optimizer.py` explains two settings that differ from hivemind's defaults.
- **Conditions.** *quiet*: no disturbance. *slow 3*, *slow 10*: one process is that many times slower. *killed*: one
  process is killed after a third of the time, and nothing is restarted. `compare.py --help` lists more methods and
  conditions.
- **Hosts.** Each process has its own network address. ray_gossip's peers therefore cannot share the processes that
  peers on one machine share, which costs start-up time and memory.

| library | who averages | when a process dies |
| --- | --- | --- |
| ray_gossip | scheduled groups that change every round | its group continues; under Ray, a replacement copies a peer |
| hivemind | peers that look for a group at the same time | a round may report success with part of the mean |
| DDP, Ray Train | all processes, at every step | all stop; Ray Train restarts them from a checkpoint |
| torchft | all replica groups, coordinated by a lighthouse | its replica group restarts |
"""
SECTIONS = {  # by the name of the JSON file, in the order of the page
    "digits": """Each local step sleeps for 50 ms, as if it waited for a GPU. All times include ray_gossip's final
average.""",
    "slow-link": "The digits with a network of 270,000 parameters, because a smaller one does not fill the link.",
    "skewed-shards": "Each process has images of two or three digits, in shares drawn from Dirichlet(0.1).",
    "cifar10-jpeg-copy": """One epoch of a JPEG copy of CIFAR-10, which keeps both cores busy. With default settings,
peers average after nearly every step here.""",
    "cifar10-jpeg-copy-three-epochs": "Three epochs, with the learning rate that was best for one.",
    "cifar10-jpeg-copy-faults": """Each method trains for 120 s, over which its learning rate falls to zero. The slow
process spends three times the CPU time on a step.""",
}


def page(folder: Path) -> str:
    """Returns the text of the page. Files without an entry in `SECTIONS` come last."""
    paths = {path.stem: path for path in sorted(folder.glob("*.json"))}
    names = [name for name in dict.fromkeys([*SECTIONS, *paths]) if name in paths]
    return "\n\n".join([HEAD.rstrip(), *(block for name in names for block in _section(paths[name]))]) + "\n"


def _section(path: Path) -> Iterator[str]:
    """Yields the Markdown blocks for one JSON file."""
    found: dict[str, Any] = json.loads(path.read_text())
    settings, rows = found["settings"], found["rows"]
    yield f"## {path.stem}"
    if path.stem in SECTIONS:
        yield SECTIONS[path.stem]
    versions = ", ".join(f"{name} {version}" for name, version in found["versions"].items() if version)
    shown = ", ".join(f"{key}={value}" for key, value in settings.items() if value != "" and key != "lr")
    yield f"{found['date']}, {found['machine']}; {versions}.\n`{shown}`"
    yield from _learning_rates(settings, rows)
    for condition in dict.fromkeys(row["condition"] for row in rows):
        table = table_of(condition, rows)
        yield f"### {path.stem}, {condition}"
        if table.rows:
            if plots.has_plots(settings):
                yield f"![{condition}]({plots.name_of(path, condition)})"
            yield _markdown(table)
        if table.notes:
            yield "\n".join(f"- {name}: {note}." for name, note in table.notes.items())


def _learning_rates(settings: dict[str, Any], rows: list[Row]) -> Iterator[str]:
    """Yields the blocks that say which learning rates were tried, and which one each method got."""
    if grid := lr_table(rows):
        yield "Each method got the learning rate that gave it the most accurate averaged model with the first seed:"
        yield _markdown(grid)
    else:
        lrs = sorted({row["lr"] if "lr" in row else settings["lr"] for row in rows})
        yield f"Learning rates tried: {', '.join(f'{lr:g}' for lr in lrs)}."


def _markdown(table: Table) -> str:
    return "\n".join(f"| {' | '.join(cells)} |" for cells in (table.header, ["---"] * len(table.header), *table.rows))


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--pictures", action="store_true", help="also redraw the plots")
    options = parser.parse_args()
    (FOLDER / "README.md").write_text(page(FOLDER))
    for path in sorted(FOLDER.glob("*.json")) if options.pictures else ():
        plots.draw(path)


if __name__ == "__main__":
    main()
