"""Training without communication, in several processes or in a single one."""

from __future__ import annotations

import sys

from support.methods.task import Task, Training, loss_of


def main() -> None:
    training = Training(Task.parse(sys.argv[1]))
    for inputs, labels in training.batches():
        training.optimizer.zero_grad()
        loss_of(training.model, inputs, labels).backward()  # type: ignore[no-untyped-call]
        training.optimizer.step()
    training.finish()


if __name__ == "__main__":
    main()
