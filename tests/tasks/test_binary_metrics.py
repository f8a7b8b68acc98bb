"""Metrics of binary classifiers against their definitions, on scores with ties."""

import jax
import numpy as np
import pytest
from scipy.stats import ks_2samp
from sklearn import metrics as sklearn_metrics

import jaxdist as jd
from jaxdist.cli import printing
from jaxdist.tasks import binary_metrics


def sample(seed):
    """Logits on a coarse grid, so that many are equal, and labels that follow them in part."""
    draw = np.random.default_rng(seed)
    logits = np.round(draw.normal(size=50) * 2).astype(np.float32)
    return logits, (logits + 2 * draw.normal(size=50) > 0).astype(np.int32)


@pytest.mark.parametrize("seed", range(5))
def test_metrics_equal_their_definitions(seed):
    logits, labels = sample(seed)
    values = binary_metrics.of_logits(logits, labels, calibration_bins=7)
    good, bad = logits[labels == 1], logits[labels == 0]
    wins = (good[:, None] > bad) + 0.5 * (good[:, None] == bad)
    assert values["auc"] == pytest.approx(wins.mean())
    assert values["ks"] == pytest.approx(ks_2samp(good, bad).statistic)
    p = 1 / (1 + np.exp(-logits.astype(np.float64)))
    assert values["brier"] == pytest.approx(sklearn_metrics.brier_score_loss(labels, p))
    assert values["log_loss"] == pytest.approx(sklearn_metrics.log_loss(labels, p))
    error = 0.0
    for k in range(7):
        members = (p >= k / 7) & (p < (k + 1) / 7)
        if members.any():
            error += members.mean() * abs(p[members].mean() - labels[members].mean())
    assert values["calibration_error"] == pytest.approx(error)


def test_a_probability_of_one_is_in_the_last_bin():
    assert binary_metrics.calibration_error(np.ones(4), np.array([1, 1, 1, 0])) == 0.25


@pytest.mark.parametrize(
    ("logits", "labels"), [([0.1, 0.2], [1, 1]), ([], []), ([np.nan, 0.3], [0, 1])]
)
def test_ranks_without_two_classes_or_with_lost_scores_are_undefined(logits, labels):
    values = binary_metrics.of_logits(np.array(logits), np.array(labels, int))
    assert np.isnan([values["auc"], values["ks"]]).all()


def logit(params, batch):
    return batch["x"] @ params


def task(per_worker):
    """Four workers with 20, 20, 20 and 5 examples, the rest padding; the last has one class only."""
    draw = np.random.default_rng(1)
    x = draw.normal(size=(65, 3)).astype(np.float32)
    label = (x[:, 0] + draw.normal(size=65) > 0).astype(np.int32)
    label[60:] = 1
    test = {"x": x, "label": label}
    padded = jd.data.deal(test, [20, 20, 20, 5]) if per_worker else test
    made = jd.tasks.evaluation.binary(
        logit,
        padded,
        mask="weight" if per_worker else None,
        per_worker=per_worker,
        batch_size=7,
    )
    return test, made


def merged(made, params, *, per_worker):
    """All rows of an evaluation, as a run merges them."""
    measure = jax.vmap(made.measure, (None, 0, None)) if per_worker else made.measure
    parts = [jax.device_get(measure(params, batch, None)) for batch in made.batches()]
    return jax.tree.map(lambda *x: np.concatenate(x, int(per_worker)), *parts)


def test_the_batch_size_does_not_matter():
    params = np.float32([1, 0.5, 0])
    test, made = task(per_worker=False)
    expected = binary_metrics.of_logits(test["x"] @ params, test["label"])
    assert made.compute(merged(made, params, per_worker=False)) == pytest.approx(expected, rel=1e-5)


def test_every_worker_has_an_auc_and_padding_does_not_count():
    params = np.float32([1, 0.5, 0])
    test, made = task(per_worker=True)
    rows = jax.tree.map(np.ravel, merged(made, params, per_worker=True))
    values = made.compute(rows)
    scores = test["x"] @ params
    for w in range(3):
        part = slice(20 * w, 20 * w + 20)
        expected = sklearn_metrics.roc_auc_score(test["label"][part], scores[part])
        assert values[f"auc_worker_{w}"] == pytest.approx(expected)
    assert np.isnan(values["auc_worker_3"])
    whole = binary_metrics.of_logits(scores, test["label"])
    assert {name: values[name] for name in whole} == pytest.approx(whole, rel=1e-5)


def test_named_workers_have_their_names_in_the_results(capsys):
    x = np.ones((2, 3, 2), np.float32)
    test = {"x": x, "label": np.array([[0, 1, 1], [0, 0, 1]])}
    branches = ["branch_north", "branch_south"]
    made = jd.tasks.evaluation.binary(logit, test, per_worker=True, worker_names=branches)
    rows = jax.tree.map(np.ravel, merged(made, np.ones(2, np.float32), per_worker=True))
    values = made.compute(rows)
    assert {*values} - {*binary_metrics.BETTER} == {"auc_branch_north", "auc_branch_south"}
    printing.rows({f"test/{name}": value for name, value in values.items()})
    printed = capsys.readouterr().out
    assert "test auc branch_north   0.5000\n" in printed
    assert "test calibration error  " in printed
    for names in (["a"], ["a", "a"], ["a", "b/c"], ["a", 1]):
        with pytest.raises(jd.Refused, match="a different name"):
            jd.tasks.evaluation.binary(logit, test, per_worker=True, worker_names=names)


def test_an_invalid_binary_classifier_is_rejected():
    test = {"x": np.ones((3, 2), np.float32), "label": np.array([0, 1, 2])}
    with pytest.raises(jd.Refused, match=r"labels \[0 1 2\]: expected 0 and 1"):
        jd.tasks.evaluation.binary(logit, test)
    made = jd.tasks.evaluation.binary(logit, {**test, "label": np.array([0, 1, 1])})
    with pytest.raises(jd.Refused, match=r"returned shape \(3, 2\): expected one logit"):
        made.measure(np.ones((2, 2), np.float32), *made.batches(), None)
    with pytest.raises(jd.Refused, match="calibration_bins=0"):
        jd.tasks.evaluation.binary(logit, test, calibration_bins=0)
