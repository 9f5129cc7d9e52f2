"""Names, paths and error texts of users stay text in the terminal, in TensorBoard and in Prometheus."""

import ast
import html
import io
import re

import pytest
from rich.cells import cell_len

from ray_gossip.cli import status
from ray_gossip.config.schema import parse
from ray_gossip.driver.ray_metrics import ascii_metric_label
from ray_gossip.errors import ConfigError
from ray_gossip.events.records import Notice, Reported
from ray_gossip.loop.stderr_reporter import print_notice
from ray_gossip.telemetry.observer import Observer
from ray_gossip.telemetry.outputs.console import LiveView, PlainView, open_console
from ray_gossip.telemetry.outputs.curves import summary_text_panel
from ray_gossip.telemetry.outputs.status_text import print_summary
from ray_gossip.telemetry.run_log import RunLog
from tests.unit.telemetry_records import accumulated, because, curve, lost, progress, report, started

CONFIG = parse({"swarm": {"num_peers": 2}, "train": {"loop": "mine:train"}})
NAMES = {  # as typed: as shown
    **{name: name for name in ("loss[val]", "tokens[/s]", ":smile:", "[red]x", "精度", "<b>*a*|_b_", "a\\[b]&lt;")},
    "a\nb": "a\\nb",
    "a\x1b[2Jb": "a\\x1b[2Jb",
}


def metrics(peer, values):
    return Reported(peer_index=peer, wall_time=1002.0, local_step=5, metrics=values)


def write_run(run_dir, records):
    """Returns the log, the state and the summary of a run of two peers that ends after these records."""
    observer = Observer(CONFIG)
    with RunLog(run_dir, observer, run_id="a") as log:
        for record in [started(0), started(1), progress(0, 5), progress(1, 5), *records]:
            log.write(record)
        return log, observer.state, log.write_summary(model=log.save_file("model.pt", b""))


def printed(function):
    stream = io.StringIO()
    function(stream)
    return stream.getvalue()


def show(view, state):
    with view:
        view.update(state)


@pytest.mark.parametrize(("name", "shown"), NAMES.items())
def test_user_text_appears_verbatim_in_all_console_outputs(name, shown, tmp_path, capsys):
    failed = because(report(0, 1, outcome="failed"), f"round {name}")
    notice = Notice(peer_index=0, wall_time=1003.0, text=f"notice {name}".partition("\n")[0])
    run_dir = tmp_path / name.replace("/", "")
    _, state, summary = write_run(run_dir, [metrics(0, {name: 0.5}), failed, notice, lost(1, notice.text)])
    print_notice(Notice.create(name, code="data"), silence=())
    outputs = {
        "live": printed(lambda stream: show(LiveView(open_console(stream)), state)),
        "plain": printed(lambda stream: show(PlainView(stream), state)),
        "summary": printed(lambda stream: print_summary(summary, run_dir, stream=stream)),
        "status": printed(lambda stream: status.show_status(run_dir, stream)),
        "why": printed(lambda stream: status.explain_rounds(run_dir, stream, peer=None, round=None)),
        "say": capsys.readouterr().err,
    }
    for place, output in outputs.items():
        assert shown in output, place
        assert "\x1b" not in output, place
    assert shown in outputs["status"].splitlines()[0]
    assert shown.replace("/", "") in printed(lambda stream: status.show_checkpoints(run_dir, stream))
    load_call = ast.parse(outputs["summary"].splitlines()[-1].removeprefix("model").strip(), mode="eval").body
    assert load_call.args[0].value == str(run_dir / "model.pt")


@pytest.mark.filterwarnings("ignore:html5lib's sanitizer is deprecated")
@pytest.mark.parametrize(("name", "shown"), NAMES.items())
def test_tensorboard_renders_user_text_verbatim(name, shown):
    from tensorboard.plugin_util import markdown_to_safe_html

    panel = summary_text_panel({"reported": {name: 0.5}, "recovery": None, "troubles": []})
    page = markdown_to_safe_html(panel.tensor.string_val[0])
    assert [html.unescape(cell) for cell in re.findall(r"<td>([^<]*)</td>", page)][:2] == ["reported", f"{shown} 0.5"]


def test_checkpoint_uri_with_masked_password_raises_one_line_error(tmp_path):
    config = parse({"checkpoint": {"place": "s3://KEY:the-password@bucket/x?endpoint_override=127.0.0.1:9"}})
    with RunLog(tmp_path, Observer(config), run_id="a") as log:
        log.write_summary()
    with pytest.raises(ConfigError, match=r"s3://KEY:\*\*\*@bucket.* needs a secret"):
        status.show_checkpoints(tmp_path, io.StringIO())
    assert "has ended without a model" in printed(lambda stream: status.show_status(tmp_path, stream))


def test_long_metric_names_do_not_displace_other_table_columns(tmp_path):
    write_run(tmp_path, [metrics(0, {"validation/" * 8 + "loss": 0.5, "検証" * 40 + "acc": 0.25}), report(0, 1)])
    header, row, *_ = printed(lambda stream: status.show_status(tmp_path, stream)).splitlines()
    assert cell_len(header) <= 80
    assert row.split() == ["0", "stopped", "cpu", "5", "0.500", "0.250", "-", "#1", "averaged", "1"]


def test_similar_metric_names_get_separate_tensorboard_curves(tmp_path):
    names = ["loss", "loss_max", "loss_max_mean", "a b", "a_b", "a[b]", "train/lr", "reported/train/lr", "bands/loss"]
    values = {name: float(number) for number, name in enumerate([*names, "swarm/peers", "round/outcome", "summary"])}
    log, _, _ = write_run(tmp_path, [metrics(0, values), metrics(1, values), report(0, 1)])
    for run in ("peer-00", "swarm"):
        scalars = accumulated(log, run)
        curves = {tag: {event.value for event in scalars.Scalars(tag)} for tag in scalars.Tags()["scalars"]}
        assert curves.pop("swarm/peers", {1, 2}) == {1, 2}
        assert [tag for tag, points in curves.items() if len(points) > 1] == []
    assert curve(log, "swarm", "bands/loss_max") == [(5, values["loss"])]
    assert curve(log, "swarm", "bands/loss_max_mean") == [(5, values["loss_max"])]
    assert curve(log, "swarm", "reported/train/lr") == [(5, values["train/lr"])]
    assert curve(log, "peer-00", "a[b]") == [(5, values["a[b]"])]


def test_metric_names_map_to_distinct_valid_prometheus_labels():
    names = [*NAMES, "é", "\\xe9", "a\\nb", "精" * 99 + "a", "精" * 99 + "b"]
    labels = [ascii_metric_label(name) for name in names]
    assert len(set(labels)) == len(names)
    assert all(re.fullmatch(r"[ -~]{1,255}", label) for label in labels)
    assert ascii_metric_label("loss[val]") == "loss[val]"
