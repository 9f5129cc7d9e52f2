"""Writes `docs/benchmarks/README.md` and the plots from the results of `compare.py` and `images.py` in that folder.

Each file that `SECTIONS` names gets a section, and those in `recipes/` share a table.
`tests/unit/project/test_benchmark_page.py` fails if the page is out of date.

    python benchmarks/page.py
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from support.methods import plots
from support.methods.catalogue import EARLIER
from support.methods.tables import Results, Table, results_table, rivals_table, settings_table
from support.report import make_parser

FOLDER = Path(__file__).parent.parent / "docs" / "benchmarks"
PLOTTED = "language-model"
HEAD = """# Comparison with DDP, PowerSGD and DiLoCo

All methods train the same network on the same number of samples, each through its public interface
(`benchmarks/support/methods/`). The peers share one machine, on which the kernel limits their links and
counts their traffic. [Images](../images.md#cifar-10-beside-ddp) has CIFAR-10, and [Evidence](../evidence.md) has the
other measurements. The JSON files beside this page have further figures of each run, such as the bits of its rounds.

| method | meaning |
| --- | --- |
| ray_gossip | with its default settings |
| plain mean | ray_gossip without `gossip.rescale` and `gossip.average_second_moments` |
| DDP | DistributedDataParallel with gloo |
| DDP-bf16 | DDP with torch's `bf16_compress_hook`, which halves the bytes |
| PowerSGD-RANK | DDP with torch's `powerSGD_hook` of that rank, which starts after a tenth of the steps |
| DiLoCo | that of [torchft](https://github.com/pytorch/torchft) |

| condition | meaning |
| --- | --- |
| fast | four peers, no limit |
| medium, narrow, slow, slower | an uncompressed round takes 2, 6, 16 or 64 local steps |
| eight | eight peers share the same batch, without a limit |
| fours, random-pairs, alpha | as eight; in groups of four, in random pairs, or with `gossip.alpha=0.9` |
| fours-straggler | as fours; the steps of one peer take five times as long, so the swarm sees a tenth fewer samples |
| fours-jitter | as fours; one step in twenty takes four times as long |
| straggler | as fast; the steps of one peer take six times as long, so the swarm sees fewer samples |
| replaced | as fast; one peer is killed after a quarter of the steps, and a new one joins |

| column | meaning |
| --- | --- |
| loss, accuracy | of the final model on data that it was not trained on; mean ± standard deviation over the seeds |
| seconds, MB | from the first step to the final model; sent by all peers |
| % above DDP | the loss, against DDP's with the same seeds and number of samples |
| s to DDP's loss | the seconds that the method needs for DDP's final loss |

DDP and DiLoCo wait for every round, so their loss does not depend on the link. It was measured once, without a limit.
Seconds and MB are extrapolated from a shorter run on each link. Links without such a run have no row.

DDP's loss at other numbers of samples is estimated from runs with 100, 75 and 50 % of the steps, linearly in the
logarithm of the steps. So *s to DDP's loss* is an estimate: if DDP reaches a method's loss with 80 % of the samples,
that method's seconds are divided by 0.8. The machine's speed varies by up to 50 %, so smaller gaps mean little.

ray_gossip, DDP-bf16 and PowerSGD use the learning rate that was best for DDP. The tables list PowerSGD's ranks.
All methods compress on the CPU here, which would be much faster on a GPU.
To find the condition that matches your network, see [On a slow network](../training.md#on-a-slow-network).

For the larger and the wide model, and for all recipes but the last two, the rows of ray_gossip are those of commit
1c57b015 or earlier. It had no [gain](../protocol.md#the-gain): it rescaled the mean, and only while steps waited."""
SECTIONS = {  # by the name of the JSON file: title, description, and the options that name the data
    "gossip": (
        "Small groups",
        "The built-in GPT learns Shakespeare's plays with AdamW, and each peer averages with only a few others.",
        "--text FILE",
    ),
    PLOTTED: (
        "Language model",
        "The built-in GPT learns 1.1 MB of Shakespeare's plays with AdamW. A sample has 32 characters.\n"
        "Learning rates were chosen on the first seed. DiLoCo would do better over all seeds with a rate of 0.003:\n"
        "its mean loss would be 2.077 instead of 2.108.",
        "--text FILE",
    ),
    "larger-model": (
        "Larger language model",
        "The same, with more and wider layers.",
        "--text FILE",
    ),
    "wide-model": (
        "Wide language model",
        "The same, with one wide layer. PowerSGD compresses more as the layers get wider.",
        "--text FILE",
    ),
}
COLUMNS = ("condition", "Mbit/s", "method", "seeds", "loss", "seconds", "MB", "s to DDP's loss")
RECIPE_COLUMNS = ("condition", "method", "seeds", "loss", "accuracy", "MB", "% above DDP")
RECIPES = """## Other recipes

These runs learn CIFAR-10 where they have an accuracy, and otherwise the text. All methods have the same learning
rate. With `--skewed`, the peers have very different data: each gets other classes of the images, or a copy of the
text in which the letters are swapped in a way of its own.
With `--lora`, adapters of rank 8 train in the attention of that pretrained model.
The MB of ray_gossip depend on the bits that the peers chose in each run, which its JSON file lists."""


def page(folder: Path) -> str:
    """Returns the text of the page, with a section for each file that exists."""
    blocks = [block for name, results in _read_results(folder).items() for block in _section(name, results)]
    if recipes := [_read(path) for path in sorted(folder.glob("recipes/*.json"))]:
        blocks += [RECIPES, _markdown(_recipes_table(recipes))]
    return "\n\n".join([HEAD, *blocks]) + "\n"


def write(folder: Path) -> None:
    (folder / "README.md").write_text(page(folder))
    if results := _read_results(folder).get(PLOTTED):
        plots.draw_losses(results, folder / f"{PLOTTED}.svg")
    if (path := folder / "cifar10.json").exists():
        plots.draw_accuracies(json.loads(path.read_text()), path.with_suffix(".svg"))


def _read_results(folder: Path) -> dict[str, Results]:
    return {name: _read(path) for name in SECTIONS if (path := folder / f"{name}.json").exists()}


def _read(path: Path) -> Results:
    """Returns the contents of a file, without the runs of earlier versions."""
    results: Results = json.loads(path.read_text())
    return results | {"rows": [row for row in results["rows"] if row["method"] != EARLIER]}


def _options(settings: Mapping[str, Any]) -> str:
    """Returns the options of `compare.py`, without those that name the data."""
    words = (
        f"--{key}" if value is True else f"--{key} {value:{'' if isinstance(value, str) else 'g'}}"
        for key, value in settings.items()
        if key not in ("text", "data", "model")
    )
    return " ".join(words)


def _recipes_table(recipes: Sequence[Results]) -> Table:
    lines = []
    for results in recipes:
        table, lr = results_table(results), results["rows"][0]["setting"]["lr"]
        options = f"`{_options(results['settings'] | {'lr': lr})}`"
        for index, cells in enumerate(dict(zip(table.header, row, strict=True)) for row in table.rows):
            lines.append(["" if index else options, *(cells.get(column, "-") for column in RECIPE_COLUMNS)])
    return Table(["options", *RECIPE_COLUMNS], lines)


def _section(name: str, results: Results) -> Iterator[str]:
    title, description, data_options = SECTIONS[name]
    settings = results["settings"]
    yield f"## {title}"
    yield f"{description}\nThe model has {results['parameters']:,} parameters."
    if name == PLOTTED:
        yield f"![Validation loss over time on the slow link]({PLOTTED}.svg)"
    if (rivals := rivals_table(results)).rows:
        yield "These are the seconds to DDP's loss, and the traffic of a run. PowerSGD uses its fastest rank:"
        yield _markdown(rivals)
    yield _markdown(results_table(results).select(COLUMNS))
    yield "These settings were tried. Each method has the one with its lowest loss:"
    yield _markdown(settings_table(results))
    versions = ", ".join(f"{package} {version}" for package, version in results["versions"].items())
    yield (
        f"Measured with `python benchmarks/compare.py {data_options.format(**settings)} {_options(settings)}`;\n"
        f"`--only`, `--conditions`, `--seeds`, `--lr` and `--shorter` select the rows.\n"
        f"{results['machine']}; {versions}."
    )


def _markdown(table: Table) -> str:
    return "\n".join(f"| {' | '.join(cells)} |" for cells in (table.header, ["---"] * len(table.header), *table.rows))


if __name__ == "__main__":
    make_parser(__doc__).parse_args()
    write(FOLDER)
