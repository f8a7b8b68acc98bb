"""What a field tests with, it has not trained on: no text, picture, row or document is in both parts."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import tensorflow_datasets as tfds
from PIL import Image
from stand_ins import prepared_sets, rated_archive

import jaxdist as jd
from jaxdist.tasks.language_modeling.text_hashes import held_out
from jaxdist.tasks.object_detection.detection_task import own_images
from jaxdist.tasks.sentiment_analysis import rated_texts

TEXTS = [f"sentence number {i}" for i in range(120)]


def recordings(texts, voices):
    """Recordings that are never opened."""
    files = [Path(f"{i}.wav") for i in range(len(texts))]
    names = [f"voice {i}" for i in range(max(voices) + 1)]
    return jd.data.sounds.Recordings(files, texts, np.array(voices, np.int32), names)


def spoken(texts, voices):
    """The texts of both parts; those of the second are not few."""
    train, test = jd.data.sounds.held_out(recordings(texts, voices))
    assert len(train) + len(test) == len(texts)
    assert len({*test.texts}) > len({*texts}) / 20
    return train.texts, test.texts


def voices_that_read_the_same():
    """Twelve voices, of which one lacks a sentence."""
    return spoken((TEXTS * 12)[1:], np.repeat(range(12), 120)[1:].tolist())


def speech_with_a_frequent_text():
    return spoken([*TEXTS, *["hey computer"] * 1200], [0] * 1320)


def texts_of(texts):
    parts = (
        [x for x, test in zip(texts.texts, texts.test, strict=True) if test == part]
        for part in (0, 1)
    )
    return [[" ".join(x.lower().split()) for x in part] for part in parts]


def ratings_of_several_shops():
    reviews = [*TEXTS, *(x.upper() for x in TEXTS[1:]), *TEXTS[40:]]
    shops = np.repeat(["north", "south", "west"], [120, 119, 80])
    table = {"text": reviews, "stars": [1 + i % 5 for i in range(len(reviews))], "shop": [*shops]}
    return texts_of(rated_texts.table(table, text="text", rating="stars", by="shop"))


def sentences_of_several_documents(folder):
    """Each review begins with the same two sentences, as people write them."""
    words = ["Great.", "I love it."]
    return texts_of(rated_texts.vader(rated_archive.write(folder, count=400, beginning=words)))


def prepared_reviews(folder):
    features = {
        "label": tfds.features.ClassLabel(names=["neg", "pos"]),
        "text": tfds.features.Text(),
    }
    examples = [{"label": i % 2, "text": text} for i, text in enumerate(TEXTS)]
    splits = {"train": examples[:80], "test": examples[70:]}
    prepared_sets.write_texts(folder, "imdb_reviews", features, splits)
    with pytest.warns(jd.ResultWarning, match="10 training texts .* are left out"):
        return texts_of(rated_texts.prepared("tfds:imdb_reviews", data_dir=folder))


def rows_of(task, *names):
    """The examples of a task with a `jd.data.Stream`, as bytes."""
    chosen = np.concatenate(task.stream.shards)
    train = [task.stream.examples[name][chosen] for name in names]
    batches = [*task.evaluations["test"].batches()]
    batches = [batch[0] if isinstance(batch, tuple) else batch for batch in batches]
    test = [
        np.concatenate([np.reshape(batch[name], (-1, *x.shape[1:])) for batch in batches])
        for name, x in zip(names, train, strict=True)
    ]
    return [
        [b"".join(x.tobytes() for x in row) for row in zip(*part, strict=True)]
        for part in (train, test)
    ]


def rows_of_a_table():
    draw = np.random.default_rng(0)
    table = {"size": draw.normal(size=200), "good": ["yes", "no"] * 100, "site": ["a", "b"] * 100}
    return rows_of(jd.tasks.table(table, label="good", by="site"), "features")


def ratings_of_users():
    made = jd.data.ratings.synthetic()
    users = np.repeat(np.arange(len(made.test_items)), made.test_items.shape[1])
    return (
        [*zip(made.train_users.tolist(), made.train_items.tolist(), strict=True)],
        [*zip(users.tolist(), made.test_items.ravel().tolist(), strict=True)],
    )


def windows_of_a_text(folder):
    (folder / "novel.txt").write_text(" ".join(str(i) for i in range(10_000, 20_000)))
    return rows_of(jd.tasks.text(2, file=folder / "novel.txt"), "bytes")


def pictures_with_boxes(folder):
    """Files of annotations that were joined name some pictures twice."""
    names = [f"{i}.png" for i in range(30)]
    for name in names:
        Image.new("RGB", (8, 8)).save(folder / name)
    images = [
        {"id": i, "file_name": name, "width": 8, "height": 8}
        for i, name in enumerate([*names, *names[:20]])
    ]
    boxes = [{"id": i, "image_id": i, "category_id": 1, "bbox": [1, 1, 4, 4]} for i in range(50)]
    content = {"images": images, "annotations": boxes, "categories": [{"id": 1, "name": "car"}]}
    (folder / "boxes.json").write_text(json.dumps(content))
    return [part.files for part in own_images(folder, folder / "boxes.json", None)]


def pictures_of_classes(folder):
    prepared_sets.write_pictures(folder)
    parts = jd.data.image_files.load(folder)
    return parts["train"].files, parts["test"].files


def texts_in_two_languages(folder):
    """Translations of which each language has some that the other lacks, in other capitals."""
    things = [
        "files",
        "users",
        "pages",
        "rooms",
        "lists",
        "notes",
        "mails",
        "tasks",
        "keys",
        "maps",
    ]
    texts = [f"{x} and {y}" for x in things for y in things]
    table = ["en\tde\tfr", *(f"{x}.\t{x} de\t{x} fr" for x in texts)]
    table += [f"{x.upper()}\t{x} DE\t" for x in texts]
    (folder / "texts.tsv").write_text("\n".join(table))
    task = jd.tasks.translation(
        folder / "texts.tsv", languages=("de", "fr"), vocabulary=400, length=30, batch_size=2
    )
    known = jd.tasks.subwords.from_json(task.metadata["subwords"])
    stream: Any = task.stream
    rows, (test,) = stream.examples, task.evaluations["test"].batches()
    trained = [
        known.text(row[parts == number], ())
        for row, parts in zip(rows["source"], rows["source_parts"], strict=True)
        for number in range(1, parts.max() + 1)
    ]
    tested = [known.text(row[row > 0], ()) for row in test["source"][0]]
    return [[x.lower().strip(". ") for x in part] for part in (trained, tested)]


FIELDS = {
    "speech, voices": voices_that_read_the_same,
    "speech, commands": speech_with_a_frequent_text,
    "sentiment, a table": ratings_of_several_shops,
    "sentiment, documents": sentences_of_several_documents,
    "sentiment, a prepared set": prepared_reviews,
    "table": rows_of_a_table,
    "recommendation": ratings_of_users,
    "clicks": lambda: rows_of(jd.tasks.clicks(2), "dense"),
    "signals": lambda: rows_of(jd.tasks.signals(2), "signal"),
    "hospitals": lambda: rows_of(jd.tasks.hospitals(4), "features"),
    "digits": lambda: rows_of(jd.tasks.digits(2), "image"),
    "text": windows_of_a_text,
    "detection": pictures_with_boxes,
    "image folders": pictures_of_classes,
    "translation": texts_in_two_languages,
}


@pytest.mark.parametrize("field", FIELDS)
def test_no_example_is_in_both_splits(field, tmp_path):
    parts = FIELDS[field]
    train, test = parts(tmp_path) if parts.__code__.co_argcount else parts()
    assert len(train) > len(test) > 0
    assert not {*train} & {*test}


def test_a_text_stays_in_its_part_when_others_are_added():
    every, few = (held_out(texts, np.zeros(len(texts)), one_in=10) for texts in (TEXTS, TEXTS[::2]))
    assert few.tolist() == every[::2].tolist()
    assert 5 < every.sum() < 20


def test_a_class_that_only_the_test_has_is_not_learned_as_another():
    names = np.array(["yes", "no"] * 60, object)
    names[np.flatnonzero(held_out(TEXTS, np.zeros(120), one_in=5))[0]] = "maybe"
    made = rated_texts.table({"text": TEXTS, "stance": [*names]}, text="text", rating="stance")
    learned = {
        text: made.label.classes[i] for text, i in zip(made.texts, made.targets, strict=True)
    }
    known = {text: name for text, name in zip(TEXTS, names, strict=True) if name != "maybe"}
    assert learned == known
