"""hivemind.Optimizer, set up as in its quickstart. Variants: `local` averages parameters, `gradients` gradients.

Two settings differ from the defaults, with which local updates lose their schedule. With `delay_state_averaging`, the
progress tracker extrapolates while peers wait and starts the next round early: with a round every 20 steps, one peer
had nine rounds in 27 steps. Without `sync_epoch_when_averaging`, a peer that is one round late keeps the old round
number, and averages after every further step.
"""

from __future__ import annotations

import json
import math
import sys

import hivemind

from support.methods.task import Task, Training, loss_of


def main() -> None:
    task = Task.parse(sys.argv[1])
    training = Training(task)
    dht = hivemind.DHT(
        initial_peers=json.loads(task.wait_for("address")) if task.rank else [],
        host_maddrs=[f"/ip4/{task.ip_address}/tcp/0"],
        start=True,
    )
    if task.rank == 0:
        task.publish("address", json.dumps([str(address) for address in dht.get_visible_maddrs()]))
    is_local = task.method == "local"
    optimizer = hivemind.Optimizer(
        dht=dht,
        run_id="compared",
        batch_size_per_step=task.batch_size,
        target_batch_size=task.batch_size * task.world * (task.interval if is_local else 1),
        optimizer=training.optimizer,
        use_local_updates=is_local,
        delay_state_averaging=not is_local,  # not its default
        matchmaking_time=1.5,
        averaging_timeout=15.0,
        averager_opts={"target_group_size": task.world, "sync_epoch_when_averaging": is_local},  # not its default
        tracker_opts={"min_refresh_period": 0.1, "default_refresh_period": 0.3, "max_refresh_period": 1.0},
    )
    task.publish(f"ready-{task.rank}", "")
    for rank in range(task.world):
        task.wait_for(f"ready-{rank}")
    for inputs, labels in training.batches():
        optimizer.zero_grad()
        loss_of(training.model, inputs, labels).backward()  # type: ignore[no-untyped-call]
        optimizer.step()
    training.finish()
    task.publish(f"done-{task.rank}", "")
    for rank in range(task.world):  # the others need this DHT node until they are done
        task.wait_for(f"done-{rank}", within_s=math.inf)
    optimizer.shutdown()
    dht.shutdown()


if __name__ == "__main__":
    main()
