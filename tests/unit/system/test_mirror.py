"""A run whose folder is a URI. `tests/job/test_pages.py` does the same on an S3 server."""

import io
import shlex
import time

import pytest

from ray_gossip import cli
from ray_gossip.errors import ConfigError, SwarmError
from ray_gossip.system import mirror, storage
from ray_gossip.system.mirror import Mirror, fetch
from ray_gossip.telemetry.earlier_runs import set_results_aside
from tests.unit.cli.test_status import the_end, training, write


@pytest.fixture
def uri(tmp_path, monkeypatch):
    monkeypatch.setattr(mirror, "_HEARTBEAT_S", 0.25)
    return f"file://{tmp_path}/mes données"


def wait_until(is_true):
    deadline = time.monotonic() + 60
    while not is_true():
        assert time.monotonic() < deadline
        time.sleep(0.05)


@pytest.mark.thorough
def test_run_is_readable_at_its_uri_while_it_runs_and_after_it_has_resumed(uri, tmp_path, capsys):
    with Mirror(uri) as first, first.writing():
        write(first.folder, training(), ends=True, is_saved=False)
    with Mirror(uri) as second, second.writing():
        write(second.folder, training(), ends=False)
        wait_until(lambda: not storage.exists(uri, "summary.json"))
        assert cli.main(["status", uri]) == 0
        assert f"\n{uri}: is running; " in capsys.readouterr().out
        with pytest.raises(ConfigError, match="is in use by process "), Mirror(uri) as third, third.writing():
            pass
        write(second.folder, the_end(), ends=True)
    assert not first.folder.exists()
    assert cli.main(["fetch", uri, "--to", str(tmp_path / "here")]) == 0
    assert (tmp_path / "here" / "model.pt").read_bytes() == b"model"
    assert cli.main(["status", str(tmp_path / "here")]) == 0
    assert "rounds of all peers: 24 averaged" in capsys.readouterr().out


@pytest.mark.thorough
def test_heartbeat_of_killed_driver_does_not_lock_the_run(uri):
    storage.write(uri, ".driver", b"process 1 on gone")
    with Mirror(uri) as copy, copy.writing():
        assert b"gone" not in storage.read(uri, ".driver")


def test_last_upload_includes_a_large_file_that_has_just_been_uploaded(uri):
    with Mirror(uri) as copy, copy.writing():
        (copy.folder / "events.jsonl").write_bytes(bytes(30_000_000))  # its next upload is due in 30 s
        wait_until(lambda: storage.exists(uri, "events.jsonl"))
        (copy.folder / "events.jsonl").write_bytes(last := bytes(30_000_001))
    assert len(storage.read(uri, "events.jsonl")) == len(last)


def test_files_are_kept_if_the_last_upload_fails_and_the_printed_command_delivers_them(uri, capsys):
    storage.write(uri, "swarm", b"a file in the way of a folder")
    with pytest.raises(SwarmError, match="the run's files are in ") as error, Mirror(uri) as copy, copy.writing():
        write(copy.folder, [*training(), *the_end()], ends=True)
    assert str(copy.folder) in str(error.value)
    assert not storage.exists(uri, "summary.json")
    assert (copy.folder / "model.pt").exists()

    command = shlex.split(str(error.value).partition("run: ray-gossip ")[2])
    storage.remove(uri, "swarm")
    assert cli.main(command) == 0
    assert storage.list_files(uri).keys() == storage.list_local_files(copy.folder).keys()

    storage.write(uri, "events.jsonl", storage.read(uri, "events.jsonl") + b"of a resumed run")
    assert cli.main(command) == 2
    assert "holds other or newer results" in capsys.readouterr().err
    storage.remove_folder(str(copy.folder))


@pytest.mark.parametrize("is_delivered", [False, True], ids=["by the run", "by upload"])
def test_uri_of_reopened_run_always_has_the_earlier_model_but_never_beside_the_new_config(
    uri, tmp_path, monkeypatch, is_delivered
):
    write(folder := tmp_path / "kept", [*training(), *the_end()], ends=True)
    storage.upload(folder, uri)
    states, copy_files = [], storage.copy_files

    def copy_and_look(*arguments):
        copy_files(*arguments)
        states.append((storage.read(uri, "config.yaml"), {*storage.list_entries(uri)}))

    def reopen(folder):
        set_results_aside(folder)
        (folder / "config.yaml").write_text("longer")

    monkeypatch.setattr(storage, "copy_files", copy_and_look)
    if is_delivered:
        reopen(folder)
        mirror.deliver(folder, uri)
    else:
        with Mirror(uri) as copy, copy.writing():
            reopen(copy.folder)

    assert states[-1][0] == b"longer"
    for config, names in states:
        assert names >= {"model.pt", "summary.json"} or names >= {"model-1.pt", "summary-1.json"}
        assert config != b"longer" or names.isdisjoint({"model.pt", "summary.json"})


def test_fetch_updates_its_copy_but_overwrites_no_file_of_the_user(uri, tmp_path):
    for name in ("sweep.yaml", "best.yaml", "report-so-far.json"):
        storage.write(uri, name, b"first")
    storage.write(f"{uri}/trial-001/checkpoints/1", "peer.pt", b"large")
    here = tmp_path / "here"
    assert len(fetch(uri, here)) == 3
    storage.write(uri, "best.yaml", b"second")
    storage.remove(uri, "report-so-far.json")
    fetch(uri, here)
    assert {path.name: path.read_bytes() for path in here.glob("[!.]*")} == {
        "sweep.yaml": b"first",
        "best.yaml": b"second",
    }
    (here / "best.yaml").write_text("edited")
    with pytest.raises(ConfigError, match=r"best\.yaml is not from .* or has been edited"):
        fetch(uri, here)


def test_printed_files_are_fetched_only_if_complete_and_inside_the_folder(tmp_path, capsys):
    write(tmp_path / "there", training(), ends=True)
    mirror.print_files(str(tmp_path / "there"))
    output, here = capsys.readouterr().out, tmp_path / "here"
    for damaged, problem in ((output[:-30], "cut off"), (output.replace("model.pt", "../model.pt"), "outside")):
        with pytest.raises(ConfigError, match=problem):
            mirror.fetch_printed_files(io.StringIO(damaged), "/there", here)
    assert not here.exists()
    for _ in range(2):
        assert "model.pt" in mirror.fetch_printed_files(io.StringIO(f"a line of Ray\n{output}"), "/there", here)
    assert (here / "model.pt").read_bytes() == b"model"
