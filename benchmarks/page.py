"""The page `docs/benchmarks/README.md` from what `compare.py` has written there: text and tables; `--pictures` draws
them, too. `tests/unit/test_benchmark_page.py` fails when the page says anything else than the files.

    python benchmarks/compare.py --out docs/benchmarks/digits.json && python benchmarks/page.py --pictures
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import plots
from methods.tables import table_of

FOLDER = Path(__file__).parent.parent / "docs" / "benchmarks"
HEAD = """# What a user would pick instead

One task for all: the same network, data, batches, learning rates and local steps, in several processes; each method
through its own public interface, as its documentation has it (`benchmarks/methods/`). Wins and losses alike: this page
is written by `python benchmarks/page.py` from the files beside it, and those by `python benchmarks/compare.py`.

*accuracy*: of the processes' own models, mean; *of the mean*: of the mean of their parameters. *s to …*: until the own
models are that good. *MB sent*: by all, counted by the kernel. *MB a process*: with all that belongs to it, the most at
once; memory that is shared counts once.

*slow-link* and *far-link* are a network of more parameters (270,000): of a small one, a slow link is filled by nobody.
*10 Mbit far*: each packet takes 20 ms, and 1 % of them are lost. *skewed-shards*: each process has images of two or
three digits, by shares drawn from Dirichlet(0.1). *fp16* and
*int8* are `gossip.compression`, for DDP torch's own `fp16_compress_hook`; all others send 32 bits a value. *killed*:
after 10 of 30 seconds; nothing starts the others again. *one machine*: all processes at one address, as on a machine
with several GPUs. Everywhere else each has an address of its own and shares nothing: of ours, each then starts for
itself what the peers of a machine have in common, on the same two cores. That costs start and memory
([Evidence](../evidence.md)).

*cifar10-jpeg-copy* is a JPEG copy of CIFAR-10, and local steps that keep both cores busy all the time. The second and
the third seed ran beside other load: compare their accuracy, not their speed. *ours* has default settings, by which
peers average at nearly every step there; *every 20 steps* is `gossip.steps=20`. In *cifar10-jpeg-copy-faults* every
method trains for 180 s, over which its learning rate falls to zero; a slow process takes three times the processor time
for a step, and a killed one dies after 60 s, which ends DDP. In *cifar10-jpeg-copy-three-epochs* DDP ran beside other
load: compare the accuracy only.

On the digits a round of ours comes every 1.2 s, and the final rounds take 0.4 s: together 1 to 2 % of what the
processes do without communication. That is on a machine that does nothing else. Beside other load its speed changes by
a third from minute to minute, each peer's network side takes up to a tenth of a core, and 5 to 10 % were lost
(2026-12-20).

Where a method has settings that matter, they are those with which it did best here: torchft's lighthouse waits 1 s
for those who are late (with 5 s a slow one holds all up, with 0.1 s they lose each other), and hivemind has the two
that `benchmarks/methods/hivemind_optimizer.py` names.

*all-methods* is what `make bench` writes (19 minutes on these two cores), with torchft beside it. One seed each, but
where deviations are given.
"""


def page(folder: Path) -> str:
    return "\n".join([HEAD, *(line for path in sorted(folder.glob("*.json")) for line in _section(path))])


def _section(path: Path) -> Iterator[str]:
    found: dict[str, Any] = json.loads(path.read_text())
    settings = found["settings"]
    yield f"## {path.stem}"
    yield ""
    versions = ", ".join(f"{name} {version}" for name, version in found["versions"].items() if version)
    yield f"{found['date']}, {found['machine']}; {versions}."
    yield f"`{', '.join(f'{key}={value}' for key, value in settings.items() if value != '')}`"
    yield ""
    for condition in dict.fromkeys(row["condition"] for row in found["rows"]):
        table = table_of(condition, found["rows"])
        yield f"### {path.stem}, {condition}"
        yield ""
        if table.rows:
            if settings.get("marks") != 1:  # else there is nothing to draw
                yield f"![{condition}]({plots.name_of(path, condition)})"
                yield ""
            yield f"| {' | '.join(table.header)} |"
            yield f"|{' --- |' * len(table.header)}"
            yield from (f"| {' | '.join(row)} |" for row in table.rows)
            yield ""
        yield from (f"- {name}: {why}" for name, why in table.missing.items())
        yield ""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--pictures", action="store_true", help="draw them again")
    options = parser.parse_args()
    (FOLDER / "README.md").write_text(page(FOLDER))
    for path in sorted(FOLDER.glob("*.json")) if options.pictures else ():
        plots.draw(path)


if __name__ == "__main__":
    main()
