"""Checkpoints without a swarm: when one is whole, what is kept, what is sound, who goes on from what."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from pathlib import Path
from queue import Queue
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from ray_gossip import cli
from ray_gossip.checkpoints import manifest as manifests
from ray_gossip.checkpoints.manifest import (
    BUSY,
    Manifest,
    PeerFile,
    all_in,
    deal,
    latest_sound,
    prune,
    save,
    wrong_with,
)
from ray_gossip.checkpoints.writer import Saving, Writer, load
from ray_gossip.config import Config, parse
from ray_gossip.errors import ConfigError, SwarmError
from ray_gossip.resume import can_go_on, ended, place_of, resumption
from ray_gossip.telemetry import Observer, RunLog

MODEL: dict[str, Any] = {"name": "mlp"}


def written(place: Path, mark: int, *, peers: int = 2, model: Mapping[str, Any] = MODEL, **fields: Any) -> Manifest:
    """A whole checkpoint."""
    files = []
    for index in range(peers):
        writer = Writer(str(place), peer_index=index)
        writer.write(mark, {"local_step": mark, "samples": 10 * mark + index, "values": torch.arange(5) + index})
        writer.wait()
        files.append(PeerFile.of(writer.told.get()))
    of_run = {"run_id": "r", "wall_time": 1.0, "model": dict(model), "num_peers": peers}
    manifest = Manifest(mark=mark, peers=tuple(files), **{**of_run, **fields})
    save(str(place), manifest)
    return manifest


class TestAManifest:
    def test_says_which_checkpoints_there_are_and_one_without_it_is_none(self, tmp_path: Path) -> None:
        first, second = written(tmp_path, 100), written(tmp_path, 1000)
        (tmp_path / "000002000").mkdir()
        (tmp_path / "notes").mkdir()
        assert all_in(str(tmp_path)) == [second, first]
        assert all_in(str(tmp_path / "nowhere")) == []
        assert wrong_with(str(tmp_path), second) == ""
        found = load(str(tmp_path), 1000, second.peers[1].name)
        assert (found["samples"], found["values"].tolist()) == (10001, [1, 2, 3, 4, 5])

    @pytest.mark.parametrize("content", [b"", b"{", b"[]", b'{"mark": 5}', b"\xff\xfe"])
    def test_that_is_damaged_is_a_notice_and_the_one_before_counts(self, tmp_path: Path, content: bytes) -> None:
        before = written(tmp_path, 100)
        written(tmp_path, 200)
        (tmp_path / "000000200" / "manifest.json").write_bytes(content)
        notices: list[str] = []
        assert latest_sound(str(tmp_path), model=MODEL, notices=notices) == before
        assert len(notices) == 1
        assert notices[0].startswith("skipping checkpoint 200: its manifest is damaged")

    def test_of_another_model_or_with_files_that_are_not_as_they_were_is_passed_over(self, tmp_path: Path) -> None:
        before = written(tmp_path, 100)
        for mark in (200, 300, 400):
            written(tmp_path, mark)
        written(tmp_path, 500, model={"name": "cnn"})
        next((tmp_path / "000000200").glob("peer-00-*")).unlink()
        file = next((tmp_path / "000000300").glob("peer-01-*"))
        content = bytearray(file.read_bytes())
        content[len(content) // 2] ^= 1
        file.write_bytes(content)
        file = next((tmp_path / "000000400").glob("peer-01-*"))
        file.write_bytes(file.read_bytes()[:-100])
        notices: list[str] = []
        assert latest_sound(str(tmp_path), model=MODEL, notices=notices) == before
        for notice, words in zip(
            notices,
            [
                "500: it was saved from a different model",
                "400: .*bytes instead of",
                "300: .*other bytes",
                "200: .*read",
            ],
            strict=True,
        ):
            assert re.search(words, notice), notice

    def test_prune_keeps_the_latest_the_best_and_what_is_being_written(self, tmp_path: Path) -> None:
        for mark, accuracy in ((100, 0.5), (200, 0.9), (300, 0.7), (400, 0.8)):
            written(tmp_path, mark, metrics={"accuracy": accuracy})
        (tmp_path / "000000050").mkdir()  # of a peer that was lost over it
        (tmp_path / "000000500").mkdir()
        own = prune(str(tmp_path), [100, 200, 300, 400], keep=2, better=lambda each: each.metrics["accuracy"])
        assert own == [200, 300, 400]
        assert manifests.marks_in(str(tmp_path)) == [500, 400, 300, 200]

    def test_prune_leaves_alone_what_is_not_the_runs_own(self, tmp_path: Path) -> None:
        """Such as what `--resume` has passed over: it may be damaged, and would take the place of what is sound."""
        for mark in (100, 150, 200, 300):
            written(tmp_path, mark)
        (tmp_path / "2023").mkdir()
        assert prune(str(tmp_path), [150], keep=1) == [150]
        assert manifests.marks_in(str(tmp_path)) == [300, 200, 150, 100]
        assert (tmp_path / "2023").is_dir()

    @pytest.mark.parametrize(
        ("key", "value"),
        [
            ("name", "../../evil.pt"),
            ("name", "/etc/passwd"),
            ("name", "peer-00\0.pt"),
            ("samples", -5),
            ("samples", 10**30),
            ("samples", True),
            ("local_step", "7"),
            ("peer_index", 1),
        ],
    )
    def test_that_names_what_no_peer_has_written_is_damaged(self, tmp_path: Path, key: str, value: object) -> None:
        before = written(tmp_path, 100)
        written(tmp_path, 200)
        file = tmp_path / "000000200" / "manifest.json"
        values = json.loads(file.read_text())
        values["peers"][0][key] = value
        file.write_text(json.dumps(values))
        notices: list[str] = []
        assert latest_sound(str(tmp_path), model=MODEL, notices=notices) == before
        assert notices[0].startswith("skipping checkpoint 200: its manifest is damaged: ")

    def test_in_a_place_with_other_folders_and_one_that_is_nested_without_end(self, tmp_path: Path) -> None:
        before = written(tmp_path, 100)
        (tmp_path / "²").mkdir()
        (tmp_path / "000000200").mkdir()
        (tmp_path / "000000200" / "manifest.json").write_text("[" * 200_000)
        assert latest_sound(str(tmp_path), model=MODEL, notices=[]) == before


@given(
    samples=st.lists(st.integers(0, 10**9), min_size=1, max_size=9),
    num_peers=st.integers(1, 12),
    lost=st.integers(0, 2),
)
def test_what_was_seen_is_counted_once_whatever_the_number_of_peers(
    samples: list[int], num_peers: int, lost: int
) -> None:
    files = tuple(
        PeerFile(peer_index=index, name=f"{index}", num_bytes=0, digest="", local_step=5, samples=count)
        for index, count in enumerate(samples)
    )
    before = len(samples) + lost
    manifest = Manifest(
        mark=5, run_id="", wall_time=0.0, model={}, num_peers=before, peers=files, other_samples=17 * lost
    )
    dealt = deal(manifest, num_peers=num_peers)
    assert len(dealt) == num_peers
    assert sum(share.samples for share in dealt) == sum(samples) + 17 * lost
    assert {share.file.peer_index for share in dealt} == set(range(min(len(samples), num_peers)))
    for index, share in enumerate(dealt):
        assert share.is_own == (num_peers == before and share.file.peer_index == index)
    if num_peers == before and not lost:
        assert [share.samples for share in dealt] == samples


class TestAWriter:
    def test_writes_one_at_a_time_and_nothing_is_copied_meanwhile(self, tmp_path: Path) -> None:
        saving, entered, release = Saving(str(tmp_path), every_steps=1, peer_index=0), Queue[None](), Queue[None]()

        class Slow:
            def __reduce__(self) -> Any:
                entered.put(None)
                release.get(timeout=10)
                return (dict, ())

        saving.after_step(1, lambda: {"local_step": 1, "samples": 1, "slow": Slow()})
        entered.get(timeout=10)
        saving.after_step(2, lambda: pytest.fail("it made a copy"))
        release.put(None)
        saving.finish()
        assert [(told.mark, told.cause) for told in saving.told()] == [(2, BUSY), (1, "")]

    def test_tells_of_a_disk_that_does_not_take_it_and_leaves_nothing(self, tmp_path: Path) -> None:
        (tmp_path / "000000001").write_text("in the way")
        writer = Writer(str(tmp_path), peer_index=0)
        writer.write(1, {"local_step": 1, "samples": 1})
        writer.wait()
        assert writer.told.get(timeout=10).cause.startswith("could not be saved: ")

    @pytest.mark.parametrize("value", [torch.nan, torch.inf])
    def test_leaves_out_a_peer_that_has_diverged(self, tmp_path: Path, value: float) -> None:
        """It would be in the mean of all. A mask is infinite on purpose."""
        writer, mask = Writer(str(tmp_path), peer_index=3), torch.tensor([0.0, -torch.inf])
        for mark, weight in enumerate((torch.ones(2), torch.tensor([1.0, value]))):
            model = {"weight": weight, "mask": mask}
            writer.write(mark, {"local_step": 1, "samples": 1, "model": model, "averaged": ["weight"]})
            writer.wait()
        causes = [writer.told.get(timeout=10).cause for _ in range(2)]
        assert causes == ["", "could not be saved: the parameters of peer 3 are not finite"]
        assert not (tmp_path / "000000001").exists()

    def test_what_it_cannot_read_again_is_one_line(self, tmp_path: Path) -> None:
        (tmp_path / "000000001").mkdir()
        (tmp_path / "000000001" / "peer-00.pt").write_bytes(b"no checkpoint")
        with pytest.raises(SwarmError, match=r"checkpoint 1: peer-00\.pt cannot be read"):
            load(str(tmp_path), 1, "peer-00.pt")


def test_the_settings_are_checked() -> None:
    assert parse({}).checkpoint.every_s == 600
    by_steps = parse({"checkpoint": {"every_steps": 50}}).checkpoint
    assert (by_steps.every_s, by_steps.every_steps, by_steps.is_on) == (None, 50, True)
    assert not parse({"checkpoint": {"every_s": None}}).checkpoint.is_on
    assert parse(parse({"checkpoint": {"every_steps": 50}}).model_dump()).checkpoint == by_steps
    for wrong in ({"every_s": 5, "every_steps": 5}, {"best_by": "accuracy"}, {"keep": 0}, {"every_s": 0}):
        with pytest.raises(ConfigError, match="checkpoint"):
            parse({"checkpoint": wrong})


def test_a_run_whose_own_folder_is_gone_goes_on_from_checkpoints_elsewhere(tmp_path: Path) -> None:
    config = parse({"model": MODEL, "swarm": {"num_peers": 2}, "checkpoint": {"place": str(tmp_path / "elsewhere")}})
    run_dir = tmp_path / "on-a-disk-that-is-gone" / "a"
    place = place_of(config, run_dir)
    assert place is not None
    assert not can_go_on(place, run_dir)
    written(Path(place), 100, model=config.model.model_dump(mode="json"))
    assert can_go_on(place, run_dir)
    before = resumption(config, run_dir)
    assert before.manifest is not None
    assert (before.manifest.mark, before.records, len(before.peers(2))) == (100, (), 2)


def test_the_list_says_by_its_exit_code_that_the_latest_is_damaged(tmp_path: Path) -> None:
    with RunLog(tmp_path, Observer(parse({})), run_id="a"):
        pass
    for mark in (100, 200):
        written(tmp_path / "checkpoints", mark)
    assert cli.main(["checkpoints", str(tmp_path)]) == 0
    (tmp_path / "checkpoints" / "000000200" / "manifest.json").write_text("{")
    assert cli.main(["checkpoints", str(tmp_path)]) == 3


def test_a_run_that_has_ended_goes_on_if_there_is_more_to_do_and_a_checkpoint(tmp_path: Path) -> None:
    def asking(**train: Any) -> Config:
        return parse({"train": {"local_steps": 100, **train}})

    with RunLog(tmp_path, Observer(asking()), run_id="a") as log:
        log.write_summary(model=log.save("model.pt", b"a model"))
    summary = ended(asking(), tmp_path)
    assert summary is not None
    assert summary["run_id"] == "a"
    for fewer in ({"local_steps": 90}, {"eval_every": 7}):
        with pytest.raises(ConfigError, match=r"set train\.local_steps above 100"):
            ended(asking(**fewer), tmp_path)
    with pytest.raises(ConfigError, match=r"without a checkpoint .* set model\.weights=.*/model\.pt"):
        ended(asking(local_steps=200), tmp_path)
    written(tmp_path / "checkpoints", 100)
    assert ended(asking(local_steps=200), tmp_path) is None
