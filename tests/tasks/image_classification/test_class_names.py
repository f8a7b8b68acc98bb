"""Whatever the source of its images, a run prints their classes, and its model names those of files."""

import json

import jax
import numpy as np
import optax
import pytest
import tensorflow_datasets as tfds
from PIL import Image
from stand_ins import prepared_sets

import jaxdist as jd
from jaxdist.data.tfds_reading import split_checks
from jaxdist.sites.identity.task_signature import describe_meaning
from jaxdist.tasks.class_counts import describe_classes

COUNTS = "train: 20 images of 2 classes: dark (15), light (5)"
SIZE = (6, 4)


def draw(name, number):
    return Image.new("L", SIZE, number + (200 if name == "light" else 0))


@pytest.fixture(scope="module")
def sources(tmp_path_factory):
    """The same images in a folder, and as a data set of TFDS."""
    root = tmp_path_factory.mktemp("sources")
    splits = {"train": ["dark"] * 15 + ["light"] * 5, "test": ["dark", "light"]}
    examples = {split: [] for split in splits}
    for split, names in splits.items():
        for number, name in enumerate(names, 30 * (split == "test")):
            file = root / "folder" / split / name / f"{number}.png"
            file.parent.mkdir(parents=True, exist_ok=True)
            draw(name, number).save(file)
            examples[split].append({"image": file.read_bytes(), "label": name})
    features = {
        "image": tfds.features.Image(shape=(*SIZE[::-1], 1)),
        "label": tfds.features.ClassLabel(names=["dark", "light"]),
    }
    prepared_sets.prepare(root, "mnist", features, examples)
    return root


def make_task(source, root):
    model = jd.models.MLP(features=(2,))
    options = {"name": "tfds:mnist", "model": model, "batch_size": 5, "data_dir": root}
    if source == "folder":
        return jd.tasks.image_folder(root / "folder", workers=2, model=model, side=4, batch_size=5)
    if source == "photographs":
        return jd.tasks.photographs(2, **options, side=4, test="test")
    if source == "tfds_images":
        return jd.tasks.tfds_images(2, **options)
    return jd.tasks.mnist(2, batch_size=5, data_dir=root)


def train(task, folder, **options):
    algorithm = jd.all_reduce(optax.sgd(0.3))
    options = {"steps": 40, "workers": 2, "writers": (), **options}
    jd.train(jd.Experiment(algorithm=algorithm, task=task, **options), folder)
    return jd.load_model(folder)


@pytest.mark.parametrize("source", ["folder", "photographs", "tfds_images", "mnist"])
def test_a_task_counts_and_names_its_classes(source, sources):
    task = make_task(source, sources)
    assert task.read == [COUNTS, "test: 2 images of 2 classes: dark (1), light (1)"]
    assert task.metadata["classes"] == ["dark", "light"]


@pytest.mark.parametrize(("logits", "added"), [(2, []), (5, ["top_5_accuracy"])])
def test_photographs_have_a_top_5_accuracy_if_the_model_has_five_classes(logits, added, sources):
    model = jd.models.MLP(features=(logits,))
    options = {"name": "tfds:mnist", "test": "test", "data_dir": sources}
    task = jd.tasks.photographs(2, **options, model=model, classes=2, side=4, batch_size=5)
    batch = {"image": task.example, "label": np.zeros(1, np.int32)}
    params = jax.eval_shape(task.init, jax.random.key(0))
    measured = jax.eval_shape(task.evaluations["test"].measure, params, batch, None)
    assert [*measured["sums"]] == ["accuracy", *added]


@pytest.mark.slow
@pytest.mark.parametrize(
    "source", ["photographs", "tfds_images", pytest.param("mnist", marks=pytest.mark.essential)]
)
def test_a_run_prints_its_classes_and_its_model_predicts_files(source, sources, tmp_path, capsys):
    model = train(make_task(source, sources), tmp_path)
    assert COUNTS in "".join(capsys.readouterr())
    header, *rows = jd.tasks.predict_file(model, sources / "folder" / "test").table()
    assert [row[1] for row in rows] == ["dark", "light"]
    assert {len(row) for row in rows} == {len(header)}  # The MLP of MNIST has ten outputs.


@pytest.mark.slow
def test_files_of_digits_get_the_predictions_of_their_arrays(tmp_path):
    model = train(jd.tasks.digits(2), tmp_path / "run")
    images = jd.data.digits.load().test_images[:10]
    for number, image in enumerate(images):
        pixels = np.uint8(np.round(image[..., 0] * (255 / 16)))
        Image.fromarray(pixels).convert("RGB").save(tmp_path / f"{number}.png")
    (tmp_path / "damaged.png").write_text("")
    results = jd.tasks.predict_file(model, tmp_path)
    np.testing.assert_allclose(results.outputs[:10], model.predict(images), atol=1e-5)
    assert results.problems[10] == "cannot be decoded: it is empty"


def test_the_classes_of_many_photographs_are_counted_in_a_sample(sources, monkeypatch):
    monkeypatch.setattr(split_checks, "SAMPLED_EXAMPLES", 4)
    line = make_task("photographs", sources).read[0]
    assert line == "train: 20 images of 2 classes; in a sample of 4: dark (3), light (1)"


def test_of_a_thousand_classes_the_most_frequent_and_the_rarest_are_shown():
    labels = np.concatenate([np.arange(1, 1000), [7, 7]])
    line = describe_classes("train", labels, [f"n{i}" for i in range(1000)])
    assert line.startswith("train: 1,001 images of 1,000 classes: most often n7 (3), ")
    assert line.endswith("n0 (0)")
    assert len(line) < 200


@pytest.mark.slow
@pytest.mark.essential
def test_a_private_run_neither_prints_nor_stores_counts(sources, tmp_path, capsys):
    privacy = jd.DPSGD(epsilon=8, delta=1e-3, clip_norm=1, ledger="none")
    train(make_task("tfds_images", sources), tmp_path, steps=2, privacy=privacy)
    assert "dark (15)" not in "".join(capsys.readouterr())
    assert json.loads((tmp_path / "model" / "model.json").read_text())["read"] == []


def test_a_private_folder_names_its_classes_without_counts(sources):
    task = jd.tasks.image_folder(
        sources / "folder", classes=["dark", "light"], side=4, batch_size=2, private=True
    )
    assert task.read == ["2 classes: dark, light"]


def test_sites_of_a_public_data_set_declare_what_those_of_earlier_releases_did():
    assert describe_meaning(jd.tasks.digits(2)) == {}
