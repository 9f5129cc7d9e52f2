"""The settings of one process of a comparison, and the files through which the processes meet."""

from __future__ import annotations

import json
import time
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

WAIT_S, POLL_S = 600.0, 0.02


@dataclass(frozen=True, kw_only=True)
class Task:
    """The settings of one process, passed as JSON on its command line."""

    world: int
    steps: int  # local steps of each process
    step_s: float  # how long a local step sleeps, in addition to its arithmetic
    lr: float
    batch_size: int  # of one process
    seed: int = 0
    is_template: bool = False  # the model, the data and the recipe are those of `ray-gossip init`; otherwise a GPT
    width: int = 64  # of the GPT
    marks: int = 1  # the number of evenly spaced moments at which the process logs the time
    slowness: float = 1.0  # how many times longer the last rank sleeps
    extra_s: float = 0.0  # that it sleeps in addition
    emulate: dict[str, Any] = field(default_factory=dict)  # that section of ray_gossip's config
    rank: int = 0
    folder: str = ""  # for logs, final parameters and messages between processes
    ip_address: str = "127.0.0.1"

    def to_json(self) -> str:
        return json.dumps(asdict(self))

    @classmethod
    def from_json(cls, text: str) -> Task:
        return cls(**json.loads(text))

    def publish(self, name: str, text: str = "") -> None:
        """Publishes a value, such as an address, to the other processes."""
        path = Path(self.folder) / name
        fresh = path.with_suffix(".fresh")
        fresh.write_text(text)
        fresh.rename(path)

    def wait_for(self, name: str) -> str:
        """Returns a published value. Raises SystemExit if it does not appear in time."""
        path = Path(self.folder) / name
        deadline = time.monotonic() + WAIT_S
        while not path.exists():
            if time.monotonic() > deadline:
                raise SystemExit(f"no process published {name} within {WAIT_S:g} s")
            time.sleep(POLL_S)
        return path.read_text()

    def wait_for_all(self, name: str) -> None:
        """Returns when all processes have called it with this name."""
        self.publish(f"{name}-{self.rank}")
        for rank in range(self.world):
            self.wait_for(f"{name}-{rank}")
