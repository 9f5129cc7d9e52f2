"""The settings of one process of a comparison, and the files through which the processes meet."""

from __future__ import annotations

import json
import time
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

WAIT_S, POLL_S = 600.0, 0.02
KILLED_RANK = 1
JITTER_FACTOR = 4
# Shares of the steps. The joining process has a learning rate of 0 until LEARNS_FROM, so that the number of samples
# does not depend on how long it takes to join.
KILLED_AT, LEARNS_FROM = 0.25, 0.625


@dataclass(frozen=True, kw_only=True)
class Task:
    """The settings of one process, passed as JSON on its command line."""

    world: int
    steps: int  # local steps of each process
    step_s: float  # how long a local step sleeps, in addition to its arithmetic
    lr: float
    batch_size: int  # of one process
    seed: int = 0
    text: str = ""  # the path of a text file; empty for images
    data: str = ""  # the factory of the images; empty for the digits
    model: str = "cnn"  # for images
    is_template: bool = False  # the model, the data and the recipe are those of `ray-gossip init`
    marks: int = 1  # the number of evenly spaced snapshots, which are evaluated later
    slowness: float = 1.0  # how many times longer the last rank sleeps
    extra_s: float = 0.0  # that it sleeps in addition
    replaces_a_peer: bool = False  # KILLED_RANK kills itself, and then rank `world` joins
    stall: float = 1.0  # how many times longer the last rank's steps are. It then keeps to the first one's schedule
    jitter: float = 0.0  # the share of the steps that take JITTER_FACTOR times as long
    words: int = 0  # the size of a vocabulary of words; 0: characters
    optimizer: str = ""  # sgd, adamw or muon; empty: AdamW for a text, and SGD for images
    weight_decay: float = 0.1  # of AdamW and Muon
    beta2: float = 0.95
    width: int = 64  # of the GPT
    layers: int = 2
    lora: str = ""  # a model of the Hugging Face hub, whose adapters train in place of the GPT
    skewed: bool = False  # each process reads the text in its own alphabet, or gets images sorted by label
    gossip: dict[str, Any] = field(default_factory=dict)  # the settings of ray_gossip that are not its defaults
    emulate: dict[str, Any] = field(default_factory=dict)  # its section `emulate`
    sends_bf16: bool = False  # DDP's gradients
    power_sgd: tuple[int, int] | None = None  # the rank of DDP's PowerSGD, and the step at which it starts
    interval: int = 1  # local steps between two rounds of torchft
    outer: tuple[float, float] | None = None  # learning rate and momentum of DiLoCo; None: LocalSGD
    rank: int = 0
    folder: str = ""  # for logs, snapshots and messages between processes
    ip_address: str = "127.0.0.1"
    interface: str = ""  # whose traffic is counted; empty without a network namespace

    @property
    def is_joining(self) -> bool:
        return self.rank == self.world

    @property
    def is_offline(self) -> bool:
        """A network namespace reaches no model hub. The program that starts the processes has filled the cache."""
        return bool(self.interface)

    @property
    def shard(self) -> int:
        return KILLED_RANK if self.is_joining else self.rank

    @property
    def num_processes(self) -> int:
        return self.world + self.replaces_a_peer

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
        """Returns when all initial processes have called it with this name."""
        self.publish(f"{name}-{self.rank}")
        for rank in range(self.world):
            self.wait_for(f"{name}-{rank}")
