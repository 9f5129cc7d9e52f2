"""What it costs to feed a GPU with images, beside torchvision's ImageFolder with a DataLoader.

    python benchmarks/image_pipeline.py [jpegs small photos device files]
    python benchmarks/image_pipeline.py --fine-tune FOLDER

jpegs    500 x 375, at 224 pixels
small    32 x 32, at 32 pixels, with RandAugment, beside transforms.v2
photos   12 megapixels, at 224 pixels
device   a batch of tiny_imagenet.yaml, on the stand-in for CUDA
files    the first batch and the memory, with 200,000 small files

Both loaders have two workers, take the same random crops and flips, and deliver uint8, which a GPU would normalize.
Neither keeps decoded images in memory. The time in the GIL is an upper bound: all CPU time of the training process,
except for the system call that copies the batch.
"""

from __future__ import annotations

import io
import multiprocessing
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from itertools import islice
from pathlib import Path
from types import ModuleType
from typing import Any
from unittest.mock import patch

import numpy as np
import psutil
import torch
from PIL import Image
from sklearn.datasets import load_sample_image
from support import cuda_runtime
from support.device_batches import measure_batches
from support.report import conclude, make_parser, print_table
from torch.utils.data import DataLoader, RandomSampler
from torchvision import transforms
from torchvision.datasets import ImageFolder
from torchvision.transforms import v2

from ray_gossip import data, models
from ray_gossip.builtin.optimizer import lr_schedule
from ray_gossip.builtin.trainer import Trainer
from ray_gossip.config.data import DataConfig
from ray_gossip.config.loading import load

CPU = torch.device("cpu")
NUM_WORKERS = 2
NUM_REPEATS = 3
Result = tuple[dict[str, float], dict[str, bool]]  # the figures, and whether each target is met


def write_images(root: Path, size: tuple[int, int], *, num_classes: int, per_class: int) -> None:
    photo = np.tile(load_sample_image("china.jpg"), (8, 7, 1))[: size[1], : size[0]]
    Image.fromarray(photo).save(file := io.BytesIO(), "JPEG", quality=85)
    for label in range(num_classes):
        first = root / str(label) / "0.jpg"
        first.parent.mkdir(parents=True)
        first.write_bytes(file.getvalue())
        for number in range(1, per_class):
            first.with_stem(str(number)).hardlink_to(first)


def own_batches(keys: DataConfig) -> Iterator[Any]:
    dataset = data.load(keys)
    return data.Batches(
        dataset.train_inputs,
        dataset.train_labels,
        batch_size=keys.batch_size,
        seed=0,
        device=CPU,
        augmentation=data.augmentation(keys, in_shape=dataset.in_shape),
        images=dataset.images,
    )


def torchvision_batches(keys: DataConfig, *, library: ModuleType = transforms) -> Iterator[Any]:
    steps = [library.RandomResizedCrop(keys.image_size, scale=(keys.min_crop_area, 1)), library.RandomHorizontalFlip()]
    if keys.auto_augment == "rand":
        steps.append(library.RandAugment())
    steps.append(library.PILToTensor())

    dataset = ImageFolder(keys.root, library.Compose(steps))
    endless = RandomSampler(dataset, num_samples=10**9)
    return iter(DataLoader(dataset, keys.batch_size, sampler=endless, num_workers=NUM_WORKERS))


def settings(folder: Path, **keys: Any) -> DataConfig:
    return DataConfig(name="folder", root=folder / "images", cache=folder, cache_mb=0, workers=NUM_WORKERS, **keys)


def workers_cpu_s() -> float:
    """Waits until all workers have read ahead as far as they may, and returns their CPU time."""
    workers, before = psutil.Process().children(recursive=True), -1.0
    while True:
        total: float = sum(each.cpu_times().user + each.cpu_times().system for each in workers)
        if total == before and all(each.status() != psutil.STATUS_RUNNING for each in workers):
            return total
        before = total
        time.sleep(0.1)


def measure_cpu_s(batches: Iterator[Any], num_batches: int) -> tuple[float, float]:
    """Returns the CPU time for one image: in all processes, and in this one."""
    workers_before, own_before = workers_cpu_s(), time.process_time()
    num_images = sum(len(labels) for _, labels in islice(batches, num_batches))
    own_s = time.process_time() - own_before
    return (own_s + workers_cpu_s() - workers_before) / num_images, own_s / num_images


def measure_gil_s(batches: Iterator[Any], num_batches: int) -> float:
    copy, copies_s = os.preadv, []

    def timed_copy(*arguments: Any) -> int:
        began = time.thread_time()
        num_bytes = copy(*arguments)
        copies_s.append(time.thread_time() - began)
        return num_bytes

    with patch("os.preadv", timed_copy):
        began = time.process_time()
        num_images = sum(len(labels) for _, labels in islice(batches, num_batches))
        return (time.process_time() - began - sum(copies_s)) / num_images


def compare(own: Iterator[Any], original: Iterator[Any], num_own: int, num_original: int) -> dict[str, float]:
    """Takes turns, so that a change of the machine's speed affects both."""
    next(own), next(original)
    turns = [(*measure_cpu_s(own, num_own), *measure_cpu_s(original, num_original)) for _ in range(NUM_REPEATS)]
    own_s, own_training_s, original_s, original_training_s = map(statistics.median, zip(*turns, strict=True))
    return {
        "images per CPU-second": round(1 / own_s),
        "torchvision's images per CPU-second": 1 / original_s,
        "ratio": original_s / own_s,
        "ms an image in the training process": 1000 * own_training_s,
        "torchvision's ms an image there": 1000 * original_training_s,
    }


def jpegs(folder: Path) -> Result:
    write_images(folder / "images", (500, 375), num_classes=2, per_class=500)
    keys = settings(folder, image_size=224, batch_size=32)
    own = own_batches(keys)
    figures = compare(own, torchvision_batches(keys), 15, 15)
    figures["ms an image in the GIL"] = 1000 * measure_gil_s(own, 15)
    is_free = figures["ms an image in the GIL"] <= 0.1
    return figures, {"as fast as torchvision": figures["ratio"] >= 1, "at most 0.1 ms in the GIL": is_free}


def small(folder: Path) -> Result:
    write_images(folder / "images", (32, 32), num_classes=2, per_class=500)
    keys = settings(folder, image_size=32, batch_size=32, auto_augment="rand")
    figures = compare(own_batches(keys), torchvision_batches(keys, library=v2), 60, 60)
    return figures, {"twice as fast as torchvision": figures["ratio"] >= 2}


def photos(folder: Path) -> Result:
    write_images(folder / "images", (4032, 3024), num_classes=2, per_class=24)
    keys = settings(folder, image_size=224, batch_size=4)
    own = own_batches(keys)
    next(own)
    first_epoch_s, _ = measure_cpu_s(own, 6)
    measure_cpu_s(own, 5)  # the rest of that epoch
    figures = compare(own, torchvision_batches(keys), 40, 2) | {
        "images per CPU-second in the first epoch": 1 / first_epoch_s
    }
    return figures, {"ten times as fast as torchvision": figures["ratio"] >= 10}


def device(_: Path) -> Result:
    if reason := cuda_runtime.why_not():
        return {}, {f"the stand-in runs ({reason})": False}
    spawn = multiprocessing.get_context("spawn")  # the stand-in must be loaded before torch
    with patch.dict(os.environ, cuda_runtime.environment()), ProcessPoolExecutor(1, spawn) as process:
        cost = process.submit(measure_batches).result()
    return cost._asdict(), {"at most 1 ms of the host": cost.cpu_ms <= 1, "no wait": not cost.waits}


def files(folder: Path) -> Result:
    def memory_mb() -> float:
        processes = psutil.Process(), *psutil.Process().children(recursive=True)
        return float(sum(each.memory_full_info().pss for each in processes) / 1e6)

    write_images(folder / "images", (32, 32), num_classes=100, per_class=2000)
    figures = {}
    for prefix, start in (("", own_batches), ("torchvision's ", torchvision_batches)):
        before_mb, began = memory_mb(), time.monotonic()
        batches = start(settings(folder, image_size=32, batch_size=32))
        next(batches)
        figures[f"{prefix}seconds to the first batch"] = time.monotonic() - began
        measure_cpu_s(batches, 100)
        figures[f"{prefix}MB more"] = memory_mb() - before_mb
        del batches
    return figures, {"no more memory than torchvision": figures["MB more"] <= figures["torchvision's MB more"]}


def fine_tune(root: Path, overrides: list[str], *, seed: int, has_cache: bool) -> float:
    """Returns the accuracy of one process with `configs/folder.yaml`."""
    with tempfile.TemporaryDirectory() as cache:
        keys = [f"data.root={root}", f"seed={seed}", f"data.cache={cache}" if has_cache else "data.disk_cache_gb=0"]
        options = load(Path(__file__).parents[1] / "configs/folder.yaml", overrides=[*keys, *overrides])
        dataset = data.load(options.data)
        model = models.build(options.model, **dataset.shapes, seed=seed, loads_pretrained=True)
        trainer = Trainer(options, model=model, dataset=dataset, shard=torch.arange(dataset.num_train), device=CPU)
        num_steps = options.train.num_samples(dataset.num_train) // options.data.batch_size
        scheduler = torch.optim.lr_scheduler.LambdaLR(trainer.own_optimizer, lr_schedule(options.optimizer, num_steps))
        for _ in range(num_steps):
            trainer.step()
            scheduler.step()
        accuracy = trainer.evaluate(is_final=True).accuracy
        if has_cache and not any(Path(cache).iterdir()):
            sys.exit(f"{root} has no image that is large enough for the cache")
    assert accuracy is not None
    print(f"seed {seed}, {'with' if has_cache else 'without'} the cache: {accuracy:.3f}", flush=True)
    return accuracy


def main() -> int:
    cases = {each.__name__: each for each in (jpegs, small, photos, device, files)}
    parser = make_parser(__doc__)
    parser.add_argument("cases", nargs="*", default=[*cases])
    parser.add_argument("--fine-tune", nargs="+", metavar=("FOLDER", "KEY=VALUE"), help="with and without the cache")
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2])
    options = parser.parse_args()
    if not set(options.cases) <= cases.keys():
        parser.error(f"the cases are {', '.join(cases)}")

    if options.fine_tune:
        root, *overrides = options.fine_tune
        rows = [
            [seed, *(fine_tune(Path(root), overrides, seed=seed, has_cache=each) for each in (True, False))]
            for seed in options.seeds
        ]
        print_table("accuracy", ["seed", "with the cache", "without"], rows)
        return 0

    torch.set_num_threads(1)
    figures, failures = {}, []
    for name in options.cases:
        with tempfile.TemporaryDirectory() as folder:
            figures[name], targets = cases[name](Path(folder))
        print_table(name, ["", "value"], [*figures[name].items()])
        failures += [f"{name}: {target}" for target, is_met in targets.items() if not is_met]
    return conclude(figures, failures)


if __name__ == "__main__":
    sys.exit(main())
