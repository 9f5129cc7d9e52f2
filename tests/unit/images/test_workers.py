"""Real workers and their caches. Nothing that happens to either changes a batch."""

import io
import os
import select
import shutil
import subprocess
import sys

import psutil
import pytest
import torch
from PIL import Image
from sklearn.datasets import load_sample_image

from ray_gossip import data
from ray_gossip.cli.data_prepare import prepare
from ray_gossip.config.data import DataConfig
from ray_gossip.data.description import DataDescription
from ray_gossip.errors import DataError
from ray_gossip.images.disk_cache import DiskCache, cache_folder, used_bytes
from ray_gossip.system.linux import open_process_exit_fd

SOURCE = os.stat_result(range(10))


@pytest.fixture
def config(tmp_path):
    photo = Image.fromarray(load_sample_image("china.jpg")).resize((840, 630))
    for number, name in enumerate(["train/a/0.jpg", "train/a/1.bmp", "train/b/0.jpg", "train/b/1.jpg", "val/a/0.jpg"]):
        path = tmp_path / "photos" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        photo.rotate(70 * number).save(path)
    keys = {"image_size": 48, "batch_size": 4, "cache_mb": 0, "workers": 1, "mean": [0], "std": [1]}
    return DataConfig(name="folder", root=tmp_path / "photos", cache=tmp_path / "cache", **keys)


def start(config, **changes):
    dataset = data.load(config.model_copy(update=changes))
    return dataset.images, data.batches_of(dataset, torch.arange(4), config, seed=0, device=torch.device("cpu"))


def take(batches, count=2):
    return torch.cat([next(batches)[0] for _ in range(count)])


def entries(folder):
    return sorted(each for each in folder.glob("*/*") if each.name != "ledger")


def find_workers(pid=None):
    return {each for each in psutil.Process(pid).children() if each.name() == "rg images"}


def test_large_images_are_shrunk_once_for_all_peers_and_again_if_their_copy_is_damaged(config):
    images, batches = start(config)
    expected = take(batches)
    assert images.num_shrunk == 4
    assert "data.disk_cache_gb=20" in images.notifier.take()[0].text

    images, batches = start(config, workers=3, cache_mb=1)
    assert (take(batches).equal(expected), images.num_shrunk) == (True, 0)

    first, second, *_ = entries(cache_folder(config.cache))
    del images, batches
    first.write_bytes(first.read_bytes()[:1000])
    second.write_bytes(b"")
    assert take(start(config)[1]).equal(expected)
    assert min(first.stat().st_size, second.stat().st_size) > 1000


def test_shrunk_image_gives_nearly_the_pixels_of_the_original(config):
    whole = config.model_copy(update={"fit": "stretch", "min_crop_area": 1.0})
    shrunk, original = (take(start(whole, disk_cache_gb=limit)[1], 1) for limit in (1, 0))
    assert 0 < (shrunk - original).abs().mean() < 2 / 255


def test_full_or_unwritable_cache_is_said_once_and_changes_no_batch(config):
    found = []
    for reason, keys in {"limit": {"disk_cache_gb": 2e-5}, "directory": {"cache": config.root / "val/a/0.jpg"}}.items():
        images, batches = start(config, **keys)
        found.append(take(batches))
        assert [reason in each.text for each in images.notifier.take() if "takes no more" in each.text] == [True]
    assert 0 < sum(each.stat().st_size for each in entries(cache_folder(config.cache))) <= 20_000
    assert all(map(take(start(config)[1]).equal, found))


@pytest.mark.parametrize("cache_mb", [0, 1])
def test_evaluation_sees_what_predict_sees_also_after_the_file_has_changed(config, cache_mb):
    dataset, path = data.load(config.model_copy(update={"cache_mb": cache_mb})), config.root / "train/a/1.bmp"
    before = path.stat()
    for _ in range(2):
        pixels, _ = dataset.images.read_for_evaluation(torch.arange(2))
        predicted = [DataDescription.of(dataset, config).preprocess(dataset.images.files[each]) for each in range(2)]
        torch.testing.assert_close(pixels / 255, torch.stack(predicted))
        Image.new("RGB", (840, 630), "red").save(path)
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))  # as cp -p does; the size is the same too


def test_prepare_leaves_nothing_to_shrink(config):
    prepare(config, stream=(stream := io.StringIO()))
    assert "5 large images shrunk" in stream.getvalue()
    images, batches = start(config)
    take(batches)
    images.read_for_evaluation(torch.tensor([4]))
    assert (images.num_shrunk, images.notifier.take()) == (0, [])


def test_memory_of_all_workers_is_bounded_and_holds_an_image_once(config):
    images, _ = start(config, workers=2, cache_mb=4.5 * 3 * 48 * 48 / 1e6)
    for numbers, num_kept in (([0, 1], 2), ([1, 0], 0), ([2, 3, 4], 2)):
        request = images.submit(numbers, numbers, data.Augmentation())
        images.collect(request)
        assert sum(len(each.in_memory) for each in request.reports) == num_kept


def test_full_cache_evicts_only_data_that_nobody_uses(tmp_path):
    used, unused, new = (DiskCache(tmp_path, name, max_bytes=10_000) for name in "abc")
    used.write("x", SOURCE, b"1")
    unused.write("x", SOURCE, b"2")
    with pytest.raises(OSError, match="limit"):
        new.write("x", SOURCE, b"3")
    del unused
    new.write("x", SOURCE, b"3")
    assert (used.read("x", SOURCE), new.read("x", SOURCE), len(entries(tmp_path))) == (b"1", b"3", 2)

    shutil.rmtree(tmp_path)
    for _ in range(2):
        new.write("x", SOURCE, b"4")
    assert (new.read("x", SOURCE), used_bytes(tmp_path)) == (b"4", 4096)


def test_killed_worker_is_replaced_and_workers_end_with_their_data(config):
    expected, others = take(start(config)[1], 6), find_workers()
    batches = start(config)[1]
    first = take(batches, 1)
    [worker] = find_workers() - others
    assert not any("torch" in each.path or "numpy" in each.path for each in worker.memory_maps())
    worker.kill()
    assert torch.cat([first, take(batches, 5)]).equal(expected)
    del batches
    assert find_workers() <= others


def test_prepare_names_the_images_of_a_worker_that_hangs(config, monkeypatch, tmp_path):
    program = tmp_path / "hang"
    program.write_text("#!/bin/sh\nexec sleep 20\n")
    program.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(program))
    monkeypatch.setattr("ray_gossip.data.images._IMAGE_S", 0.01)
    with pytest.raises(DataError, match=r"has not answered for 0\.16 s.*0\.jpg"):
        prepare(config, stream=io.StringIO())
    assert "sleep" not in [each.name() for each in psutil.Process().children()]


def test_worker_that_always_dies_is_an_error(config, monkeypatch):
    monkeypatch.setattr(sys, "executable", shutil.which("false"))
    with pytest.raises(DataError, match=r"keeps ending.*0\.jpg"):
        take(start(config)[1])


PEER = """
import sys, torch
from ray_gossip import data
from ray_gossip.config.data import DataConfig
keys = DataConfig.model_validate_json(sys.argv[1])
dataset = data.load(keys)
for _ in data.batches_of(dataset, torch.arange(dataset.num_train), keys, seed=0, device=torch.device("cpu")):
    print(flush=True)
"""


@pytest.mark.slow
def test_killed_peer_leaves_no_worker_and_no_broken_cache(config, tmp_path):
    for number in range(2, 100):
        shutil.copy(config.root / "train/b/0.jpg", config.root / f"train/b/{number}.jpg")
    keys = config.model_copy(update={"workers": 2}).model_dump_json()
    with subprocess.Popen([sys.executable, "-c", PEER, keys], stdout=subprocess.PIPE) as peer:
        peer.stdout.readline()
        ends = [open_process_exit_fd(each.pid) for each in find_workers(peer.pid)]
        peer.kill()
    assert [bool(select.select([each], [], [], 30)[0]) for each in ends] == [True, True]
    assert entries(cache_folder(config.cache))

    def read_all(images):
        return images.collect(images.submit(range(102), range(102), data.Augmentation(min_crop_area=0.5)))[0]

    assert read_all(start(config)[0]).equal(read_all(start(config, cache=tmp_path / "new")[0]))
