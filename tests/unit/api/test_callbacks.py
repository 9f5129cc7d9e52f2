"""What Ray Train's callbacks get for the records of two peers."""

import threading

import pytest
from ray.train import UserCallback

from ray_gossip.api.callbacks import RunContext, UserCallbacks
from tests.unit.telemetry_records import a_swarm, lost, reported

CONTEXT = RunContext(run_id="a", run_config=None, train_loop_config=None, scaling_config=None)


class Recorder(UserCallback):
    def __init__(self):
        self.calls = []

    def after_report(self, run_context, metrics, checkpoint):
        self.calls.append([each.get("accuracy") for each in metrics])

    def after_exception(self, run_context, worker_exceptions):
        self.calls.append({index: str(error) for index, error in worker_exceptions.items()})


def observe(callbacks, records):
    state = a_swarm(2)
    for record in records:
        state.apply_record(record)
        callbacks.observe(record, state)


@pytest.mark.parametrize(
    ("records", "calls"),
    [
        ([reported(1, 1, 3), reported(1, 2, 4), reported(0, 1, 1), reported(0, 2, 2)], [[1, 3], [2, 4]]),
        ([reported(0, 1, 1), reported(1, 1, 3), reported(1, 2, 4), lost(0, "a bug")], [[1, 3], {0: "a bug"}, [1, 4]]),
        ([reported(0, step, step) for step in range(40)], [[step, None] for step in range(40)]),
    ],
    ids=["one peer leads", "one is lost", "only one reports"],
)
def test_reports_are_paired_in_order_and_none_is_dropped(records, calls):
    with UserCallbacks([recorder := Recorder()], CONTEXT, num_peers=2) as callbacks:
        observe(callbacks, records)
    assert recorder.calls == calls


def test_callback_that_hangs_and_raises_holds_up_nothing_and_is_reported_once(capsys):
    has_observed_all = threading.Event()

    class Broken(UserCallback):
        def after_report(self, run_context, metrics, checkpoint):
            assert has_observed_all.wait(30.0)
            raise OSError("http://me:secret@host is down")

    with UserCallbacks([Broken(), recorder := Recorder()], CONTEXT, num_peers=2) as callbacks:
        observe(callbacks, [reported(peer, step, step) for step in range(3) for peer in range(2)])
        has_observed_all.set()
    assert len(recorder.calls) == 3
    line = "ray_gossip: Broken.after_report has raised OSError: http://me:***@host is down; the run goes on\n"
    assert capsys.readouterr().err == line
