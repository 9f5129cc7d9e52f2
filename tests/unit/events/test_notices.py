"""The codes of notices, saying something once, and the key `silence`."""

import ast
import io
import json
from pathlib import Path

import pytest

import ray_gossip
from ray_gossip.cli.arguments import main
from ray_gossip.config.loading import load
from ray_gossip.config.schema import Config
from ray_gossip.config.section import flags_by_key
from ray_gossip.events.notice_codes import NOTICE_CODES, warning_code
from ray_gossip.events.notifier import Notifier, lines_to_print
from ray_gossip.events.records import Notice, from_json
from ray_gossip.telemetry.observer import Observer
from ray_gossip.telemetry.outputs.console import warning_lines
from ray_gossip.telemetry.outputs.status_text import format_events, format_status_line, print_summary
from ray_gossip.telemetry.replay import replay_run
from ray_gossip.telemetry.run_log import RunLog
from ray_gossip.telemetry.warnings.diagnostics import DETECTORS
from ray_gossip.telemetry.warnings.training import SlowestPeerDetector
from ray_gossip.tuning import sweep as sweeps
from ray_gossip.tuning.resume import load_resumed_sweep
from tests.unit.telemetry_records import progress, started

PACKAGE = Path(ray_gossip.__file__).parent


def test_notice_is_given_once_for_each_code_and_subject():
    notifier = Notifier()
    for text in ("first", "second"):
        notifier.say_once("alone", text)
        notifier.say_once("slow_peer", f"{text} of 1", about=1)
        notifier.say_once("slow_peer", f"{text} of 2", about=2)
        notifier.say("members", text)
    lines = lines_to_print(notifier.take(), silence=["alone"])
    assert lines == ["[slow_peer] first of 1", "[slow_peer] first of 2", "[members] first", "[members] second"]
    notifier.say_once("alone", "third")
    assert notifier.take() == []


def test_every_notice_has_a_code():
    """mypy checks that the code is in the list."""
    without_code = {
        path.name
        for path in PACKAGE.rglob("*.py")
        if "Notice.create" in path.read_text()
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Call) and ast.unparse(node.func) == "Notice.create"
        if "code" not in [keyword.arg for keyword in node.keywords]
    }
    assert without_code == set()


def test_every_warning_has_a_code():
    codes = {warning_code(each.kind) for each in DETECTORS if each is not SlowestPeerDetector}
    codes |= {"warning.mean_shift", "warning.diverged"}  # stored events and configs may name them
    assert codes == {code for code in NOTICE_CODES if code.startswith("warning.")}


def test_reference_lists_every_code():
    page = (Path(__file__).parents[3] / "docs/reference/notices.md").read_text()
    assert [code for code in NOTICE_CODES if page.count(f"\n| `{code}` |") != 1] == []


@pytest.mark.parametrize(("value", "fix"), [("[alone,member]", "did you mean members"), ("xyz", "notices.md")])
def test_unknown_code_prints_one_line_error(value, fix, capsys):
    assert main(["train", f"silence={value}"]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert "silence: no notice has the code" in line
    assert fix in line


@pytest.mark.parametrize(
    ("silence", "shown"),
    [
        ("[]", ["[hung]", "[warning.hung]"]),
        ("hung", ["[warning.hung]"]),
        ("warning", ["[hung]"]),
        ("[hung,warning.hung]", []),
    ],
)
def test_driver_stores_and_acts_on_silenced_notices_without_printing_them(silence, shown, tmp_path):
    config = load(None, ["swarm.num_peers=2", f"silence={silence}"])
    observer = Observer(config)
    with RunLog(tmp_path, observer, run_id="run") as log:
        for record in (started(0), started(1), progress(0, 10), Notice.create("stacks", peer_index=1, code="hung")):
            log.write(record)
        summary = log.write_summary()

    state = observer.state
    assert [line.split()[0] for line in format_events([*state.events][2:])] == shown
    is_warning_shown = "[warning.hung]" in shown
    print_summary(summary, tmp_path, stream=(printed := io.StringIO()), silence=config.silence)
    assert ("may hang" in printed.getvalue()) == is_warning_shown
    assert ("1 warning" in format_status_line(state)) == is_warning_shown
    assert bool(warning_lines(state, silence=config.silence)) == is_warning_shown

    stored = map(json.loads, (tmp_path / "events.jsonl").read_text().splitlines())
    assert [each["code"] for each in stored if each["event"] == "Notice"] == ["hung", "warning"]
    assert [each.kind for each in replay_run(tmp_path).state.active_warnings()] == ["hung"]


@pytest.mark.parametrize(("fields", "line"), [({}, "hello"), ({"code": "later"}, "[later] hello")])
def test_notice_of_another_version_is_shown(fields, line):
    notice = from_json({"event": "Notice", "peer_index": -1, "wall_time": 0.0, "text": "hello", **fields})
    assert format_events([notice]) == [line]


def test_silence_may_differ_between_peers():
    assert not flags_by_key(Config)["silence"].shared


def test_sweep_resumes_with_other_silenced_codes(tmp_path):
    (tmp_path / "sweep.yaml").write_text(sweeps.load(None, ["space.gossip.alpha.grid=[0.5,1]"]).dump())
    assert load_resumed_sweep(str(tmp_path), None, ["silence=side_effect"]).base.silence == ("side_effect",)
