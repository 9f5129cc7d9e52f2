"""CIFAR-10 and Tiny ImageNet, read from files in their published formats."""

import hashlib
import os
import shutil
import socket
import tempfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from torchvision.datasets import CIFAR10

from ray_gossip import data
from ray_gossip.config.data import DataConfig
from ray_gossip.config.data_sources import DATA_SOURCES
from ray_gossip.data import tiny_imagenet
from ray_gossip.data.node_cache import node_lock
from ray_gossip.errors import DataError
from tests.download_server import DownloadServer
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


def pack(folder, kind="gztar"):
    """Returns the bytes of an archive with this folder."""
    with tempfile.TemporaryDirectory() as scratch:
        return Path(shutil.make_archive(f"{scratch}/archive", kind, folder.parent, folder.name)).read_bytes()


@pytest.fixture
def publish(monkeypatch, tmp_path):
    """Returns a function that replaces the servers of a data set, and returns a config that downloads from them."""

    def publish(name, content, *addresses):
        source = DATA_SOURCES[name]
        urls = tuple(f"{address}/{source.archive.file_name}" for address in addresses)
        archive = source.archive._replace(urls=urls, md5=hashlib.md5(content).hexdigest())
        monkeypatch.setitem(DATA_SOURCES, name, replace(source, archive=archive))
        return DataConfig(name=name, root=tmp_path / "empty", download=True)

    return publish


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


def test_cifar10_archive_is_that_of_torchvision():
    archive = DATA_SOURCES["cifar10"].archive
    assert (archive.urls[-1], archive.md5, archive.folder) == (CIFAR10.url, CIFAR10.tgz_md5, CIFAR10.base_folder)


def test_cifar10_is_downloaded_only_if_download_is_enabled(cifar10, publish, dead_server, capfd):
    content = pack(cifar10.root / "cifar-10-batches-py")
    with DownloadServer(content) as server:
        config = publish("cifar10", content, dead_server, server.address)
        offline = config.model_copy(update={"download": False})
        assert "set data.download=true" in load_error(offline)
        assert data.load(config).num_train == 100
    assert data.load(offline).num_train == 100
    assert capfd.readouterr() == ("", "")

    (config.root / "cifar-10-batches-py" / "test_batch").write_bytes(b"damaged")
    assert data.load(config).num_train == 100  # from the archive, which is kept


def test_failed_download_raises_one_line_error(publish, dead_server):
    assert f"cannot download {dead_server}/" in load_error(publish("cifar10", b"", dead_server))


@pytest.mark.thorough
def test_peers_of_a_node_wait_for_one_download_while_it_advances(cifar10, publish):
    content = pack(cifar10.root / "cifar-10-batches-py")
    lines = [[], [], []]
    with DownloadServer(content, pause_s=0.03) as server, ThreadPoolExecutor(3) as pool:
        config = publish("cifar10", content, server.address).model_copy(update={"prepare_s": 1.5})
        list(pool.map(lambda own: data.download_if_missing(config, show=own.append), lines))
    assert server.starts == [0]
    assert [own[0] for own in lines] == ["downloading cifar10: 0 MB of 170 MB"] * 3
    assert data.load(config).num_train == 100


@pytest.mark.thorough
def test_peers_of_a_node_share_the_error_of_one_download(publish):
    with DownloadServer(bytes(100), pause_s=0.01) as server, ThreadPoolExecutor(3) as pool:
        config = publish("cifar10", b"other bytes", server.address)
        (error,) = set(pool.map(load_error, [config] * 3))
        assert "its checksum is wrong" in error
        assert len(server.starts) == 1
        load_error(config)  # a later process tries again
        assert len(server.starts) == 2


@pytest.mark.parametrize("name", ["cifar10", pytest.param("tiny", marks=pytest.mark.thorough)])
def test_download_writes_nothing_to_a_folder_that_has_the_data(name, request, publish, dead_server):
    """Stands for a read-only folder, which a test that runs as root cannot make."""
    config = request.getfixturevalue(name).model_copy(update={"download": True})
    publish(config.name, b"", dead_server)
    modified_at = config.root.stat().st_mtime_ns
    assert data.load(config).num_train
    assert config.root.stat().st_mtime_ns == modified_at


@pytest.mark.slow
def test_tiny_imagenet_is_downloaded_once_for_several_peers(tree, publish):
    content = pack(tree / "tiny-imagenet-200", "zip")
    with DownloadServer(content, cut_after=len(content) // 2 + 1) as server, ThreadPoolExecutor(2) as pool:
        datasets = list(pool.map(data.load, [publish("tiny_imagenet", content, server.address)] * 2))
    assert [each.num_train for each in datasets] == [200 * NUM_TRAIN_PER_CLASS] * 2
    assert server.starts == [0, len(content) // 2 + 1]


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
