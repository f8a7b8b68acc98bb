"""Sentiment: rated sentences of several sources, own tables, and what a trained model says of new texts."""

import json
import re
from functools import partial
from itertools import product
from types import SimpleNamespace

import jax
import numpy as np
import pytest
import runs
from stand_ins import prepared_sets, rated_archive, small_gpt

import jaxdist as jd
from jaxdist.cli import main
from jaxdist.tasks.language_modeling.text_hashes import hashed
from jaxdist.tasks.sentiment_analysis import rated_texts

KEY = jax.random.key(0)
REVIEWS = {
    "review": [f"{word} film {i}" for i in range(30) for word in ("Great", "Dull")],
    "stars": [5, 1] * 30,
    "mood": ["happy", "sad"] * 30,
    "shop": ["north"] * 20 + ["south"] * 40,
}


@pytest.fixture(scope="module")
def archive(tmp_path_factory):
    return rated_archive.write(tmp_path_factory.mktemp("downloaded"))


def evaluated(task, predict):
    """The metrics of the task's evaluation for some predictions, `predict(batch)`."""
    test = task.evaluations["test"]
    (batch,) = test.batches()
    flat = {
        name: x.reshape(-1, *x.shape[2:]) if test.per_worker else x for name, x in batch.items()
    }
    merged = {**flat, "predicted": predict(flat)}
    return test.compute(merged)


def test_sentences_are_held_out_by_document_and_sources_stay_apart(archive, monkeypatch):
    monkeypatch.chdir(archive.parent)  # where `pip download` has put it
    texts = rated_texts.vader()
    assert texts.names == ("tweets", "films", "products", "news")
    assert np.bincount(texts.source).tolist() == [40] * 4
    assert (np.bincount(texts.source[texts.test]) > 4).all()
    assert {*texts.targets.tolist()} == {*rated_archive.WORDS.values()}
    # Each review has eight sentences.
    products = texts.test[texts.source == 2].reshape(5, 8)
    assert (products.all(1) | ~products.any(1)).all()
    task = jd.tasks.sentiment(archive)
    batch = task.stream.batch(0)
    assert (batch["text"].shape, batch["label"].shape) == ((4, 32, 64), (4, 32))
    alone = jd.tasks.sentiment(archive, only=["news"])
    assert [len(shard) for shard in alone.stream.shards] == [32]


def test_metrics_compare_with_the_labels_for_all_and_for_each_source(archive):
    task = jd.tasks.sentiment(archive)
    right = evaluated(task, lambda batch: batch["label"] / 2)
    assert right == pytest.approx(
        {
            f"{metric}{source}": 1.0
            for metric in ("correlation", "accuracy")
            for source in ("", "_tweets", "_films", "_products", "_news")
        }
    )
    wrong_on_news = evaluated(
        task, lambda batch: np.where(batch["source"] == 3, -1, 1) * batch["label"]
    )
    assert wrong_on_news["accuracy_news"] == 0.0
    assert wrong_on_news["correlation_news"] == pytest.approx(-1.0)
    assert wrong_on_news["accuracy"] == pytest.approx(0.75, abs=0.05)


@pytest.mark.medium
@pytest.mark.parametrize(("label", "expected"), [("stars", 5.0), ("mood", "happy")])
def test_new_reviews_are_judged_by_what_was_learned_from_own_ones(label, expected):
    task = jd.tasks.sentiment(REVIEWS, text="review", label=label, by="shop", length=8)
    assert task.metadata["workers"] == ["north", "south"]
    # Only two words count. "Great film" has two and a pair; "happy" is the first of two classes.
    width, (good, bad) = 3**0.5, hashed(["great", "dull"], buckets=1 << 17, length=1)[:, 0]
    solved = jax.tree.map(lambda x: np.zeros(x.shape, x.dtype), jax.eval_shape(task.init, KEY))
    solved["embedding"][[good, bad], 0] = (width, -width) if label == "stars" else (-width, width)
    solved["Dense_0"]["kernel"][0] = 1
    metadata = json.loads(json.dumps(task.metadata))
    model = SimpleNamespace(metadata=metadata, predict=partial(task.predict, solved))
    (judged,) = jd.tasks.rate_texts(model, ["great film"])
    assert judged[label] == (pytest.approx(expected, abs=0.3) if label == "stars" else expected)
    predicted = evaluated(task, lambda batch: np.asarray(task.predict(solved, batch["text"])))
    assert predicted["accuracy_south"] == 1.0
    batch = jax.tree.map(lambda x: x[0], task.stream.batch(0))
    zeros = jax.tree.map(np.zeros_like, solved)
    assert task.loss_fn(solved, batch, None)[0] < 0.8 * task.loss_fn(zeros, batch, None)[0]


@pytest.mark.medium
def test_options_named_in_messages_are_options_of_the_config(tmp_path, capsys, standard_promotion):
    file = tmp_path / "reviews.csv"
    rows = [f"Séjour {x}{y} à Genève;{i}" for i, (x, y) in enumerate(product("abcdefg", repeat=2))]
    file.write_text("\n".join(["text;label", *rows, "Nul;unrated"]), "cp1252")
    given = ["check", str(runs.CONFIGS / "sentiment.py"), "--file", str(file)]
    for _ in range(3):
        if main.main(given) == 0:
            break
        given += re.search(
            r"(?:write|such as) (--[\w-]+) ([\w-]+)", capsys.readouterr().err
        ).groups()
    assert given[-4:] == ["--encoding", "cp1252", "--missing", "unrated"]
    printed = capsys.readouterr().out
    assert "label: predicted, numbers, mean" in printed
    assert "rows without it are left out: 1 (unrated)" in printed


@pytest.mark.slow
def test_a_pretrained_model_gets_a_new_layer_and_may_stay_as_it_is(tmp_path, archive):
    small_gpt.write(tmp_path)
    task = jd.tasks.sentiment(
        archive, pretrained=tmp_path / "model", layers="last", length=16, batch_size=4
    )
    params = task.init(KEY)
    assert task.frozen == ("gpt",)
    # The new layer is zero: every text has the mean rating.
    mean = task.metadata["label"]["mean"]
    np.testing.assert_allclose(task.predict(params, task.example), [mean], rtol=1e-6)
    batch = jax.tree.map(lambda x: x[0], task.stream.batch(0))
    slopes = jax.grad(lambda params: task.loss_fn(params, batch, None)[0])(params)
    assert np.abs(slopes["head"]["kernel"]).max() > 0


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"file": None}, "pip download --no-deps --no-binary :all: vaderSentiment"),
        ({"file": "other.tar.gz"}, "not the source distribution of vaderSentiment"),
        ({"file": REVIEWS}, "has no column 'text'"),
        ({"file": REVIEWS, "text": "review", "label": "star"}, "write 'stars'"),
        ({"file": REVIEWS, "text": "review", "label": "review"}, "different values"),
        (
            {"file": REVIEWS, "text": "review", "label": "mood", "by": "shop", "workers": 3},
            "expected 2, one for each source",
        ),
        (
            {"file": REVIEWS, "text": "review", "label": "mood", "by": "shop", "only": ["east"]},
            "expected some of north, south",
        ),
        ({"layers": "last"}, "with a pretrained model"),
    ],
)
def test_unreadable_input_gives_a_one_line_error(tmp_path, monkeypatch, options, message):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "other.tar.gz").write_bytes(b"no archive")
    with pytest.raises(jd.Refused, match=message) as refused:
        jd.tasks.sentiment(**options)
    assert "\n" not in str(refused.value)


@pytest.mark.slow
def test_a_set_of_tfds_keeps_its_test_split(tmp_path):
    prepared_sets.write_reviews(tmp_path)
    task = jd.tasks.sentiment("tfds:imdb_reviews", data_dir=tmp_path, workers=2, batch_size=4)
    assert task.metadata["label"]["classes"] == ["negative", "positive"]
    assert [len(shard) for shard in task.stream.shards] == [20, 20]
    right = evaluated(task, lambda batch: 2.0 * batch["label"] - 1)
    assert right == {"accuracy": 1.0}
    (batch,) = task.evaluations["test"].batches()
    assert batch["label"].tolist() == [0, 1] * 4
