"""Config files of any format keep their meaning."""

import json

import pytest
import yaml

from ray_gossip import cli
from ray_gossip.config.loading import dump, load, to_config
from ray_gossip.driver.resume import config_for_resume
from ray_gossip.errors import ConfigError
from ray_gossip.images.layout import find_class_folders
from ray_gossip.migrations import FORMAT, configs
from ray_gossip.system.text_files import read_text
from ray_gossip.telemetry.replay import read_run_config
from ray_gossip.tuning import sweep as sweeps
from tests.unit.migrations.earlier_files import store_as_before

QUORUM = ("gossip.average=gradients", "gossip.min_group_size=2")
LOOP = "train.loop=mine:main"


@pytest.fixture(autouse=True)
def new_process():
    configs._say_once.cache_clear()


def save_run(run_dir, *overrides):
    (run_dir / "events.jsonl").touch()
    (run_dir / "config.yaml").write_text(dump(load(None, overrides)))
    return run_dir / "config.yaml"


def remove_comments(file):
    file.write_text(yaml.safe_dump(yaml.safe_load(file.read_text())))


@pytest.mark.parametrize("words", [(), (LOOP,)], ids=["built-in", "loop"])
def test_quorum_of_two_survives_a_tool_that_removes_comments(tmp_path, words):
    remove_comments(save_run(tmp_path, *QUORUM, *words))
    assert read_run_config(tmp_path).gossip.quorum == 2


def test_quorum_of_a_sweep_survives_a_tool_that_removes_comments(tmp_path):
    (tmp_path / "sweep.yaml").write_text(sweeps.load(None, [*QUORUM, "space.seed.grid=[0]"]).dump())
    remove_comments(tmp_path / "sweep.yaml")
    assert sweeps.load_saved_sweep(str(tmp_path)).base.gossip.quorum == 2


@pytest.mark.parametrize("sign", ["comment", "key", "summary"])
def test_format_9_keeps_its_quorum_of_two(tmp_path, sign):
    file = store_as_before(save_run(tmp_path, *QUORUM, *([] if sign == "key" else [LOOP])))
    if sign == "comment":
        file.write_text(f"# format: 9\n{file.read_text()}")
    if sign == "summary":
        (tmp_path / "summary.json").write_text(json.dumps({"dropped_s": 0.0}, indent=2))
    assert read_run_config(tmp_path).gossip.quorum == 2


@pytest.mark.parametrize(("minimum", "quorum"), [(2, 1), (3, 3)])
def test_default_minimum_of_format_8_is_no_quorum(tmp_path, minimum, quorum):
    file = store_as_before(save_run(tmp_path, *QUORUM), "data.holdout", values={"gossip.min_group_size": minimum})
    assert read_run_config(tmp_path).gossip.quorum == quorum
    assert config_for_resume(tmp_path, file)[0].gossip.quorum == quorum


@pytest.mark.parametrize("edit", [{"faults": None, "checkpoint": None}, {"format": 7}])
def test_edited_config_of_an_earlier_format_keeps_its_behaviour(tmp_path, edit):
    file = store_as_before(save_run(tmp_path), "gossip.low_rank")
    file.write_text(yaml.safe_dump(yaml.safe_load(file.read_text()) | edit))
    assert load(file).gossip.low_rank is False


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("gossip: {overlap: 'true'}", "unknown key gossip.overlap"),
        ("data: {name: folder, find_splits_by: name, root: '~nobody-here/a'}", "no home folder"),
    ],
)
def test_mistake_beside_a_removed_key_gets_its_message(tmp_path, text, message):
    (tmp_path / "mine.yaml").write_text(text)
    with pytest.raises(ConfigError, match=message):
        load(tmp_path / "mine.yaml")


def test_file_that_a_user_wrote_gets_todays_defaults(tmp_path):
    (tmp_path / "mine.yaml").write_text("gossip: {average: gradients, min_group_size: 2}\ndata:\n")
    assert load(tmp_path / "mine.yaml") == load(None, QUORUM)


def test_script_may_read_a_stored_config_by_itself(tmp_path):
    file = save_run(tmp_path, "gossip.delay=0")
    assert to_config(yaml.safe_load(file.read_text())) == load(file)
    store_as_before(file, values={"gossip.delay": None, "gossip.overlap": False})
    assert to_config(yaml.safe_load(file.read_text())).gossip.delay == 0


@pytest.mark.parametrize(
    "command", [["status"], ["train", "--resume", "seed=0", "--run-dir"]], ids=lambda each: each[0]
)
def test_later_format_gets_one_line(tmp_path, capsys, command):
    file = save_run(tmp_path)
    file.write_text(file.read_text().replace(f"format: {FORMAT}", f"format: {FORMAT + 1}\nnew_key: 1"))
    before = file.read_bytes()

    assert cli.main([*command, str(tmp_path)]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert f"config.yaml has format {FORMAT + 1}" in line
    assert line.endswith("upgrade ray-gossip")
    assert file.read_bytes() == before


def test_removed_keys_at_their_defaults_are_dropped_silently(tmp_path, capsys):
    values = {"gossip.overlap": True, "data.find_splits_by": "structure", "data.dirichlet_balance": True}
    assert load(store_as_before(save_run(tmp_path), values=values)) == load()
    assert not capsys.readouterr().err


@pytest.mark.parametrize(
    ("words", "stored", "nearest"),
    [
        ([], {"gossip.overlap": False}, ["gossip.delay=0"]),
        ([], {"gossip.equal_steps": "if_auto"}, []),
        (["gossip.steps=5"], {"gossip.equal_steps": "if_auto"}, ["gossip.equal_steps=false"]),
        ([], {"gossip.compression": "fp16"}, ["gossip.compression=8bit"]),
        (["gossip.schedule=ring"], {"gossip.compression": "int8"}, ["gossip.compression=8bit"]),
        (["gossip.schedule=hivemind"], {"gossip.compression": "int8"}, ["gossip.compression=none"]),
        (["gossip.robust=clip"], {"gossip.compression": "int8"}, ["gossip.compression=none"]),
        (["gossip.robust=clip"], {"gossip.compression": "4bit"}, ["gossip.compression=none"]),
        (["data.shards=dirichlet"], {"data.dirichlet_balance": False}, []),
    ],
)
def test_removed_setting_becomes_the_nearest_one_and_is_named_once(tmp_path, capsys, words, stored, nearest):
    file = store_as_before(save_run(tmp_path, *words), values=stored)
    assert read_run_config(tmp_path) == config_for_resume(tmp_path, file)[0] == load(None, [*words, *nearest])

    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith(f"ray_gossip: [removed_setting] {next(iter(stored))}=")
    assert all(each in line for each in nearest)


def test_replacement_suits_all_trials_of_a_sweep(tmp_path):
    (tmp_path / "sweep.yaml").write_text(sweeps.load(None, ["space.gossip.robust.grid=[none, clip]"]).dump())
    store_as_before(tmp_path / "sweep.yaml", values={"gossip.compression": "int8"})
    assert sweeps.load_saved_sweep(str(tmp_path)).config({"gossip.robust": "clip"}).gossip.compression == "none"


def test_best_config_of_a_sweep_loses_its_removed_settings(tmp_path):
    (tmp_path / "best.yaml").write_text("silence: [saved_password, pace]\ngossip:\n  overlap: false\n")
    assert load(tmp_path / "best.yaml") == load(None, ["silence=pace", "gossip.delay=0"])


@pytest.mark.parametrize(
    ("words", "missing", "kept"),
    [
        ([], ["gossip.low_rank"], ["gossip.low_rank=false"]),
        ([], ["gossip.delay"], []),
        (["gossip.steps=20"], ["gossip.delay"], ["gossip.equal_steps=false"]),
        (
            [],
            ["gossip.rescale", "gossip.average_second_moments"],
            ["gossip.rescale=false", "gossip.average_second_moments=false"],
        ),
        (
            ["gossip.compression=2bit", "gossip.fragments=4"],
            ["gossip.low_rank"],
            ["gossip.low_rank=false", "gossip.rescale=false"],
        ),
    ],
)
def test_run_from_before_a_key_keeps_its_behaviour(tmp_path, words, missing, kept):
    store_as_before(save_run(tmp_path, *words), *missing)
    assert read_run_config(tmp_path) == load(None, [*words, *kept])
    assert config_for_resume(tmp_path, None, ["gossip.rescale=true"])[0].gossip.rescale


@pytest.mark.parametrize(
    ("folders", "classes"),
    [
        ("cat/indoor cat/outdoor dog/indoor dog/outdoor", ["cat", "dog"]),
        ("cat/train cat/val dog/train dog/val", ["cat", "dog"]),
        ("train/cat train/dog eval/cat eval/dog", ["cat", "dog"]),
        ("seg_train/a seg_train/b val/unknown test1/A", ["a", "b"]),
        ("bus car train unlabeled", ["bus", "car", "train", "unlabeled"]),
    ],
)
def test_run_on_images_of_format_5_keeps_its_classes(tmp_path, folders, classes):
    for name in folders.split():
        (tmp_path / "photos" / name).mkdir(parents=True)
        (tmp_path / "photos" / name / "1.png").touch()
    file = save_run(tmp_path, "data.name=folder", f"data.root={tmp_path}/photos", "model.factory=torch.nn:Identity")
    data = load(store_as_before(file, "data.skip_masks")).data

    assert [*find_class_folders(data).train] == classes
    assert (data.skip_masks, data.mean) == (False, (0.485, 0.456, 0.406))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32", "cp1251"])
def test_run_on_a_text_keeps_its_encoding(tmp_path, encoding):
    text = "1. Все счастливые семьи похожи друг на друга.\n" * 10
    (tmp_path / "a.txt").write_text(text, encoding=encoding)
    store_as_before(save_run(tmp_path, "data.name=text", "model.name=gpt", f"data.args.path={tmp_path}/a.txt"))
    if encoding == "cp1251":
        notice = "reading a.txt as cp1251, which is a guess: if it is wrong, set data.args.encoding"
        (tmp_path / "events.jsonl").write_text(json.dumps({"event": "Notice", "text": notice}))

    assert read_text(**read_run_config(tmp_path).data.args).encoded.decode() == text
