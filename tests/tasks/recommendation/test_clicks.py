"""Clicks: labels that follow the probabilities they were drawn from, and a task that learns them."""

import jax
import numpy as np
import optax
import pytest

import jaxdist as jd
from jaxdist.tasks import binary_metrics


def test_clicks_are_as_frequent_as_their_probabilities_say():
    made = jd.data.clicks.synthetic()
    truth = binary_metrics.of_logits(made.test_logits, made.test_labels)
    assert truth["calibration_error"] < 0.02
    assert truth["auc"] == pytest.approx(0.808, abs=5e-4), (
        "the docstring of jd.tasks.clicks says so"
    )
    assert truth["log_loss"] == pytest.approx(0.489, abs=5e-4)
    assert (made.train_category.max(0) < jd.data.clicks.ROWS).all()


@pytest.mark.parametrize("numbers", [{"train": 0}, {"rows": ()}, {"rows": (5, 0)}])
def test_impossible_numbers_are_rejected(numbers):
    with pytest.raises(jd.Refused, match="expected positive numbers"):
        jd.data.clicks.synthetic(**{"train": 10, "test": 10, **numbers})


def test_tables_smaller_than_the_data_are_rejected():
    with pytest.raises(jd.Refused, match=r"rows=jd\.data\.clicks\.ROWS"):
        jd.tasks.clicks(2, model=jd.models.DLRM(rows=(3,) * 26))


@pytest.mark.slow
def test_the_model_learns_more_than_the_numbers_tell(standard_promotion):
    """A logistic regression of the numbers has an AUC of 0.662."""
    task = jd.tasks.clicks(2, batch_size=256)
    optimizer = optax.adagrad(0.02, initial_accumulator_value=0.0)
    trainer = jd.execute(jd.all_reduce(optimizer), task.loss_fn, workers=2)
    state = trainer.init(jax.jit(task.init)(jax.random.key(0)))
    state, _ = trainer.steps(state, task.stream.batches(0, 60))
    test, _ = next(iter(task.evaluations["test"].batches()))
    scores = jax.jit(task.predict)(trainer.readout(state), test)
    assert binary_metrics.auc(np.asarray(scores), test["label"]) > 0.68
