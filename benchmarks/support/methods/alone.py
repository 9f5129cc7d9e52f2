"""Training without communication, which measures a local step."""

from __future__ import annotations

import sys

from support.methods.task import Task
from support.methods.training import Training


def main() -> None:
    training = Training(Task.from_json(sys.argv[1]))
    for _ in training.steps():
        pass
    training.finish()


if __name__ == "__main__":
    main()
