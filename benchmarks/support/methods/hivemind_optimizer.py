"""hivemind.Optimizer as its quickstart has it. `method`: local (updates, then states are averaged), or gradients.

Two settings are not its defaults, with which local updates fall out of step. With `delay_state_averaging`, its tracker
extrapolates while peers stand still, and takes the next round for due: with a round every 20 steps, one peer did nine
in 27. Without `sync_epoch_when_averaging`, a peer that is late by one round averages under the old number, and so after
every further step."""

from __future__ import annotations

import json
import math
import sys

import hivemind

from methods.task import Course, Task, loss_of


def main() -> None:
    task = Task.parse(sys.argv[1])
    course = Course(task)
    dht = hivemind.DHT(
        initial_peers=json.loads(task.hear("address")) if task.rank else [],
        host_maddrs=[f"/ip4/{task.ip_address}/tcp/0"],
        start=True,
    )
    if task.rank == 0:
        task.tell_all("address", json.dumps([str(address) for address in dht.get_visible_maddrs()]))
    is_local = task.method == "local"
    optimizer = hivemind.Optimizer(
        dht=dht,
        run_id="compared",
        batch_size_per_step=task.batch_size,
        target_batch_size=task.batch_size * task.world * (task.interval if is_local else 1),
        optimizer=course.optimizer,
        use_local_updates=is_local,
        delay_state_averaging=not is_local,  # not its default
        matchmaking_time=1.5,
        averaging_timeout=15.0,
        averager_opts={"target_group_size": task.world, "sync_epoch_when_averaging": is_local},  # not its default
        tracker_opts={"min_refresh_period": 0.1, "default_refresh_period": 0.3, "max_refresh_period": 1.0},
    )
    task.tell_all(f"ready-{task.rank}", "")
    for rank in range(task.world):
        task.hear(f"ready-{rank}")
    for inputs, labels in course.batches():
        optimizer.zero_grad()
        loss_of(course.model, inputs, labels).backward()  # type: ignore[no-untyped-call]
        optimizer.step()
    course.finish()
    task.tell_all(f"done-{task.rank}", "")
    for rank in range(task.world):  # its node of the DHT serves the others until they are done, or it is ended
        task.hear(f"done-{rank}", within_s=math.inf)
    optimizer.shutdown()
    dht.shutdown()


if __name__ == "__main__":
    main()
