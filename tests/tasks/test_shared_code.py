"""The tasks that do not classify images also take any model, notice splits, and name their classes."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import tensorflow_datasets as tfds
from flax import linen as nn
from flax import nnx
from stand_ins import prepared_sets

import jaxdist as jd
from jaxdist.tasks.machine_translation import parallel_texts
from jaxdist.tasks.object_detection.detector import Maps
from jaxdist.tasks.sentiment_analysis import rated_texts


class Layer(nnx.Module):
    """A linear layer with batch norm and dropout, between two functions."""

    def __init__(self, inputs, outputs, before=lambda x, *others: x, after=lambda x: x):
        rngs = nnx.Rngs(0)
        self.before = before
        self.norm = nnx.BatchNorm(inputs, rngs=rngs)
        self.dropout = nnx.Dropout(0.1, rngs=rngs)
        self.linear = nnx.Linear(inputs, outputs, rngs=rngs)
        self.after = after

    def __call__(self, *inputs):
        return self.after(self.linear(self.dropout(self.norm(self.before(*inputs)))))


def to_maps(x):
    return Maps(x[..., :10], jax.nn.sigmoid(x[..., 10:]))


def make_detection(folder):
    model = Layer(1, 14, lambda x: x[:, ::4, ::4], to_maps)
    return jd.tasks.detection(workers=2, model=model, batch_size=2, test_pictures=2)


def make_speech(folder):
    prepared_sets.write_sounds(folder / "sounds")
    recordings = jd.data.sounds.load(folder / "sounds")
    return jd.tasks.speech(recordings, workers=2, model=Layer(160, 6), seconds=2, batch_size=1)


def make_diffusion(folder):
    return jd.tasks.generation(2, network=Layer(1, 1), batch_size=2)


def make_gan(folder):
    generator = Layer(64, 64, after=lambda x: jnp.tanh(x).reshape(-1, 8, 8, 1))
    critic = Layer(1, 1, after=lambda x: x.mean((1, 2, 3)))
    return jd.tasks.generation(2, model="gan", network=(generator, critic), batch_size=2)


@pytest.mark.slow
@pytest.mark.parametrize("make_task", [make_detection, make_speech, make_diffusion, make_gan])
def test_a_task_trains_and_exports_an_nnx_module(make_task, tmp_path, standard_promotion):
    task = make_task(tmp_path)
    algorithm = jd.all_reduce(optax.sgd(0.01))
    experiment = jd.Experiment(algorithm=algorithm, task=task, steps=2, workers=2, writers=())
    with jax.numpy_rank_promotion("allow"):
        jd.train(experiment, tmp_path / "run", verbose=False)
    model = jd.load_model(tmp_path / "run")

    means = [x for path, x in jax.tree.leaves_with_path(model.params) if "'mean'" in str(path)]
    assert any(np.any(mean) for mean in means)
    assert all(np.isfinite(x).all() for x in jax.tree.leaves(model.predict(task.example)))
    assert any((tmp_path / "run" / "samples").iterdir())


class NormalizedDetector(nn.Module):
    @nn.compact
    def __call__(self, x, train):
        return to_maps(nn.Dense(14)(nn.BatchNorm(not train)(x[:, ::4, ::4])))


@pytest.mark.medium
def test_a_detector_updates_its_statistics():
    def list_metrics(task):
        params = jax.eval_shape(task.init, jax.random.key(0))
        batch = jax.tree.map(lambda x: x[0], task.stream.batch(0))
        return set(jax.eval_shape(task.loss_fn, params, batch, jax.random.key(0))[1])

    task = jd.tasks.detection(model=NormalizedDetector(), batch_size=1, test_pictures=1)
    assert task.read[0].startswith("train: 1,437 digits of 10 classes: 0 (142), ")
    assert "batch_stats" in list_metrics(task)


def test_recordings_of_a_test_folder_are_not_trained_on(tmp_path):
    for name in ("train-clean-100", "test-clean"):
        prepared_sets.write_sounds(tmp_path / name, count=2)
    with pytest.warns(jd.ResultWarning, match="not trained on: test-clean;"):
        assert {x.parent.name for x in jd.data.sounds.load(tmp_path).files} == {"train-clean-100"}


def test_recordings_of_a_test_table_are_not_trained_on_although_another_table_has_them(tmp_path):
    tables = {"train": "a", "test": "b", "validated": "abc"}
    for name, clips in tables.items():
        rows = [f"{clip}.wav\tsay {clip}" for clip in clips]
        (tmp_path / f"{name}.tsv").write_text("\n".join(["path\tsentence", *rows]))
    for clip in "abc":
        (tmp_path / f"{clip}.wav").touch()
    with pytest.warns(jd.ResultWarning, match="not trained on: test.tsv;"):
        assert jd.data.sounds.load(tmp_path).texts == ["say a", "say c"]


def test_translations_of_a_test_file_are_not_trained_on(tmp_path):
    for name in ("train.en", "train.de", "test.en", "test.de"):
        (tmp_path / name).write_text(name)
    for files in (tmp_path, sorted(tmp_path.iterdir())):
        with pytest.warns(jd.ResultWarning, match="not trained on: test.de, test.en;"):
            assert [*parallel_texts.load(files, ["de"]).translations["de"]] == ["train.en"]

    (tmp_path / "tables").mkdir()
    for name in ("train.tsv", "test.tsv"):
        prepared_sets.write_translations(tmp_path / "tables" / name)
    with pytest.warns(jd.ResultWarning, match="not trained on: test.tsv;"):
        parallel_texts.load(tmp_path / "tables", ["de"])


@pytest.mark.medium
def test_texts_of_tfds_have_the_names_of_their_classes(tmp_path):
    features = {
        "label": tfds.features.ClassLabel(names=["ham", "spam"]),
        "text": tfds.features.Text(),
    }
    examples = [{"label": i % 2, "text": f"mail {i}"} for i in range(7)]
    prepared_sets.write_texts(
        tmp_path, "mails", features, {"train": examples[:5], "test": examples[5:]}
    )
    texts = rated_texts.prepared("tfds:mails", data_dir=tmp_path)
    assert texts.label.classes == ("ham", "spam")
    assert texts.read[0] == "train: 5 texts of 2 classes: ham (3), spam (2)"
