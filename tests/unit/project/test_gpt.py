"""`configs/gpt.py`: the text that it reads, its model, and sampling."""

from __future__ import annotations

import gzip
import importlib
import sys
from pathlib import Path

import pytest
import torch

from ray_gossip.errors import ConfigError, DataError

CONFIGS = Path(__file__).parents[3] / "configs"
TEXT = "»Das ist groß«, sagte Zoë.\nÇa va?\n" * 20


@pytest.fixture
def gpt(monkeypatch):
    monkeypatch.syspath_prepend(str(CONFIGS))
    return importlib.import_module("gpt")


def read(gpt, folder: Path, stored: bytes) -> str:
    (folder / "input.txt").write_bytes(stored)
    return bytes(gpt.read_tokens(folder / "input.txt", length=32).tolist()).decode()


@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"], ids=repr)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "latin-1"])
def test_all_encodings_and_line_ends_give_same_tokens(gpt, tmp_path, encoding, line_end):
    assert read(gpt, tmp_path, TEXT.replace("\n", line_end).encode(encoding)) == TEXT


@pytest.mark.parametrize(
    ("text", "encoding"), [("“5 €”\n", "cp1252"), ("Привет, мир 🙂\n", "utf-8"), ("Привет, мир\n", "utf-16-le")]
)
def test_characters_outside_latin_1_are_kept(gpt, tmp_path, text, encoding):
    assert read(gpt, tmp_path, (text * 100).encode(encoding)) == text * 100


def test_utf_8_that_is_cut_in_a_character_stays_utf_8(gpt, tmp_path):
    assert read(gpt, tmp_path, f"{TEXT}é".encode()[:-1]) == f"{TEXT}\ufffd"


@pytest.mark.parametrize(
    ("stored", "message"),
    [
        (b"", "has 0 bytes of text: give a file with at least 340"),
        (b"\xef\xbb\xbf", "has 0 bytes of text"),
        (b"a" * 339, "has 339 bytes of text"),
        (gzip.compress(TEXT.encode(), mtime=0), "is not plain text"),
    ],
    ids=["empty", "only a mark", "short", "gzip"],
)
def test_unusable_file_is_refused(gpt, tmp_path, stored, message):
    with pytest.raises(DataError, match=message):
        read(gpt, tmp_path, stored)


@pytest.mark.parametrize(("name", "reason"), [("missing.txt", "No such file"), (".", "Is a directory")])
def test_unreadable_path_is_refused(gpt, tmp_path, name, reason):
    with pytest.raises(DataError, match=rf"cannot be read \({reason}"):
        gpt.load_text(str(tmp_path / name))


def test_labels_are_next_bytes_and_test_split_is_last_tenth(gpt, tmp_path):
    (tmp_path / "input.txt").write_text("abc" * 102 + "xy" * 17)
    dataset = gpt.load_text(str(tmp_path / "input.txt"))
    assert bytes(dataset.train_inputs.flatten().tolist()) == b"abc" * 96
    assert bytes(dataset.train_labels.flatten().tolist()) == b"bca" * 96
    assert bytes(dataset.test_inputs.flatten().tolist()) == b"xy" * 16


def test_width_must_fit_heads(gpt):
    with pytest.raises(ConfigError, match="width=100: give a multiple of 16"):
        gpt.GPT((32,), 256, width=100)


def test_loaded_model_predicts_from_earlier_tokens_only(gpt, tmp_path):
    model = gpt.GPT((8,), 256, width=32, num_layers=3)
    torch.save(model.state_dict(), tmp_path / "model.pt")
    tokens = torch.arange(8)[None]
    torch.testing.assert_close(gpt.load_model(tmp_path / "model.pt")(tokens[:, :5]), model(tokens)[:, :5])


def test_sampling_without_model_prints_one_line_error(gpt, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["gpt.py", str(tmp_path)])
    with pytest.raises(SystemExit, match="2"):
        gpt.main()
    (line,) = capsys.readouterr().err.splitlines()
    assert "model.pt cannot be loaded (No such file or directory)" in line
