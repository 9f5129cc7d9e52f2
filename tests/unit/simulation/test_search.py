"""The simulation repeats exactly and says when it is stuck, and the search covers its table."""

import _thread
import itertools
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from benchmarks.support.search.invariants import digest_run, find_violations
from benchmarks.support.search.run import Run
from benchmarks.support.search.scenarios import EVENTS, SETTINGS, draw_scenario, possible_pairs
from benchmarks.support.simulation import scheduler
from benchmarks.support.simulation.runner import SimulationError, simulate, simulated
from ray_gossip.config.schema import parse

pytestmark = pytest.mark.thorough


def run_seed(seed):
    run = Run(draw_scenario(seed))
    return digest_run(run), find_violations(run)


def test_seed_gives_the_same_events_and_bits_in_another_process_and_under_load():
    first = simulate(partial(run_seed, 3), seed=3)
    with subprocess.Popen([sys.executable, "-c", "while True: pass"]) as load:
        try:
            with ThreadPoolExecutor(1) as thread:  # it has a server of its own
                second = thread.submit(simulate, partial(run_seed, 3), seed=3).result()
        finally:
            load.kill()

    assert first == second == (first[0], [])
    assert simulate(partial(run_seed, 3), seed=4)[0] != first[0]


def test_three_thousand_seeds_cover_all_possible_pairs_of_values():
    scenarios = [*map(draw_scenario, range(1, 3001))]
    covered = set().union(*(each.value_pairs() for each in scenarios))
    assert possible_pairs() - covered == set()
    assert {*itertools.chain(*covered)} == {
        (row, each) for row, values in (SETTINGS | EVENTS).items() for each in values
    }
    for each in scenarios:
        parse(each.config)


@simulated
def test_waits_take_no_real_time_and_end_in_order():
    began_at, ended = time.monotonic(), []
    for hours in (3, 1, 2):
        threading.Timer(3600 * hours, ended.append, [hours]).start()

    assert not threading.Event().wait(2.5 * 3600)
    assert ended == [1, 2]
    assert time.monotonic() - began_at == pytest.approx(2.5 * 3600, abs=0.01)


def test_real_lock_that_is_held_across_a_wait_is_named():
    def wait_for_real_lock():
        real_lock = _thread.allocate_lock()
        threading.Thread(target=lambda: real_lock.acquire() and time.sleep(5)).start()
        time.sleep(1)
        real_lock.acquire()

    with pytest.raises(SimulationError, match=r"real_lock.acquire\(\)\n.*waits outside the simulation"):
        simulate(wait_for_real_lock)


def test_loop_without_a_wait_ends_the_simulation():
    def spin():
        while True:
            pass

    with pytest.raises(SimulationError, match=r"in spin(?s:.*)still busy after 0.5 s"):
        simulate(spin, max_cpu_s=0.5)


def test_failed_assertion_reaches_the_test_with_the_output():
    def fail():
        print("a clue")
        assert time.monotonic() < 0

    with pytest.raises(SimulationError, match=r"a clue(?s:.*)AssertionError"):
        simulate(fail)


@pytest.mark.parametrize("is_charged", [False, True])
@simulated
def test_threads_compute_at_once_and_take_time_only_if_a_benchmark_asks_for_that(is_charged):
    def compute():
        time.sleep(1.0)
        until_s = time.clock_gettime(time.CLOCK_THREAD_CPUTIME_ID) + 0.2
        while time.clock_gettime(time.CLOCK_THREAD_CPUTIME_ID) < until_s:
            pass
        return time.monotonic()

    if is_charged:
        scheduler.SCHEDULER.charge_processor_time()  # a test would take a copy of a global object with it
    with ThreadPoolExecutor(3) as threads:
        began_at = time.monotonic()
        ends = [threads.submit(compute) for _ in range(3)]
        seconds = [each.result() - began_at for each in ends]
    assert seconds == pytest.approx([1.2 if is_charged else 1.0] * 3, abs=0.1)
