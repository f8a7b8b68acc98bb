"""An evaluation gives the same metrics from a loader as from arrays, and notices hidden labels in both."""

import grain
import jax
import numpy as np
import optax
import pytest
import runs

import jaxdist as jd
from jaxdist.tasks import evaluation

SCORES = np.random.default_rng(0).normal(size=(23, 2)).astype(np.float32)
LABELS = np.arange(23) % 2


def make_loader(labels=LABELS):
    return grain.MapDataset.source(list(zip(SCORES, labels, strict=True))).batch(10)


def get_scores(params, batch):
    return batch[0]


@pytest.mark.medium
def test_a_loader_with_a_short_last_batch_gives_the_metrics_of_all_examples(tmp_path):
    loader = make_loader()
    evaluations = {
        "classes": evaluation.accuracy(get_scores, loader, label=1),
        "binary": evaluation.binary(lambda params, batch: batch[0][:, 0], loader, label=1),
        "mean": evaluation.mean(lambda params, batch: {"score": batch[0][:, 0]}, loader, weight=1),
    }
    task = jd.tasks.digits(4)._replace(evaluations=evaluations)
    jd.train(
        jd.Experiment(algorithm=jd.all_reduce(optax.sgd(0.1)), task=task, steps=1, workers=4),
        tmp_path,
    )

    metrics = runs.lines(tmp_path)[-1]
    positives = SCORES[LABELS == 1, 0]
    negatives = SCORES[LABELS == 0, 0]
    assert metrics["classes/accuracy"] == pytest.approx(np.mean(SCORES.argmax(1) == LABELS))
    assert metrics["binary/auc"] == pytest.approx(np.mean(positives[:, None] > negatives))
    assert metrics["mean/score"] == pytest.approx(positives.mean())


def test_what_cannot_be_evaluated_is_rejected_with_a_fix():
    with pytest.raises(jd.Refused, match="label=1 for"):
        next(evaluation.accuracy(get_scores, make_loader()).batches())
    with pytest.raises(jd.Refused, match="loader forms the batches"):
        evaluation.accuracy(get_scores, make_loader(), label=1, batch_size=4)
    with pytest.raises(jd.Refused, match="only once"):
        evaluation.batched(iter([SCORES]))
    with pytest.raises(jd.Refused, match="never ends"):
        evaluation.batched(jd.data.Stream(SCORES, [np.arange(23)], batch_size=2, seed=0))
    with pytest.raises(jd.Refused, match="expected 0 and 1"):
        list(evaluation.binary(get_scores, make_loader(-LABELS), label=1).batches())


def compute_accuracy(examples, **options):
    accuracy = evaluation.accuracy(get_scores, examples, label=1, **options)
    sums = [accuracy.measure(None, batch, None) for batch in accuracy.batches()]
    return accuracy.compute(jax.tree.map(lambda *x: np.sum(x), *sums))["accuracy"]


@pytest.mark.parametrize("hidden", [1, 20])
def test_examples_with_hidden_labels_are_left_out(hidden):
    labels = np.where(np.arange(23) < hidden, -1, SCORES.argmax(1)).astype(np.int32)
    for examples in ((SCORES, labels), make_loader(labels)):
        with pytest.warns(jd.ResultWarning, match="negative labels.* are left out"):
            assert compute_accuracy(examples) == 1
    assert compute_accuracy((SCORES, labels, labels >= 0), weight=2) == 1
    with pytest.raises(jd.Refused, match="give them the weight 0"):
        compute_accuracy((SCORES[None], labels[None]), per_worker=True)


def test_examples_without_any_label_are_rejected():
    labels = np.full(23, -1)
    for examples in ((SCORES, labels), make_loader(labels)):
        with pytest.raises(jd.Refused, match="all labels .* are negative"):
            compute_accuracy(examples)


@pytest.mark.parametrize("is_loader", [False, True])
def test_a_label_without_a_logit_gets_a_warning(is_loader):
    labels = np.append(LABELS[:-1], SCORES.shape[1])
    accuracy = evaluation.accuracy(
        get_scores, make_loader(labels) if is_loader else (SCORES, labels), label=1
    )
    with pytest.warns(jd.ResultWarning, match=f"the label {SCORES.shape[1]} and only"):
        [accuracy.measure(None, batch, None) for batch in accuracy.batches()]


def test_the_name_that_transformers_gives_the_labels_is_suggested():
    with pytest.raises(jd.Refused, match='write label="labels"'):
        evaluation.accuracy(get_scores, {"x": SCORES, "labels": LABELS})
