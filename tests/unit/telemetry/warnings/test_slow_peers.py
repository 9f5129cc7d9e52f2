"""A slow peer is named, and its curves share the swarm's x-axis."""

import io
import json
from dataclasses import replace

import pytest

from ray_gossip import cli
from ray_gossip.cli.status import show_status_as_json
from ray_gossip.config.schema import parse
from ray_gossip.events.records import PeerStarted, Reported, SampleCounts
from ray_gossip.telemetry.observer import Observer
from ray_gossip.telemetry.run_log import RunLog
from tests.unit.telemetry_records import accumulated, curve, events, lost, progress, report, started

CONFIG = parse({"train": {"steps": 1000}})


def training(steps_per_s, *, seconds=20, waits=(0, 0, 0, 0), pause=range(0)):
    """Yields the records of four peers that share their work. Peer 0 takes no step in the seconds of `pause`."""
    yield from map(started, range(4))
    steps = [0] * 4
    for second in range(1, seconds + 1):
        now, rates = 1000.0 + second, [0 if second in pause else steps_per_s[0], *steps_per_s[1:]]
        steps = [step + rate for step, rate in zip(steps, rates, strict=True)]
        shared = {"share_done": sum(steps) / 4000, "swarm_step": sum(steps) // 4, "work": SampleCounts()}
        for peer in (peer for peer in range(4) if rates[peer]):
            yield replace(report(peer, second, local_step=steps[peer]), wall_time=now, blocked_s=waits[peer])
            yield replace(progress(peer, steps[peer], wall_time=now), **shared)


def write(run_dir, records):
    with RunLog(run_dir, Observer(CONFIG), run_id="a") as log:
        for record in records:
            log.write(record)
    return log


def test_slow_peer_is_named_in_log_status_why_and_tensorboard(tmp_path, capsys):
    log = write(tmp_path, training([12, 12, 12, 2]))
    line = (
        "peer 3 on node-a is slow: its steps take 6.0 times as long as the others'; the others do its work, which "
        "costs the swarm 21% of its speed"
    )
    assert [each["text"] for each in events(tmp_path) if each["event"] == "Notice"] == [line]
    for command in ("status", "why"):
        assert cli.main([command, str(tmp_path)]) == 0
        assert f"\n{line}\n" in capsys.readouterr().out
    assert cli.main(["status", str(tmp_path), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["slow_peers"] == [line]
    assert curve(log, "peer-03", "1. peers/peer-03 is slow (factor)")[-1] == (190, pytest.approx(6.0))


def test_rounds_to_which_a_slow_peer_listens_do_not_count_as_its_waits(tmp_path):
    records = training([12, 12, 12, 2], waits=(0, 0, 0, 0.05))
    write(tmp_path, (replace(each, round=12 * each.round) if hasattr(each, "round") else each for each in records))
    assert any(each.get("text", "").startswith("peer 3 on node-a is slow") for each in events(tmp_path))


def test_json_stays_valid_if_the_terminal_cannot_encode_a_name(tmp_path):
    records = training([12, 12, 12, 2])
    write(tmp_path, (replace(each, node="nœud-é") if isinstance(each, PeerStarted) else each for each in records))
    show_status_as_json(tmp_path, stream := io.StringIO())
    assert stream.getvalue().isascii()
    assert "on nœud-é is slow" in json.loads(stream.getvalue())["slow_peers"][0]


def test_slow_peer_is_named_if_the_others_wait_for_it(tmp_path):
    write(tmp_path, training([2, 2, 2, 2], waits=(0.8, 0.8, 0.0, 0.8)))
    (text,) = [each["text"] for each in events(tmp_path) if each["event"] == "Notice"]
    assert text.startswith("peer 2 on node-a is slow: its steps take 5.0 times as long as the others'; the others wait")


@pytest.mark.parametrize("options", [{"pause": range(5, 15)}, {"waits": (0.5, 0.95, 0.99, 0.9)}], ids=str)
def test_long_evaluation_or_costly_rounds_make_no_peer_slow(options, tmp_path):
    write(tmp_path, training([12, 12, 10, 8], seconds=30, **options))
    assert not [each for each in events(tmp_path) if each["event"] == "Notice"]


def test_curves_of_all_peers_count_swarm_steps(tmp_path):
    metrics = {"a": 1.0, "val_acc": 0.5, "my_loss": 2.0}
    later = [Reported(peer_index=3, wall_time=1021.0, local_step=42, metrics=metrics)]
    log = write(tmp_path, [*training([12, 12, 12, 2]), *later])
    for run in ("peer-00", "peer-03", "swarm"):
        assert [step for step, _ in curve(log, run, "train/loss")] == [38 * second // 4 for second in range(1, 21)]
    assert curve(log, "peer-03", "round/outcome")[-1][0] == pytest.approx(190, abs=1)
    assert curve(log, "peer-03", "a") == [(200, 1.0)]
    first = sorted(accumulated(log, "peer-03").Tags()["scalars"])[1:5]
    assert first == [
        f"1. peers/{name}" for name in ("reported my_loss", "reported val_acc", "samples per second", "train loss")
    ]


def test_lost_peer_is_named_in_tensorboard(tmp_path):
    log = write(tmp_path, [*training([8] * 4, seconds=5), lost(2)])
    assert curve(log, "swarm", "1. peers/peer-02 died (live peers)") == [(39, 4), (40, 3)]


def test_swarm_curve_has_no_gap_if_the_driver_reads_a_backlog_peer_by_peer(tmp_path):
    def late_and_by_peer(record):
        return (1005.5, record.peer_index) if 1005 < record.wall_time <= 1015 else (record.wall_time, 0)

    records = [*training([12, 12, 12, 12])]
    in_order = write(tmp_path / "in order", records)
    delayed = write(tmp_path / "delayed", records[:4] + sorted(records[4:], key=late_and_by_peer))
    assert len(curve(in_order, "swarm", "swarm/samples_per_s")) == 20
    assert curve(delayed, "swarm", "swarm/samples_per_s") == curve(in_order, "swarm", "swarm/samples_per_s")
