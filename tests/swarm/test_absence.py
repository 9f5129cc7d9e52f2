"""A peer that was suspended does not pull the others back to its old parameters."""

from __future__ import annotations

import time
from collections.abc import Sequence

import pytest

from benchmarks.support.real_peers import RemotePeer, peer_processes
from tests.swarm.swarms import stopped, wait_until
from tests.swarm.test_loop import Loop, multiaddrs

pytestmark = pytest.mark.slow

MEANWHILE = [9.0] * 4
FINAL_S = 1.0  # a peer that lags by more skips to the swarm's step


class LightSleeper(Loop):
    def __init__(self, initial_peers: Sequence[str] = ()) -> None:
        super().__init__(1.0, initial_peers, 1, 4, 1, None, FINAL_S, False)


def local_step(loop: Loop) -> int:
    return loop.peer.local_step


def num_averaged(loop: Loop) -> int:
    return loop.peer.rounds["averaged"]


def wait_for_rounds(loops: Sequence[RemotePeer], number: int) -> None:
    """Waits until each loop has averaged `number` more times."""
    wanted = [loop.call(num_averaged) + number for loop in loops]
    wait_until(lambda: all(loop.call(num_averaged) >= rounds for loop, rounds in zip(loops, wanted, strict=True)))


def test_suspended_peer_loads_current_swarm_model_after_waking() -> None:
    loops = [RemotePeer(LightSleeper)]
    try:
        loops[0].receive()
        address = loops[0].call(multiaddrs)
        loops += [RemotePeer(LightSleeper, address) for _ in range(2)]
        for loop in loops[1:]:
            loop.receive()
        *awake, sleeper = loops
        for loop in loops:
            loop.call(Loop.steps_in_background)
        wait_for_rounds(loops, 3)
        assert sleeper.process.pid is not None
        with stopped([process.pid for process in peer_processes(sleeper.process.pid)]):
            for loop in awake:
                loop.call(Loop.stop)
            for loop in awake:
                loop.call(Loop.set, MEANWHILE[0])
            for loop in awake:
                loop.call(Loop.steps_in_background)
            time.sleep(2 * 2.0)  # the duration of the absence
            wait_for_rounds(awake, 15)
            reached = awake[0].call(local_step)
        wait_for_rounds(loops, 3)
        assert [loop.call(Loop.weights) for loop in loops] == [MEANWHILE] * 3
        assert sleeper.call(local_step) >= reached
        for loop in loops:
            loop.call(Loop.stop)
    finally:
        for loop in loops:
            loop.close()
