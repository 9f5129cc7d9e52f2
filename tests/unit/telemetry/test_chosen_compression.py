"""A run says how many bits `gossip.compression=auto` chose, or why it does not compress."""

import io
import json
from dataclasses import replace

import pytest

from ray_gossip import cli
from ray_gossip.config.loading import load
from ray_gossip.config.unused_settings import unused_setting_notices
from ray_gossip.loop.stderr_reporter import StderrReporter
from ray_gossip.telemetry.observer import Observer
from ray_gossip.telemetry.outputs.status_text import print_summary
from ray_gossip.telemetry.run_log import RunLog
from tests.unit.telemetry_records import a_config, curve, progress, report, started


def write_run(run_dir, compression_by_round, **fields):
    """Writes a run of two peers, and returns its log and its summary."""
    with RunLog(run_dir, Observer(a_config(2)), run_id="a") as log:
        for record in (started(0), started(1), progress(0, 1, wall_time=1003.0)):
            log.write(record)
        for number, (bits, share) in enumerate(compression_by_round):
            for peer in range(2):
                log.write(replace(report(peer, number), bits=bits, fragment_share=share, interval_steps=1, **fields))
        return log, log.write_summary(model=log.save_file("model.pt", b"model"))


@pytest.mark.parametrize(
    ("bits", "share", "text"),
    [(8, 1.0, "8 bits for each parameter"), (2, 0.25, "2 bits for each of 25% of the parameters")],
)
def test_usual_compression_of_last_rounds_is_shown_everywhere(bits, share, text, tmp_path, capsys):
    rounds = [(32, 1.0)] * 20 + [(bits, share)] * 6 + [(None, None), (16, 1.0)]  # a peer has just joined
    log, summary = write_run(tmp_path, rounds)
    assert (summary["bits"], summary["fragment_share"]) == (bits, share)
    print_summary(summary, tmp_path, stream=(stream := io.StringIO()))
    assert f"\nsent      {text}, in the last rounds\n" in stream.getvalue()
    assert [value for _, value in curve(log, "peer-00", "round/bits")] == [32] * 20 + [bits] * 6 + [16]
    assert curve(log, "peer-01", "round/fragment_share")[20] == (200, share)
    assert cli.main(["status", str(tmp_path)]) == 0
    assert f"\na round every step, with {text}\n" in capsys.readouterr().out
    assert cli.main(["status", str(tmp_path), "--json"]) == 0
    status = json.loads(capsys.readouterr().out)
    assert (status["bits"], status["fragment_share"]) == (bits, share)


def test_run_without_quantized_rounds_shows_no_bits(tmp_path):
    log, summary = write_run(tmp_path, [(None, None)] * 3)
    assert (summary["bits"], summary["fragment_share"]) == (None, None)
    assert curve(log, "peer-00", "round/bits") == []


@pytest.mark.parametrize(
    ("overrides", "obstacle"),
    [
        (["gossip.robust=clip"], "gossip.robust=clip"),
        (["gossip.outer=nesterov"], "gossip.outer=nesterov"),
        (["gossip.average_momentum=true"], "gossip.average_momentum=true"),
        ([], ""),
        (["gossip.steps=20"], ""),
        (["gossip.seconds=5"], ""),
        (["gossip.steps=50", "gossip.outer=nesterov"], ""),
        (["gossip.robust=clip", "gossip.compression=none"], ""),
    ],
)
def test_warns_once_about_setting_that_disables_compression(overrides, obstacle, capsys):
    config = load(None, overrides)
    notices = unused_setting_notices(config)
    assert [f"does not compress with {obstacle}" in notice for notice in notices] == [True] * bool(obstacle)
    StderrReporter(config, peer_index=0)  # a loop without a driver
    lines = capsys.readouterr().err.splitlines()
    assert lines == [f"ray_gossip: [side_effect] {notice}" for notice in notices]


def test_rank_is_shown(tmp_path, capsys):
    log, summary = write_run(tmp_path, [(4, 1 / 16)] * 3, low_rank=9)
    assert summary["low_rank"] == 9
    assert [value for _, value in curve(log, "peer-00", "round/low_rank")] == [9] * 3
    assert cli.main(["status", str(tmp_path)]) == 0
    assert "with rank 9, or 0.25 bits for each parameter" in capsys.readouterr().out
