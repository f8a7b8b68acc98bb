"""Pictures with boxes: files as people export them, and boxes that stay on their things."""

import json
import warnings

import numpy as np
import pytest
from PIL import Image

import jaxdist as jd
from jaxdist.tasks.image_classification import photographs
from jaxdist.tasks.object_detection import boxes, coco

SIDE = 64
# Each picture is dark, with a bright thing at this place: left and upper side, width and height.
THING = [20, 30, 40, 24]
WIDTH, HEIGHT = 120, 80
# A camera that was turned has stored the picture on its side.
TURNED = 6


def picture(mode="RGB"):
    dark = Image.new("L", (WIDTH, HEIGHT), 20)
    left, upper, width, height = THING
    dark.paste(230, (left, upper, left + width, upper + height))
    return dark.convert(mode)


def write(folder, rows, **lists):
    """Writes pictures and a file of boxes; `rows` are an image's name, its size and its boxes."""
    images = [
        {"id": 7 * i, "file_name": row[0], "width": row[1][0], "height": row[1][1]}
        for i, row in enumerate(rows)
    ]
    marked = [{"image_id": 7 * i, **box} for i, row in enumerate(rows) for box in row[2]]
    categories = [{"id": 90, "name": "thing"}, {"id": 3, "name": "person"}]
    file = folder / "instances.json"
    content = {"images": images, "annotations": marked, "categories": categories, **lists}
    file.write_text(json.dumps(content), "utf-8-sig")
    return file


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """The same picture in all ways in which people save it, and one that is damaged."""
    made = tmp_path_factory.mktemp("pictures")
    size, thing = (WIDTH, HEIGHT), [{"bbox": THING, "category_id": 90}]
    exif = Image.Exif()
    exif[0x0112] = TURNED
    stored = picture().transpose(Image.Transpose.ROTATE_90)
    left, upper, width, height = THING
    lying = [{"bbox": [upper, WIDTH - left - width, height, width], "category_id": 90}]
    picture().save(made / "plain.png")
    picture("L").save(made / "grey.jpg", quality=95)
    stored.save(made / "turned.jpg", quality=95, exif=exif)
    stored.save(made / "lying.jpg", quality=95, exif=exif)
    (made / "damaged.png").write_bytes((made / "plain.png").read_bytes()[:60])
    names = ("plain.png", "grey.jpg", "turned.jpg", "damaged.png")
    rows = [(name, size, thing) for name in names] + [("lying.jpg", size[::-1], lying)]
    write(made, rows)
    return made


def bright(image):
    """The sides of what is bright in a picture, as parts of it."""
    rows, columns = (np.flatnonzero((image[..., 0] > 125).any(axis)) for axis in (1, 0))
    return np.array([columns[0], rows[0], columns[-1] + 1, rows[-1] + 1]) / len(image)


def test_a_box_stays_on_its_object_in_every_crop(folder):
    """Also in the picture that was marked as it is stored, on its side."""
    source = coco.load(folder, folder / "instances.json")
    stream = photographs.PhotographStream(
        source, workers=1, batch_size=5, side=SIDE, seed=0, smallest_crop=0.5
    )
    shown = 0
    with pytest.warns(UserWarning, match=r"damaged\.png is left out"):
        batches = [stream.batch(step) for step in range(6)]
    for batch in batches:
        assert batch["box"].shape == (1, 5, 1, 4)
        for image, box, label in zip(
            *(batch[x][0] for x in ("image", "box", "label")), strict=True
        ):
            if label[0] == 1:
                np.testing.assert_allclose(bright(image), box[0], atol=1.6 / SIDE)
                shown += 1
    assert shown > 20
    with warnings.catch_warnings(action="ignore"):
        part = stream.batch(3, workers=[0], examples=slice(1, 3))
    np.testing.assert_array_equal(part["box"], batches[3]["box"][:, 1:3])


def test_evaluation_sees_whole_images(folder):
    source = coco.load(folder, folder / "instances.json")
    with pytest.warns(UserWarning, match=r"damaged\.png is left out"):
        (batch,) = photographs.central_batches(
            source, side=SIDE, batch_size=8, box=photographs.whole_box
        )()
    assert batch["label"].tolist() == [[1]] * 4
    for image, box in zip(batch["image"], batch["box"], strict=True):
        np.testing.assert_allclose(bright(image), box[0], atol=1.6 / SIDE)


def test_many_boxes_outside_of_their_images_are_rejected(folder, tmp_path):
    boxes = [{"bbox": [x, 5, 9, 9], "category_id": 3} for x in [5, *range(WIDTH, WIDTH + 6)]]
    with pytest.raises(jd.Refused, match="6 of 7 boxes cannot be used"):
        coco.load(folder, write(tmp_path, [("plain.png", (WIDTH, HEIGHT), boxes)]))


def test_unusable_annotations_are_named_and_left_out(folder, tmp_path):
    def box(*sides, category=3, **more):
        return {"bbox": list(sides), "category_id": category, **more}

    usable = [box(-10, 60, 40, 50, iscrowd=1), box(60, 0, 60, 80, category=90)]
    useless = [box(5, 5, 0, 9), box(130, 5, 9, 9), box(1, 1, 9, 9, category=4), box(1, 2, 3)]
    size = (WIDTH, HEIGHT)
    rows = [("no.png", size, usable), ("plain.png", size, useless + usable), ("grey.jpg", size, [])]
    file = write(tmp_path, rows)
    with (
        pytest.warns(UserWarning, match=r"lacks 1 of 3 images .* such as no\.png"),
        pytest.warns(UserWarning, match="4 of 6 boxes are left out"),
    ):
        source = coco.load(folder, file)
    assert source.classes == ["person", "thing"]
    first, second = source.__getitems__([0, 1])
    np.testing.assert_allclose(first["box"], [[0, 0.75, 0.25, 1], [0.5, 0, 1, 1]])
    assert (first["label"].tolist(), first["crowd"].tolist()) == ([0, 1], [True, False])
    assert len(second["box"]) == 0
    assert source.kinds().tolist() == [0, 2]
    (alone,) = source.take(np.array([1, 0])).__getitems__([1])
    np.testing.assert_array_equal(alone["box"], first["box"])


def test_a_file_that_is_not_in_coco_format_is_rejected(folder, tmp_path):
    def refused(message, file, place=folder):
        with pytest.raises(jd.Refused, match=message):
            coco.load(place, file)

    size = (WIDTH, HEIGHT)
    refused("No such file", tmp_path / "none.json")
    refused("is not a folder", folder / "instances.json", tmp_path / "none")
    refused(r"expected for example plain\.png", folder / "instances.json", tmp_path)
    (tmp_path / "text.json").write_text("{")
    refused("is not JSON", tmp_path / "text.json")
    (tmp_path / "text.json").write_text("[]")
    refused("lists of images, annotations and categories", tmp_path / "text.json")
    images = [{"id": 1, "file_name": "plain.png"}]
    refused("expected id, file_name, width, height", write(tmp_path, [], images=images))
    with pytest.raises(jd.Refused, match="'thing': expected those of training: person"):
        coco.load(folder, write(tmp_path, [("plain.png", size, [])]), classes=["person"])


def test_boxes_find_their_images_whatever_the_type_of_an_id(folder, tmp_path):
    """Some programs write numbers in one list, and text in another."""
    size, thing = (WIDTH, HEIGHT), [{"bbox": THING, "category_id": "90", "iscrowd": "0"}]
    rows = [("grey.jpg", size, []), ("plain.png", size, thing)]
    file = write(tmp_path, rows)
    for given, written in ((7, "7"), (7, 7.0), ("7", 7)):
        content = json.loads(file.read_text("utf-8-sig"))
        content["images"][1]["id"], content["annotations"][0]["image_id"] = given, written
        file.write_text(json.dumps(content))
        source = coco.load(folder, file)
        assert (source.kinds().tolist(), source.crowd.tolist()) == ([2, 1], [False])


def test_boxes_without_an_image_are_named(folder, tmp_path):
    size, thing = (WIDTH, HEIGHT), {"bbox": THING, "category_id": 90}
    rows = [("plain.png", size, [thing])]
    lost, known = {**thing, "image_id": "plain"}, {**thing, "image_id": 0}
    with pytest.raises(jd.Refused, match=r"no image has their image_id, such as plain; .* \[0\]"):
        coco.load(folder, write(tmp_path, rows, annotations=[lost]))
    with pytest.warns(UserWarning, match="1 of 2 boxes are left out: no image has"):
        assert len(coco.load(folder, write(tmp_path, rows, annotations=[lost, known])).box) == 1
    with pytest.raises(jd.Refused, match="no area in their image, or no category; write bbox"):
        coco.load(folder, write(tmp_path, rows, annotations=[{**known, "category_id": 4}]))
    images = [{"id": 0, "file_name": x, "width": 9, "height": 9} for x in ("1.png", "2.png")]
    with pytest.raises(jd.Refused, match=r"1\.png and 2\.png have the same id, 0"):
        coco.load(folder, write(tmp_path, rows, images=images))


def test_of_too_many_boxes_the_largest_are_kept():
    sides = np.float32([[0, 0, x, x] for x in (0.5, 0.1, 0.9)])
    example = {"box": sides, "label": np.arange(3, dtype=np.int32), "crowd": np.zeros(3, bool)}
    batch = boxes.crop_boxes([example], np.float32([[0, 0, 1, 1]]), most=2)
    assert batch["label"].tolist() == [[0, 2]]


def test_a_page_shows_the_digits_of_its_worker_in_their_boxes():
    digits = jd.data.digits.load()
    shards = jd.data.split.by_label(digits.train_labels, 5, seed=0)
    stream = jd.data.scenes.SceneStream(
        digits.train_images, digits.train_labels, shards, batch_size=8, side=SIDE, seed=3
    )
    batch = stream.batch(2)
    for worker in range(5):
        labels = batch["label"][worker]
        assert {*labels[labels >= 0]} <= {*digits.train_labels[shards[worker]]}
    part = stream.batch(2, workers=[3], examples=slice(2, 6))
    for name, leaf in part.items():
        np.testing.assert_array_equal(leaf, batch[name][3:4, 2:6])
    pages = zip(
        *(batch[x].reshape(-1, *batch[x].shape[2:]) for x in ("image", "box", "label")), strict=True
    )
    for image, box, label in pages:
        sides = np.rint(box[label >= 0] * SIDE).astype(int)
        covered = np.zeros((SIDE, SIDE), int)
        for left, upper, right, lower in sides:
            covered[upper:lower, left:right] += 1
            # The ink of a digit is darker than the page.
            assert image[upper:lower, left:right].min() < np.median(image)
        assert covered.max() == 1
