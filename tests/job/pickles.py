"""Shows that a sweep needs none of the pickles that Tune has written."""

import re
from pathlib import Path


def destroy_pickles(sweep_dir: Path) -> None:
    """Makes every pickle in a sweep's folder unreadable, also those that Tune embeds in JSON as hexadecimal text."""
    files = [*sweep_dir.rglob("*.pkl")]
    assert sweep_dir / "tuner.pkl" in files
    for path in files:
        path.write_bytes(b"no pickle")

    for path in sweep_dir.glob("experiment_state-*.json"):
        text, num_pickles = re.subn(r'"800[2-5][0-9a-f]*2e(?=\\?")', '"ff', path.read_text())
        assert num_pickles
        path.write_text(text)
