"""A run on a table says whether its model is good."""

import re

import jax
import numpy as np
import optax
import pytest
from sklearn import metrics

import jaxdist as jd
from jaxdist.cli.main import main
from jaxdist.tasks.tables import Label, quality

X = np.random.default_rng(0).normal(size=(3, 600))


def reported(folder, label, steps=150, **options):
    task = jd.tasks.table(
        {"a": X[0], "b": X[1], "noise": X[2], "y": label}, label="y", workers=2, **options
    )
    made = jd.Experiment(
        algorithm=jd.all_reduce(optax.adam(0.05)), task=task, steps=steps, workers=2, writers=()
    )
    lines = []
    last = jd.train(made, folder, log=lines.append).last
    assert (folder / "quality/text.txt").read_text() in "\n".join(lines) + "\n"
    return (folder / "quality/text.txt").read_text(), last


@pytest.mark.slow
def test_a_hidden_layer_is_better_than_the_pooled_linear_model_where_it_is_needed(
    tmp_path, standard_promotion
):
    text, last = reported(tmp_path / "wide", X[0] * X[1] > 0, hidden=(16,))
    assert "better than the most frequent class, and better than one pooled linear model" in text
    assert float(text.splitlines()[1].split()[2]) == pytest.approx(last["test/auc"], abs=1e-3)
    assert text.splitlines()[-1].split(", ")[-1].startswith("noise")
    text, _ = reported(tmp_path / "linear", 3 * X[0] + X[2] / 2 + np.sin(9 * X[1]))
    assert "better than the mean, and not clearly different from one pooled linear model" in text
    assert (
        main(
            [
                "compare",
                str(tmp_path / "wide"),
                str(tmp_path / "linear"),
                "--workdir",
                str(tmp_path),
            ]
        )
        == 0
    )
    assert (tmp_path / "report.html").read_text().count('<img src="data:image/png') == 2


@pytest.mark.medium
def test_a_threshold_is_for_yes_even_if_no_is_the_rare_class(tmp_path, standard_promotion):
    text, _ = reported(tmp_path, X[0] > -1)
    pattern = r"threshold 0.5 for 'yes': finds \d+ of (\d+) 'yes', and \d+ of (\d+) 'no'"
    frequent, rare = map(int, re.search(pattern, text).groups())
    assert 0 < rare < frequent


@pytest.mark.slow
def test_class_weights_and_a_threshold_find_a_rare_class(tmp_path, standard_promotion):
    rare = X[0] + np.random.default_rng(1).normal(size=600) > 1.4

    def hits(**options):
        text, _ = reported(tmp_path / str(len(options)), rare, **options)
        return [
            int(line.split("finds ")[1].split()[0]) for line in text.splitlines() if "finds" in line
        ]

    (plain, by_threshold), (weighted, _) = hits(), hits(class_weights=True)
    assert plain < min(by_threshold, weighted)


def test_a_linear_model_starts_at_zero():
    task = jd.tasks.table({"a": X[0], "y": X[0] > 0}, label="y")
    assert not any(np.any(x) for x in jax.tree.leaves(task.init(jax.random.key(0))))


def test_metrics_and_confusion_are_those_of_scikit_learn():
    draw = np.random.default_rng(0)
    truth, predicted = draw.integers(3, size=200), draw.dirichlet(np.ones(3), 200)
    judged = quality.Quality(Label("y", (*"abc",)), truth, {quality.MODEL: predicted})
    assert judged.scores()[quality.MODEL] == pytest.approx(
        {
            "accuracy": metrics.accuracy_score(truth, predicted.argmax(1)),
            "log_loss": metrics.log_loss(truth, predicted),
        }
    )
    np.testing.assert_array_equal(
        judged.confusion()[1], metrics.confusion_matrix(truth, predicted.argmax(1))
    )


@pytest.mark.parametrize("rare", [0, 1])
def test_no_threshold_has_a_better_f1(rare):
    second = np.round(1 / (1 + np.exp(-X[0])), 2)
    truth = ((X[0] + X[1] > 1.5) if rare else (X[0] + X[1] > -1.5)).astype(int)

    def f1(threshold):
        hit, real = (second > threshold) == rare, truth == rare
        return 2 * (hit & real).sum() / (hit.sum() + real.sum())

    assert f1(quality.best_threshold(np.stack([1 - second, second], 1), truth)) == max(
        map(f1, np.arange(100) / 100 + 0.005)
    )
