"""The built-in GPT: the text that it reads, its model, and sampling."""

from __future__ import annotations

import gzip
import sys
from pathlib import Path

import pytest
import torch

from ray_gossip import cli, data, models
from ray_gossip.config.loading import dump, load
from ray_gossip.data.text import load_text, to_tokens
from ray_gossip.driver.resume import config_for_resume
from ray_gossip.driver.user_code_checks import check_user_code_in_process
from ray_gossip.errors import ConfigError, DataError
from ray_gossip.models.gpt import GPT, load_model, sample
from ray_gossip.system.text_files import read_text

CONFIGS = Path(__file__).parents[3] / "configs"
TEXT = "»Das ist groß«, sagte Zoë.\nÇa va?\n" * 20


def read(folder: Path, stored: bytes, encoding: str | None = None) -> str:
    (folder / "input.txt").write_bytes(stored)
    return bytes(to_tokens(read_text(folder / "input.txt", encoding=encoding).encoded).tolist()).decode()


@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"], ids=repr)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "latin-1"])
def test_all_encodings_and_line_ends_give_same_tokens(tmp_path, encoding, line_end):
    stored = TEXT.replace("\n", line_end).encode(encoding)
    assert read(tmp_path, stored, encoding) == TEXT
    if encoding.startswith("utf-8"):
        assert read(tmp_path, stored) == TEXT
    else:
        with pytest.raises(DataError, match=r"is not plain text in UTF-8 .* data\.args\.encoding"):
            read(tmp_path, stored)


@pytest.mark.parametrize(
    ("text", "encoding"), [("“5 €”\n", "cp1252"), ("Привет, мир 🙂\n", "utf-8"), ("Привет, мир\n", "utf-16-le")]
)
def test_characters_outside_latin_1_are_kept(tmp_path, text, encoding):
    assert read(tmp_path, (text * 100).encode(encoding), encoding) == text * 100


@pytest.mark.parametrize(
    ("stored", "message"),
    [
        (b"", "has 0 bytes of text: give at least 340"),
        (b"\xef\xbb\xbf", "has 0 bytes of text"),
        (b"a" * 339, "has 339 bytes of text"),
        (gzip.compress(TEXT.encode(), mtime=0), "is not plain text"),
    ],
    ids=["empty", "only a mark", "short", "gzip"],
)
def test_unusable_file_is_refused(tmp_path, stored, message):
    with pytest.raises(DataError, match=message):
        read(tmp_path, stored)


@pytest.mark.parametrize(("name", "reason"), [("missing.txt", "No such file"), (".", "it holds no file")])
def test_unreadable_path_is_refused(tmp_path, name, reason):
    with pytest.raises(DataError, match=rf"cannot be read \({reason}"):
        load_text(str(tmp_path / name))


def test_labels_are_next_bytes_and_test_split_is_last_tenth(tmp_path):
    (tmp_path / "input.txt").write_text("abc" * 102 + "xy" * 17)
    dataset = load_text(str(tmp_path / "input.txt"))
    assert bytes(dataset.train_inputs.flatten().tolist()) == b"abc" * 96
    assert bytes(dataset.train_labels.flatten().tolist()) == b"bca" * 96
    assert bytes(dataset.test_inputs.flatten().tolist()) == b"xy" * 16


def test_width_must_fit_heads():
    with pytest.raises(ConfigError, match="width=100: give a multiple of 16"):
        GPT((32,), 256, width=100)


def test_loaded_model_predicts_from_earlier_tokens_only(tmp_path):
    model = GPT((8,), 256, width=32, num_layers=3)
    torch.save(model.state_dict(), tmp_path / "model.pt")
    tokens = torch.arange(8)[None]
    torch.testing.assert_close(load_model(tmp_path / "model.pt")(tokens[:, :5]), model(tokens)[:, :5])


def test_sampling_without_model_prints_one_line_error(tmp_path, capsys):
    assert cli.main(["sample", str(tmp_path)]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert "model.pt cannot be loaded (No such file or directory)" in line


RUSSIAN = "Все счастливые семьи похожи друг на друга,\nкаждая несчастливая семья несчастлива по-своему.\n" * 10
JAPANESE = "吾輩は猫である。名前はまだ無い。\nどこで生れたかとんと見当がつかぬ。\n" * 10


@pytest.mark.parametrize(("text", "encoding"), [(RUSSIAN, "cp1251"), (TEXT, "latin-1"), ("ab" * 200, "utf-16-le")])
def test_utf_8_is_not_misread_in_the_encoding_of_other_files(tmp_path, text, encoding):
    with pytest.raises(DataError, match=rf"is UTF-8, but data\.args\.encoding={encoding}"):
        read(tmp_path, text.encode(), encoding)


@pytest.mark.parametrize(
    ("stored", "encoding", "message"),
    [
        (RUSSIAN.encode() + b"\xe9", "latin-1", "is UTF-8 with some invalid bytes"),
        (f"\ufeff{RUSSIAN}".encode("utf-16-be"), "utf-16-le", "is UTF-16"),
        (("吾輩は猫" * 100).encode("utf-16"), "latin-1", "is UTF-16"),
        (b"\xef\xbb\xbf" + TEXT.encode("cp1252"), "cp1252", "is UTF-8"),
        (RUSSIAN.encode("cp1251").replace(b" ", b"\n")[:100], "utf-16-le", "is not plain text in utf-16-le"),
        (("We met here.\n" * 50).encode("utf-16-be"), "utf-16-le", "in another encoding"),
        (RUSSIAN.encode("utf-16") + b"and then we all went home\n", "utf-16", "in another encoding"),
    ],
    ids=["stray byte", "other order", "wide", "mark", "narrow", "other order without mark", "appended"],
)
def test_file_that_contradicts_the_named_encoding_is_refused(tmp_path, stored, encoding, message):
    with pytest.raises(DataError, match=message):
        read(tmp_path, stored, encoding)


@pytest.mark.parametrize("encoding", ["iso2022_jp", "utf-16-le", "utf-32-le"])
def test_given_encoding_is_used_for_file_without_mark(tmp_path, encoding):
    (file := tmp_path / "input.txt").write_bytes(JAPANESE.encode(encoding))
    assert read_text(file, encoding=encoding) == (JAPANESE.encode(), ())


def test_file_that_mixes_encodings_is_named(tmp_path):
    (file := tmp_path / "input.txt").write_bytes(b"hello world\n" * 500 + TEXT.encode("utf-16-le"))
    with pytest.raises(DataError, match="is not plain text in UTF-8"):
        read_text(file)
    file.write_bytes(RUSSIAN.encode() + "Noël".encode("cp1252"))
    with pytest.raises(DataError, match=f"byte 0xeb in position {len(RUSSIAN.encode()) + 2}"):
        read_text(file)


def test_tiny_temperature_takes_the_likeliest_bytes():
    model = GPT((8,), 256)
    assert sample(model, "a", num_bytes=9, temperature=1e-45) == sample(model, "a", num_bytes=9, temperature=0)


def test_folder_list_and_pattern_give_the_text_of_one_file(tmp_path):
    (tmp_path / "[a]" / "more").mkdir(parents=True)
    parts = {"1.txt": RUSSIAN.encode("cp1251"), "2.txt": b"", "more/3.txt": b"plain"}
    for name, stored in (parts | {"more/4.txt": b"end\r\n", ".DS_Store": b"\0"}).items():
        (tmp_path / "[a]" / name).write_bytes(stored)
    listed = [str(tmp_path / "[a]" / name) for name in (*parts, "more/4.txt")]
    for path in (tmp_path / "[a]", listed, f"{tmp_path}/*/**/*.txt"):
        encoded, notices = read_text(path, encoding="cp1251")
        assert (encoded.decode(), notices) == (f"{RUSSIAN}plain\nend\n", (f"skipping {listed[1]}: empty",))


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ([], "set data.args.path"),
        (["data.args.path=[good.txt, gone.txt]"], "gone.txt cannot be read"),
        (["data.args.path=."], "picture.png is not plain text"),
        (["data.args.path=good.txt", "data.args.encoding=latin-99"], "latin-99 is unknown"),
        (["data.args.path=good.txt", "data.args.encoding=ascii"], "good.txt is not plain text in ascii"),
        (["data.args.path=good.txt", "data.args.lenght=8"], "takes no args.lenght"),
        (["data.args.path=huge/text"], "the limit is 2 GB"),
    ],
)
def test_unusable_text_gets_one_line_before_anything_starts(words, message, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    Path("good.txt").write_bytes(TEXT.encode())
    Path("picture.png").write_bytes(b"\x89PNG\r\n\x1a\n\0\0\0\rIHDR")
    if "huge" in str(words):
        Path("huge").mkdir()
        with Path("huge/text").open("wb") as file:
            file.truncate(3 * 10**9)
    assert cli.main(["train", str(CONFIGS / "gpt.yaml"), *words]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line
    assert not Path("runs").exists()


def test_saved_config_that_names_gpt_module_builds_and_resumes_without_it(tmp_path):
    (tmp_path / "input.txt").write_text(TEXT)
    words = ["model.factory=gpt:GPT", "data.factory=gpt:load_text", f"data.args.path={tmp_path / 'input.txt'}"]
    saved = load(CONFIGS / "gpt.yaml", words)
    check_user_code_in_process(saved)
    assert isinstance(models.build(saved.model, **data.load(saved.data).shapes, seed=0), GPT)
    (tmp_path / "config.yaml").write_text(dump(saved))
    (tmp_path / "events.jsonl").touch()
    assert config_for_resume(tmp_path, None)[0] == saved
