"""Writes `docs/benchmarks/README.md` and its plot from the results of `compare.py` in that folder.

It reads `language-model.json` and `cifar10.json`. `tests/unit/project/test_benchmark_page.py` fails if the page is out
of date.

    python benchmarks/page.py
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

from support.methods import plots
from support.methods.catalogue import EARLIER
from support.methods.tables import Results, Table, results_table, settings_table
from support.report import make_parser

FOLDER = Path(__file__).parent.parent / "docs" / "benchmarks"
PLOTTED = "language-model"
HEAD = """# Comparison with DDP and DiLoCo

All methods train the same network on the same number of samples, each through its public interface
(`benchmarks/support/methods/`). ray_gossip has its default settings, and DiLoCo is that of
[torchft](https://github.com/pytorch/torchft). The peers share one machine, on which the kernel limits their links and
counts their traffic. [Evidence](../evidence.md) has the other measurements.

| condition | meaning |
| --- | --- |
| fast | four peers, no limit |
| slow, slower | an uncompressed round takes 16 or 64 local steps |
| pairs | as slow, with eight peers in groups of two, each with half the batch |
| replaced | as slow; one peer is killed after a quarter of the steps, and a new one joins |

| column | meaning |
| --- | --- |
| loss, accuracy | of the final model on data that it was not trained on; mean ± standard deviation over the seeds |
| seconds, MB | from the first step to the final model; sent by all peers |
| steps/s | of one peer, without the final average |
| bits, fragment, interval, staleness | medians over the rounds: bits for each parameter, the share of the parameters \
that is sent, steps between two rounds, and steps until the mean is applied |
| averaged | the share of the rounds that averaged |

DDP and DiLoCo wait for every round, so their loss does not depend on the link. It was measured once, without a limit.
They appear among the results once a shorter run has timed them on a link. Seconds and MB are extrapolated from it."""
SECTIONS = {  # by the name of the JSON file: title, description, and the options that name the data
    PLOTTED: (
        "Language model",
        "The GPT of `configs/gpt.py` learns 1.1 MB of Shakespeare's plays with AdamW. A sample has 32 characters.",
        "--text FILE",
    ),
    "cifar10": (
        "CIFAR-10",
        "A built-in model learns a JPEG copy of CIFAR-10 with SGD.",
        "--data MODULE:FUNCTION --model {model}",
    ),
}


def page(folder: Path) -> str:
    """Returns the text of the page, with a section for each file that exists."""
    blocks = [block for name, results in _read_results(folder).items() for block in _section(name, results)]
    return "\n\n".join([HEAD, *blocks]) + "\n"


def write(folder: Path) -> None:
    (folder / "README.md").write_text(page(folder))
    if results := _read_results(folder).get(PLOTTED):
        plots.draw(results, folder / f"{PLOTTED}.svg")


def _read_results(folder: Path) -> dict[str, Results]:
    """Returns the contents of the files, without the runs of earlier versions."""
    paths = {name: folder / f"{name}.json" for name in SECTIONS}
    found = {name: json.loads(path.read_text()) for name, path in paths.items() if path.exists()}
    for results in found.values():
        results["rows"] = [row for row in results["rows"] if row["method"] != EARLIER]
    return found


def _section(name: str, results: Results) -> Iterator[str]:
    title, description, data_options = SECTIONS[name]
    settings = results["settings"]
    yield f"## {title}"
    yield f"{description}\nThe model has {results['parameters']:,} parameters."
    if name == PLOTTED:
        yield f"![Validation loss over time on the slow link]({PLOTTED}.svg)"
    yield _markdown(results_table(results))
    yield "Each method has the setting with the lowest loss among these:"
    yield _markdown(settings_table(results))
    options = " ".join(f"--{key} {settings[key]:g}" for key in ("steps", "batch_size", "step_s"))
    versions = ", ".join(f"{package} {version}" for package, version in results["versions"].items())
    yield (
        f"Measured with `python benchmarks/compare.py {data_options.format(**settings)} {options}`;\n"
        f"`--only`, `--conditions`, `--seeds` and `--lr` select the rows.\n{results['machine']}; {versions}."
    )


def _markdown(table: Table) -> str:
    return "\n".join(f"| {' | '.join(cells)} |" for cells in (table.header, ["---"] * len(table.header), *table.rows))


if __name__ == "__main__":
    make_parser(__doc__).parse_args()
    write(FOLDER)
