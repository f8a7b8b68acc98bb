"""A task rejects test data with hidden labels, and does not train on its test data."""

import json
import shutil

import numpy as np
import pytest
import tensorflow_datasets as tfds
from stand_ins import prepared_sets

import jaxdist as jd
from jaxdist.tasks.image_classification import shared_images
from jaxdist.tasks.object_detection.detection_task import own_images
from jaxdist.tasks.sentiment_analysis import rated_texts


def make_rows(start, stop):
    return {"x": np.arange(start, stop) / 7, "y": np.arange(start, stop) % 2}


def test_copies_of_test_rows_are_not_trained_on():
    def count_rows(test):
        task = jd.tasks.table(make_rows(0, 100), label="y", test=test)
        return len(task.stream.shards[0])

    with pytest.warns(
        jd.ResultWarning, match="20 training rows are also in the test table, and are left"
    ):
        assert count_rows(make_rows(80, 130)) == 80
    with pytest.raises(jd.Refused, match="all 100 training rows are also in the test table"):
        count_rows(make_rows(0, 100))


def test_hidden_labels_of_a_table_are_named():
    def load(labels):
        jd.tasks.table(make_rows(0, 100), label="y", test={**make_rows(100, 120), "y": labels})

    with pytest.raises(jd.Refused, match="as if the labels were hidden"):
        load([-1] * 20)
    with pytest.raises(jd.Refused, match="y is empty in all test rows"):
        load([None] * 20)
    with pytest.warns(jd.ResultWarning, match="in 5 of 20 test rows, such as row 4"):
        load([0, 1, 1, -1] * 5)
    load([0] * 20)


def test_held_out_documents_that_are_trained_on_get_a_warning():
    records = [{"text": f"Document {number}"} for number in range(60)]
    with pytest.warns(jd.ResultWarning, match="10 documents that are also in the training data"):
        jd.tasks.text(1, file=records[:40], held_out=records[30:], context=8)


@pytest.mark.parametrize("most", [5000, 10])
def test_copies_of_test_images_are_not_trained_on(most, tmp_path, monkeypatch):
    monkeypatch.setattr(shared_images, "TRAINING_IMAGES", most)
    prepared_sets.write_pictures(tmp_path / "train")
    train = tmp_path / "train/class 1"
    test = tmp_path / "test/class 1"
    test.mkdir(parents=True)
    shutil.move(train / "1.png", test)
    shutil.copy(train / "2.png", test)
    shutil.copy(train / "3.png", test / "renamed.png")
    with pytest.warns(
        jd.ResultWarning, match="2 training images, such as .*2.png, .* are left out"
    ):
        task = jd.tasks.image_folder(tmp_path, workers=2, model=jd.models.MLP())
    files = set(task.stream.source.files)
    assert "class 1/0.png" in files
    assert files.isdisjoint({"class 1/2.png", "class 1/3.png"})


@pytest.mark.parametrize("content", [b"", b"<html>Not found</html>"])
def test_equal_damaged_files_are_no_copies_of_images(content, tmp_path):
    for name in ("a.jpg", "b.jpg"):
        (tmp_path / name).write_bytes(content)
    assert shared_images.list_untested(tmp_path, ["a.jpg"], tmp_path, ["b.jpg"]).tolist() == [0]


def test_test_annotations_need_boxes_and_images_of_their_own(tmp_path):
    prepared_sets.write_pictures(tmp_path, count=1)
    content = {
        "images": [{"id": 1, "file_name": "class 0/0.png", "width": 40, "height": 36}],
        "annotations": [{"id": 1, "image_id": 1, "category_id": 1, "bbox": [1, 1, 4, 4]}],
        "categories": [{"id": 1, "name": "car"}],
    }
    (tmp_path / "a.json").write_text(json.dumps(content))
    (tmp_path / "hidden.json").write_text(json.dumps({**content, "annotations": []}))
    shutil.copy(tmp_path / "class 0/0.png", tmp_path / "copy.png")
    images = [*content["images"], {"id": 2, "file_name": "copy.png", "width": 40, "height": 36}]
    (tmp_path / "both.json").write_text(json.dumps({**content, "images": images}))
    with pytest.raises(jd.Refused, match="all 1 training images, such as .*copy.png, are copies"):
        own_images(tmp_path, tmp_path / "both.json", tmp_path / "a.json")
    with pytest.raises(jd.Refused, match="hidden.json has no boxes"):
        own_images(tmp_path, tmp_path / "a.json", tmp_path / "hidden.json")


def test_hidden_labels_of_prepared_texts_are_rejected(tmp_path):
    features = {"label": tfds.features.ClassLabel(num_classes=2), "text": tfds.features.Text()}
    splits = {"train": [{"label": 1, "text": "good"}], "test": [{"label": -1, "text": "bad"}]}
    prepared_sets.write_texts(tmp_path, "imdb_reviews", features, splits)
    with pytest.raises(jd.Refused, match="'test' of .* has hidden labels"):
        rated_texts.prepared("tfds:imdb_reviews", data_dir=tmp_path)


def test_prepared_texts_with_hidden_test_labels_are_tested_on_the_validation_split(tmp_path):
    features = {"label": tfds.features.ClassLabel(num_classes=2), "sentence": tfds.features.Text()}
    labels = {"train": 1, "validation": 0, "test": -1}
    splits = {name: [{"label": label, "sentence": name}] for name, label in labels.items()}
    prepared_sets.write_texts(tmp_path, "imdb_reviews", features, splits)
    texts = rated_texts.prepared("tfds:imdb_reviews", data_dir=tmp_path)
    assert texts.texts == ["train", "validation"]
    assert texts.test.tolist() == [False, True]
    assert "'validation' is the test set" in texts.read[0]


def test_a_table_of_rated_texts_whose_labels_are_hidden_is_rejected(tmp_path):
    for name, labels in {"train": [0, 1] * 10, "unsupervised": [-1] * 20}.items():
        rows = [f"{name} review {number},{label}" for number, label in enumerate(labels)]
        (tmp_path / f"{name}.csv").write_text("\n".join(["text,label", *rows]))
    with pytest.raises(jd.Refused, match="label is -1 in all rows of .*unsupervised.csv"):
        rated_texts.table(tmp_path, text="text", rating="label")
    texts = rated_texts.table(tmp_path, text="text", rating="label", missing=["-1"])
    assert len(texts.texts) == 20


def test_minus_one_is_a_class_if_each_class_has_its_own_table(tmp_path):
    for label in (-1, 0, 1):
        rows = [f"review {number} of {label},{label}" for number in range(10)]
        (tmp_path / f"rated {label}.csv").write_text("\n".join(["text,label", *rows]))
    assert len(rated_texts.table(tmp_path, text="text", rating="label").texts) == 30
