"""A split that jaxdist makes keeps equal rows and equal files on one side, and a stored run keeps its own."""

import json

import numpy as np
import pytest

import jaxdist as jd
from jaxdist.data import split
from jaxdist.tasks import copies
from jaxdist.tasks.object_detection.detection_task import own_images
from jaxdist.tasks.tables import dataset

DISTINCT = np.random.default_rng(0).normal(size=(100, 2))


def make_table(rows, **columns):
    labels = np.random.default_rng(1).integers(2, size=len(rows))
    return {"a": DISTINCT[rows, 0], "b": DISTINCT[rows, 1], "ill": labels, **columns}


def split_rows(table, by=None):
    shares = dataset.load(table, "ill", by=by, workers=1, seed=0, options=dataset.Options()).shares
    return np.concatenate(shares.train), np.concatenate(shares.test)


@pytest.mark.filterwarnings("ignore:name has too many")
@pytest.mark.parametrize(
    "columns",
    [{}, {"site": np.repeat(["north", "south"], 200)}, {"name": [f"n{i}x" for i in range(400)]}],
    ids=["one worker", "across workers", "despite an unused column"],
)
def test_rows_with_equal_inputs_are_on_one_side(columns):
    rows = np.arange(400) % 100
    train, test = split_rows(make_table(rows, **columns), by="site" if "site" in columns else None)
    assert not {*rows[train]} & {*rows[test]}
    assert (len(train), len(test)) == (pytest.approx(320, abs=8), pytest.approx(80, abs=8))


def test_a_few_copies_move_no_row_into_the_test_set():
    rows = np.arange(110) % 100
    table = make_table(rows)
    released = np.flatnonzero(split.held_out(table["ill"], one_in=5, seed=0))
    train, test = split_rows(table)
    assert not {*rows[train]} & {*rows[test]}
    assert {*test} < {*released}


def test_a_row_that_fills_much_of_a_table_is_trained_on():
    rows = np.concatenate([np.zeros(300, int), np.arange(1, 7)])
    train, test = split_rows(make_table(rows, c=rows * 1.5))
    assert 0 < len(test) < 7
    assert not {*rows[train]} & {*rows[test]}


def test_every_kind_of_case_is_learned_if_there_are_few():
    cases = np.arange(400) % 4
    table = {"smokes": cases // 2, "male": cases % 2, "ill": np.arange(400) % 3}
    train, test = split_rows(table)
    assert {*cases[train]} == {*cases[test]} == {0, 1, 2, 3}


def test_every_class_is_learned_and_no_side_is_empty():
    for originals in ([0] * 10 + [10] * 10, [0] * 10 + [10, 10, 12, 12, 14] * 2):
        labels = np.repeat([0, 1], 10)
        is_test = copies.hold_out_with_copies(
            np.array(originals),
            labels,
            lambda rows, labels=labels: split.held_out(labels[rows], one_in=5, seed=0),
        )
        assert is_test.any()
        assert {*labels[~is_test]} == {0, 1}


def test_files_are_equal_only_if_all_their_bytes_are(tmp_path):
    body = bytes(4 * copies.SAMPLE_BYTES)
    for number, content in enumerate([b"a" + body, b"b" + body, body, b"a" + body, b"b" + body]):
        (tmp_path / str(number)).write_bytes(content)
    paths = [tmp_path / str(number) for number in range(7)]
    assert copies.find_equal_files(paths).tolist() == [0, 1, 2, 0, 1, 5, 6]


def split_classes(folder, names):
    return [[folder / x for x in part.files] for part in jd.data.image_files.load(folder).values()]


def split_unlabelled(folder, names):
    parts = jd.data.image_files.load_unlabelled(folder)
    return [[folder / x for x in part.files] for part in parts.values()]


def split_boxes(folder, names):
    images = [{"id": i, "file_name": x, "width": 8, "height": 8} for i, x in enumerate(names)]
    boxes = [{"image_id": 0, "category_id": 1, "bbox": [1, 1, 4, 4]}]
    content = {"images": images, "annotations": boxes, "categories": [{"id": 1, "name": "car"}]}
    (folder / "boxes.json").write_text(json.dumps(content))
    parts = own_images(folder, folder / "boxes.json", None)
    return [[folder / x for x in part.files] for part in parts]


def split_commands(folder, names):
    files = [folder / name for name in names]
    words = [file.parent.name for file in files]
    recordings = jd.data.sounds.Recordings(files, words, np.zeros(len(files), np.int32), [""])
    return [part.files for part in jd.data.sounds.held_out(recordings)]


@pytest.mark.parametrize(
    "split_files", [split_classes, split_unlabelled, split_boxes, split_commands]
)
def test_equal_files_are_on_one_side(tmp_path, split_files):
    names = [f"{'ab'[i % 2]}/{i}.png" for i in range(120)]
    for number, name in enumerate(names):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(str(number % 40))
    train, test = ([x.read_text() for x in part] for part in split_files(tmp_path, names))
    assert len(train) > len(test) > 0
    assert not {*train} & {*test}


def test_a_link_does_not_make_a_test_image_a_training_image(tmp_path):
    for name in ("train/a/1.png", "train/b/2.png", "test/a/3.png"):
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(name)
    (tmp_path / "train/a/link.png").symlink_to(tmp_path / "test/a/3.png")
    assert jd.data.image_files.load(tmp_path)["train"].files == ["a/1.png", "b/2.png"]
