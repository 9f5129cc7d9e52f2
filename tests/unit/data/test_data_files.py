"""CIFAR-10 and Tiny ImageNet, read from files in their published formats."""

import contextlib
import hashlib
import os
import shutil
import socket
import tarfile
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
import torch
from torchvision.datasets import CIFAR10

from ray_gossip import data
from ray_gossip.config import DataConfig
from ray_gossip.config.data_sources import DATA_SOURCES
from ray_gossip.data import tiny_imagenet
from ray_gossip.data.node_cache import node_lock
from ray_gossip.errors import DataError
from tests.published import NUM_TRAIN_PER_CLASS, WNIDS, class_of, write_cifar10, write_tiny_imagenet


@pytest.fixture
def cifar10(tmp_path, monkeypatch):
    """A small CIFAR-10, whose checksums replace the published ones in torchvision."""
    md5 = write_cifar10(tmp_path)
    monkeypatch.setattr(CIFAR10, "train_list", [[name, md5[name]] for name, _ in CIFAR10.train_list])
    monkeypatch.setattr(CIFAR10, "test_list", [[name, md5[name]] for name, _ in CIFAR10.test_list])
    monkeypatch.setattr(CIFAR10, "meta", {**CIFAR10.meta, "md5": md5["batches.meta"]})
    return DataConfig(name="cifar10", root=tmp_path)


@pytest.fixture(scope="module")
def tree(tmp_path_factory):
    return write_tiny_imagenet(tmp_path_factory.mktemp("published")).parent


@pytest.fixture(scope="module")
def cache(tree, tmp_path_factory):
    """A folder with the decoded images of `tree`."""
    folder = tmp_path_factory.mktemp("cache")
    progress = []
    config = DataConfig(name="tiny_imagenet", root=tree, cache=folder)
    data.load(config, on_progress=lambda done, total: progress.append((done, total)))
    assert progress == [(done, 10_400) for done in (*range(500, 10_001, 500), 10_400)]
    return folder


@pytest.fixture
def tiny(tree, cache, tmp_path):
    """A config for `tree` with its own copy of the cache."""
    for file in cache.iterdir():
        shutil.copy(file, tmp_path / file.name)
    return DataConfig(name="tiny_imagenet", root=tree, cache=tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["cifar10", "tiny_imagenet"])
def test_loaded_datasets_match_shapes_assumed_by_plan_command(name, request):
    dataset = data.load(request.getfixturevalue({"cifar10": "cifar10", "tiny_imagenet": "tiny"}[name]))
    assert (dataset.in_shape, dataset.num_classes) == DATA_SOURCES[name].size[1:]


@pytest.fixture
def dead_server():
    """The address of a port that refuses connections."""
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{closed.getsockname()[1]}"


@contextlib.contextmanager
def serve_folder(folder):
    """Serves a folder over HTTP, and yields the address."""

    class Quiet(SimpleHTTPRequestHandler):
        def log_message(self, format, *arguments):
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), partial(Quiet, directory=str(folder))) as server:
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.02})
        thread.start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()
        thread.join()


def load_error(config):
    """Returns the one-line error of loading this data set."""
    with pytest.raises(DataError) as error:
        data.load(config)
    assert "\n" not in str(error.value)
    assert str(error.value).startswith(f"data.name={config.name}: ")
    return str(error.value)


def test_cifar10_labels_and_pixel_layout_match_source_files(cifar10):
    dataset = data.load(cifar10)
    assert (dataset.train_inputs.shape, dataset.test_inputs.shape) == ((100, 3, 32, 32), (20, 3, 32, 32))
    assert dataset.train_inputs.dtype == torch.uint8
    assert dataset.train_labels[:3].tolist() == [0, 1, 2]  # of data_batch_1
    assert dataset.train_labels[20:23].tolist() == [1, 2, 3]  # of data_batch_2
    assert dataset.test_labels[:3].tolist() == [5, 6, 7]  # of test_batch
    for images, labels in ((dataset.train_inputs, dataset.train_labels), (dataset.test_inputs, dataset.test_labels)):
        assert (images[:, 1:] == labels.view(-1, 1, 1, 1)).all()
        assert (images[:, 0, 2:] == 100 + labels.view(-1, 1, 1)).all()
        assert (images[:, 0, 1] == 250).all()


@pytest.mark.parametrize("name", ["data_batch_3", "test_batch", "batches.meta"])
def test_corrupt_or_missing_cifar10_file_is_named_in_error(cifar10, name):
    file = cifar10.root / "cifar-10-batches-py" / name
    content = bytearray(file.read_bytes())
    content[-20] ^= 1
    file.write_bytes(content)
    assert f"{file} is damaged" in load_error(cifar10)
    file.unlink()
    assert f"{file} is missing; fetch https://" in load_error(cifar10)


def test_cifar10_is_downloaded_only_if_download_is_enabled(cifar10, tmp_path, monkeypatch, capfd):
    archive = tmp_path / "cifar-10-python.tar.gz"
    with tarfile.open(archive, "w:gz") as tar:
        tar.add(cifar10.root / "cifar-10-batches-py", "cifar-10-batches-py")
    monkeypatch.setattr(CIFAR10, "tgz_md5", hashlib.md5(archive.read_bytes()).hexdigest())
    empty = cifar10.model_copy(update={"root": tmp_path / "empty"})
    with serve_folder(tmp_path) as address:
        monkeypatch.setattr(CIFAR10, "url", f"{address}/{archive.name}")
        assert "set data.download=true" in load_error(empty)
        assert data.load(empty.model_copy(update={"download": True})).num_train == 100
    assert data.load(empty).num_train == 100
    assert capfd.readouterr() == ("", "")


def test_failed_download_raises_one_line_error(cifar10, tmp_path, monkeypatch, dead_server):
    elsewhere = cifar10.model_copy(update={"root": tmp_path / "empty", "download": True})
    monkeypatch.setattr(CIFAR10, "url", f"{dead_server}/cifar-10-python.tar.gz")
    assert f"cannot download {dead_server}/" in load_error(elsewhere)


@pytest.mark.thorough
def test_tiny_imagenet_loads_correct_labels_and_converts_grayscale_to_rgb(tiny):
    dataset = data.load(tiny)
    assert dataset.train_inputs.shape == (200 * NUM_TRAIN_PER_CLASS, 3, 64, 64)
    assert dataset.test_inputs.shape == (10_000, 3, 64, 64)
    assert (dataset.train_labels.bincount() == NUM_TRAIN_PER_CLASS).all()
    assert (dataset.test_labels.bincount() == 50).all()
    assert sorted(WNIDS) != WNIDS
    pixels = dataset.test_inputs[:, :, 5, 60].numpy()
    assert [class_of(pixel) for pixel in pixels] == dataset.test_labels.tolist()
    assert [class_of(pixel) for pixel in dataset.train_inputs[::2, :, 5, 60].numpy()] == list(range(200))
    grey = dataset.train_inputs[1::2].int()
    assert (grey == grey[:, :1]).all()
    assert ((grey[:, 0, 0, 0] - torch.arange(200)).abs() <= 2).all()


def test_cache_loads_without_source_images_and_is_never_modified(tiny, tmp_path):
    gone = tiny.model_copy(update={"root": tmp_path / "gone"})
    data.load(gone).train_inputs.zero_()
    assert data.load(gone).train_inputs.any()


def flip_a_bit(array):
    with array.open("r+b") as file:
        file.seek(1_000_000)
        byte = file.read(1)[0]
        file.seek(1_000_000)
        file.write(bytes([byte ^ 1]))


@pytest.mark.thorough
@pytest.mark.parametrize(
    "damage",
    [
        flip_a_bit,
        lambda array: os.truncate(array, array.stat().st_size - 1),
        lambda array: array.with_suffix(".json").unlink(),
        lambda array: array.with_suffix(".json").write_text("{"),
    ],
)
def test_corrupt_cache_is_not_used(tiny, damage):
    damage(tiny.cache / "tiny-imagenet-200.npy")
    gone = tiny.model_copy(update={"root": tiny.cache / "gone"})
    assert "tiny-imagenet-200.zip" in load_error(gone)


@pytest.mark.slow
def test_concurrent_loaders_rebuild_corrupt_cache_once(tiny, cache, monkeypatch):
    flip_a_bit(tiny.cache / "tiny-imagenet-200.npy")
    decoded = []
    decode = tiny_imagenet._decode

    def counting(*arguments, **options):
        decoded.append(arguments)
        decode(*arguments, **options)

    monkeypatch.setattr(tiny_imagenet, "_decode", counting)
    with ThreadPoolExecutor(3) as pool:
        datasets = list(pool.map(data.load, [tiny] * 3))
    assert len(decoded) == 1
    assert all(each.train_inputs.equal(datasets[0].train_inputs) for each in datasets)
    assert (tiny.cache / "tiny-imagenet-200.npy").read_bytes() == (cache / "tiny-imagenet-200.npy").read_bytes()
    assert not list(tiny.cache.glob("*.unfinished"))


@pytest.mark.slow
def test_download_is_skipped_if_another_process_just_finished_it(tiny, tmp_path, monkeypatch, dead_server):
    source, root = tiny.root / "tiny-imagenet-200", tmp_path / "later"
    root.mkdir()

    @contextlib.contextmanager
    def after_another(folder, *_):
        folder.mkdir(parents=True, exist_ok=True)
        if not (root / source.name).exists():
            (root / source.name).symlink_to(source)
        yield

    monkeypatch.setattr("ray_gossip.data.node_cache.node_lock", after_another)
    monkeypatch.setattr(tiny_imagenet, "URL", f"{dead_server}/tiny-imagenet-200.zip")
    late = tiny.model_copy(update={"root": root, "cache": tmp_path / "new", "download": True})
    assert data.load(late).num_train == 200 * NUM_TRAIN_PER_CLASS


def mirror_with_editable_file(tiny, tmp_path, name):
    """Mirrors the tree with symlinks, but copies the file `name`. Returns a config for the mirror, and that copy."""
    source, copy = tiny.root / "tiny-imagenet-200", tmp_path / "edited" / "tiny-imagenet-200"
    on_path = (Path(name), *Path(name).parents)
    (copy / name).parent.mkdir(parents=True)
    for folder in Path(name).parents:
        for entry in (source / folder).iterdir():
            if folder / entry.name not in on_path:
                (copy / folder / entry.name).symlink_to(entry)
    shutil.copy(source / name, copy / name)
    return tiny.model_copy(update={"root": copy.parent, "cache": tmp_path / "new"}), copy / name


@pytest.mark.slow
@pytest.mark.parametrize("place", ["val/{wnid}", "val/{wnid}/images", "val/images/{wnid}"])
def test_validation_images_in_class_folders_give_same_data(tiny, tmp_path, place):
    source, copy = tiny.root / "tiny-imagenet-200", tmp_path / "sorted" / "tiny-imagenet-200"
    copy.mkdir(parents=True)
    for name in ("wnids.txt", "train"):
        (copy / name).symlink_to(source / name)
    for line in (source / "val" / "val_annotations.txt").read_text().splitlines():
        name, wnid, *_ = line.split("\t")
        folder = copy / place.format(wnid=wnid)
        folder.mkdir(parents=True, exist_ok=True)
        (folder / name).symlink_to(source / "val" / "images" / name)
    as_published, here = (
        data.load(each) for each in (tiny, tiny.model_copy(update={"root": copy.parent, "cache": tmp_path / "new"}))
    )
    assert torch.equal(here.test_labels, as_published.test_labels)
    assert torch.equal(here.test_inputs, as_published.test_inputs)


TRAIN_IMAGE = f"train/{WNIDS[4]}/images/{WNIDS[4]}_0.JPEG"


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("name", "change", "message"),
    [
        ("wnids.txt", lambda text: text.split("\n", 1)[1], "199 classes"),
        ("val/val_annotations.txt", lambda text: text.split("\n", 1)[1], "has 49 images of n"),
        ("val/val_annotations.txt", lambda text: text.replace("\t", " "), "has lines that are not"),
        ("val/images/val_77.JPEG", None, "val_77.JPEG"),
        (TRAIN_IMAGE, None, f"{WNIDS[4]}_0.JPEG"),
        (f"train/{WNIDS[0]}/{WNIDS[0]}_boxes.txt", None, "is missing"),
    ],
)
def test_malformed_dataset_folder_raises_one_line_error_and_leaves_no_cache(tiny, tmp_path, name, change, message):
    config, file = mirror_with_editable_file(tiny, tmp_path, name)
    if change is None:
        file.unlink()
    else:
        file.write_text(change(file.read_text()))
    assert message in load_error(config)
    assert not (tmp_path / "new").exists()


@pytest.mark.thorough
@pytest.mark.parametrize("damaged", [lambda image: b"no image", lambda image: b"", lambda image: image[:-200]])
def test_corrupt_jpeg_is_named_in_error_and_leaves_no_cache(tiny, tmp_path, damaged):
    config, file = mirror_with_editable_file(tiny, tmp_path, TRAIN_IMAGE)
    file.write_bytes(damaged(file.read_bytes()))
    assert f"{file} is damaged" in load_error(config)
    assert not list((tmp_path / "new").glob("[!.]*"))


@pytest.mark.thorough
def test_waiting_for_node_lock_times_out(tiny, tmp_path):
    config = tiny.model_copy(update={"cache": tmp_path / "new", "prepare_s": 0.2})
    with node_lock(tmp_path / "new", "tiny-imagenet-200", config), pytest.raises(DataError, match="prepare_s"):
        data.load(config)


@pytest.mark.parametrize("name", [name for name, each in DATA_SOURCES.items() if each.size and not each.needs_root])
def test_shipped_source_has_the_size_of_its_row(name):
    dataset = data.load(DataConfig(name=name))
    assert (dataset.num_train, dataset.in_shape, dataset.num_classes) == DATA_SOURCES[name].size
