"""Detection: targets that a perfect model would reach, the average precision, and a trained model."""

import json

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from PIL import Image

import jaxdist as jd
from jaxdist.tasks.object_detection.average_precision import average_precision
from jaxdist.tasks.object_detection.detection_loss import detection_loss, mirrored, targets
from jaxdist.tasks.object_detection.detector import Maps, found_boxes
from jaxdist.tasks.object_detection.drawn_boxes import COLORS, GAP, pairs

CLASSES, CELLS = 3, 16
BATCH = {
    "box": np.float32([[[0, 0.1, 0.3, 0.4], [0.5, 0.5, 0.9, 0.7], [0.6, 0, 1, 0.3], [0, 0, 0, 0]]]),
    "label": np.int32([[2, 0, 1, -1]]),
    "crowd": np.array([[False, False, True, False]]),
}


@pytest.fixture(scope="module")
def perfect():
    """The maps of a model that has learned the batch."""
    wanted = jax.jit(
        lambda box, label, crowd: targets(
            box, label, crowd, height=CELLS, width=CELLS, classes=CLASSES
        )
    )(*(jnp.asarray(BATCH[name][0]) for name in ("box", "label", "crowd")))
    heat = jnp.where(wanted.heat == 1, 12.0, -12.0).transpose(1, 2, 0)
    return Maps(heat[None], wanted.box[None])


@pytest.mark.medium
def test_a_model_that_reaches_the_targets_has_no_loss_and_finds_every_object(perfect):
    assert max(map(float, jax.jit(detection_loss)(perfect, BATCH))) < 1e-3
    result = jax.jit(found_boxes)(perfect)
    assert (result.score[0] > 0.5).sum() == 2
    order = np.argsort(-np.asarray(result.label[0, :2]))
    np.testing.assert_allclose(result.box[0, order], BATCH["box"][0, :2], atol=1e-6)
    assert result.label[0, order].tolist() == [2, 0]


def test_predictions_in_a_crowd_region_do_not_count(perfect):
    loss = jax.jit(detection_loss)

    def at(row, column):
        heat = perfect.heat.at[0, row, column, 1].set(5.0)
        return float(loss(Maps(heat, perfect.boxes), BATCH)[0])

    assert at(2, 13) < 1e-3
    assert at(12, 3) > 1


@pytest.mark.medium
def test_a_mirrored_image_has_mirrored_boxes():
    image = np.zeros((8, 10, 10, 1), np.uint8)
    image[:, 2:5, 1:4] = 255
    batch = {"image": image, "box": np.tile(np.float32([0.1, 0.2, 0.4, 0.5]), (8, 1, 1))}
    changed = mirrored(jax.tree.map(jnp.asarray, batch), jax.random.key(1))
    left = [int(np.flatnonzero(page.any((0, 2)))[0]) for page in np.asarray(changed["image"])]
    assert {*left} == {1, 6}
    np.testing.assert_allclose(changed["box"][:, 0, 0], np.array(left) / 10, atol=1e-6)


def precision(box, score, label, **truth):
    """The average precision of boxes in the one picture of `BATCH`, or beside other true ones."""
    results = dict(found_box=box, found_score=score, found_label=label)
    results = {name: np.asarray(x)[None] for name, x in results.items()}
    return average_precision({**BATCH, **results, **truth}, classes=CLASSES)


def test_the_average_precision_matches_a_worked_example():
    """Two of the classes have a single thing: each counts for a half, the crowd for nothing."""
    right, wrong = BATCH["box"][0, :2], np.float32([[0, 0.8, 0.2, 1]])
    assert precision(right, [0.9, 0.8], [2, 0]) == {"ap50": 1, "ap": 1}
    assert precision(right, [0.9, 0.8], [2, 1]) == {"ap50": 0.5, "ap": 0.5}
    # A more certain box at a wrong place: one of two is right. In a crowd it is neither right nor wrong.
    first = np.concatenate([wrong, right])
    assert precision(first, [0.95, 0.9, 0.8], [2, 2, 0]) == {"ap50": 0.75, "ap": 0.75}
    crowded = np.concatenate([np.float32([[0.7, 0.1, 0.8, 0.2]]), right])
    assert precision(crowded, [0.95, 0.9, 0.8], [1, 2, 0]) == {"ap50": 1, "ap": 1}
    assert precision(right, [0.0, 0.0], [2, 0]) == {"ap50": 0, "ap": 0}
    only_crowds = np.ones((1, 4), bool)
    assert np.isnan(precision(right, [0.9, 0.8], [2, 0], crowd=only_crowds)["ap"])


def test_true_boxes_are_drawn_next_to_those_that_were_found():
    results = {
        **BATCH,
        "image": np.full((1, 32, 32, 1), 255, np.uint8),
        "found_box": BATCH["box"][:, 1:2],
        "found_label": np.int32([[1]]),
        "found_score": np.float32([[0.7]]),
    }
    (image,) = pairs(results, ["cat", "dog", "emu"])
    height, width = image.shape[:2]
    assert width == 2 * height + GAP

    def has(half, color):
        return (half == np.uint8([*bytes.fromhex(COLORS[color][1:])])).all(-1).any()

    truth, detected = image[:, :height], image[:, -height:]
    assert [has(truth, color) for color in range(4)] == [True, True, True, False]
    assert [has(detected, color) for color in range(4)] == [False, True, False, False]


def test_missing_or_contradictory_arguments_are_rejected(tmp_path):
    def refused(message, *args, **options):
        with pytest.raises(jd.Refused, match=message):
            jd.tasks.detection(*args, **options)

    refused("--folder pictures --annotations instances.json", tmp_path)
    refused("--folder pictures --annotations instances.json", annotations="instances.json")
    refused("are both given", tmp_path, name="tfds:voc/2007")
    refused("are both given", model=jd.models.Detector(), pretrained="timm/resnet18.a1_in1k")
    refused('write split="iid"', name="tfds:voc/2007", split="by_label")
    refused("is not prepared", name="tfds:voc/2007")
    refused("test_pictures=0", test_pictures=0)


@pytest.mark.slow
def test_each_box_counts_the_same_in_the_batch_of_any_worker(tmp_path):
    for i in range(2):
        Image.new("RGB", (48, 48), (90 * i,) * 3).save(tmp_path / f"{i}.png")
    boxes = [[2 * i, 2 * (i % 5), 20, 24] for i in range(12)]
    content = {
        "images": [{"id": i, "file_name": f"{i}.png", "width": 48, "height": 48} for i in range(2)],
        "annotations": [
            {"id": i, "image_id": int(i > 0), "category_id": 1, "bbox": box}
            for i, box in enumerate(boxes)
        ],
        "categories": [{"id": 1, "name": "cat"}],
    }
    file = tmp_path / "boxes.json"
    file.write_text(json.dumps(content))
    Image.new("RGB", (48, 48), "red").save(tmp_path / "red.png")
    test = tmp_path / "test.json"
    image = {**content["images"][0], "file_name": "red.png"}
    test.write_text(
        json.dumps({**content, "images": [image], "annotations": content["annotations"][:1]})
    )
    task = jd.tasks.detection(
        tmp_path, file, test_annotations=test, workers=2, batch_size=1, side=64, mirror=False
    )
    batch, params = task.stream.batch(0), task.init(jax.random.key(0))
    together = {name: x.reshape(1, 2, *x.shape[2:]) for name, x in batch.items()}

    @jax.jit
    def losses(batch):
        return jax.vmap(lambda part: task.loss_fn(params, part, jax.random.key(0))[0])(batch)

    alone = np.asarray(losses(batch))
    assert alone.max() > 2 * alone.min()  # one of them has eleven boxes
    np.testing.assert_allclose(alone.mean(), losses(together)[0], rtol=1e-5)


@pytest.mark.slow
def test_a_pretrained_resnet_becomes_a_detector_of_photographs(tmp_path):
    """Also where a worker's pictures have no boxes."""
    model = jd.models.ResNet(norm="frozen_batch")
    images = np.zeros((1, 64, 64, 3), np.float32)
    shapes = jax.eval_shape(model.init, jax.random.key(0), images)["params"]
    params = jax.tree.map(lambda x: np.full(x.shape, 1e-3, x.dtype), shapes)
    jd.models.save_pretrained(tmp_path / "resnet", model, params, pixels=((0.5,) * 3, (0.25,) * 3))
    for i in range(5):
        Image.new("RGB", (40, 30)).save(tmp_path / f"{i}.png")
    content = {
        "images": [{"id": i, "file_name": f"{i}.png", "width": 40, "height": 30} for i in range(5)],
        "annotations": [],
        "categories": [{"id": 1, "name": "cat"}],
    }
    (tmp_path / "boxes.json").write_text(json.dumps(content))
    options = {"side": 64, "pretrained": tmp_path / "resnet"}
    task = jd.tasks.detection(tmp_path, tmp_path / "boxes.json", batch_size=2, **options)
    made = jax.jit(task.init)(jax.random.key(0))
    assert "Dense_0" not in made["backbone"]
    assert (made["backbone"]["Conv_0"]["kernel"] == np.float32(1e-3)).all()
    batch = {name: leaf[0] for name, leaf in task.stream.batch(0).items()}
    assert (batch["label"] == -1).all()
    loss, _ = jax.jit(task.loss_fn)(made, batch, jax.random.key(0))
    assert np.isfinite(loss)
    with pytest.raises(jd.Refused, match="and your own images"):
        jd.tasks.detection(**options)
