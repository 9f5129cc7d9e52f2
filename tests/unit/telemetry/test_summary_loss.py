"""The report at the end of a run names the loss of the averaged model."""

import io

import pytest

from ray_gossip.telemetry import Observer, RunLog
from ray_gossip.telemetry.status_text import print_summary
from tests.unit.telemetry_records import a_config, evaluation, finished, progress, started


@pytest.mark.parametrize(
    ("accuracy", "line"),
    [
        (0.25, "accuracy  averaged model 0.2500 (loss 0.5000), peers 0.250 to 0.250"),
        (None, "loss      averaged model 0.5000, peers 0.500 to 0.500"),
    ],
)
def test_summary_shows_loss_with_and_without_accuracy(accuracy, line, tmp_path):
    evaluations = [evaluation(0, 1, accuracy), evaluation(0, 1, accuracy, merged=True)]
    with RunLog(tmp_path, Observer(a_config(1)), run_id="a") as log:
        for record in (started(0), progress(0, 1, wall_time=1003.0), *evaluations, finished(0)):
            log.write(record)
        summary = log.write_summary(model=log.save_file("model.pt", b"model"))
    print_summary(summary, tmp_path, stream=(stream := io.StringIO()))
    assert stream.getvalue().splitlines()[1] == line
