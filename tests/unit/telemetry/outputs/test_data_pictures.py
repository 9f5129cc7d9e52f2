"""The pictures of a batch and of the final model's mistakes."""

import io

import pytest
import torch
from PIL import Image
from sklearn.metrics import confusion_matrix

from ray_gossip import data, models
from ray_gossip.builtin.batch_preview import preview_batch
from ray_gossip.builtin.trainer import Trainer
from ray_gossip.config.schema import parse
from ray_gossip.events.records import Confusion, from_json, to_json
from ray_gossip.telemetry.outputs.data_pictures import draw_pictures, plot_worst_classes
from tests.image_folders import COLOURS, write_folder
from tests.unit.trainers import CPU, DIGITS, make_trainer


def test_colours_of_a_mixed_batch_are_those_of_its_labels(tmp_path):
    keys = {"name": "folder", "root": write_folder(tmp_path), "image_size": 16, "batch_size": 20, "mixup": 2.0}
    settings = parse({"data": keys})
    dataset, previews = data.load(settings.data), []
    model = models.build(settings.model, **dataset.shapes, seed=0)
    trainer = Trainer(settings, model=model, dataset=dataset, shard=torch.arange(dataset.num_train), device=CPU)
    trainer.on_next_batch = lambda *batch: previews.append(preview_batch(dataset, *batch, peer_index=0))
    trainer.step()
    trainer.step()

    (preview,) = previews
    colours = torch.tensor(list(preview.pixels)).view(16, -1, 3).float().mean(1)
    assert max(map(len, preview.labels)) == 2
    for colour, labels in zip(colours, preview.labels, strict=True):
        parts = [each.rpartition("% ") for each in labels]
        expected = sum(int(percent or 100) / 100 * torch.tensor(COLOURS[name]) for percent, _, name in parts)
        assert colour.tolist() == pytest.approx(expected.tolist(), abs=8)
    assert list(draw_pictures(preview)) == ["data/batch"]
    assert draw_pictures(from_json(to_json(preview))) == {}  # the log has no pixels


def test_confusion_counts_equal_those_of_scikit_learn():
    trainer = make_trainer()
    for _ in range(40):
        trainer.step()
    trainer.evaluate()
    trainer.evaluate(is_final=True)
    matrix = confusion_matrix(DIGITS.test_labels, trainer.model(DIGITS.test_inputs).argmax(1))
    assert trainer.confusion_counts == tuple((*at, matrix[at]) for at in zip(*matrix.nonzero(), strict=True))


@pytest.mark.filterwarnings("error:Glyph")
@pytest.mark.parametrize(("repeats", "tag"), [(1, "merged/confusion_matrix"), (9, "merged/worst_classes")])
def test_any_class_name_can_be_drawn(repeats, tag):
    names = (r"$\frac$", "猫", "a\nb\udc80", "x" * 250, "untested") * repeats
    record = Confusion(
        peer_index=0, wall_time=0, class_names=names, counts=((0, 1, 2), (1, 1, 1), (2, 3, 1), (3, 0, 1))
    )
    assert Image.open(io.BytesIO(draw_pictures(record)[tag])).format == "PNG"


def test_worst_class_comes_first_with_its_commonest_mistake():
    counts = (*((each, each, 5) for each in range(30)), (25, 3, 1), (25, 4, 2), (9, 0, 1))
    record = Confusion(peer_index=0, wall_time=0, class_names=tuple(f"c{each}" for each in range(30)), counts=counts)
    (axes,) = plot_worst_classes(record).axes
    assert [each.get_text() for each in axes.get_yticklabels()[:2]] == ["c25", "c9"]
    assert axes.texts[0].get_text() == "5 of 8 right, 2 taken for c4"
