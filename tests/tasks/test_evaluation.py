"""Evaluations of the usual kind: exact means of a number an example, whatever the batches."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jaxdist import errors, tasks

DRAW = np.random.default_rng(0)
EXAMPLES = {
    "x": DRAW.normal(size=(23, 3)).astype(np.float32),
    "label": DRAW.integers(0, 3, 23).astype(np.int32),
    "weight": DRAW.integers(0, 2, 23).astype(np.float32),
}
PARAMS = DRAW.normal(size=(3, 3)).astype(np.float32)


def logits(params, batch):
    return batch["x"] @ params


def per_example(params, batch):
    right = logits(params, batch).argmax(-1) == batch["label"]
    return {"right": right, "margin": logits(params, batch).max(-1)}


def whole(evaluation, params):
    """All of an evaluation, by hand: parts added up, then computed."""
    parts = [
        jax.device_get(jax.jit(evaluation.measure)(params, batch, None))
        for batch in evaluation.batches()
    ]
    return evaluation.compute(jax.tree.map(lambda *x: np.sum(np.stack(x), 0), *parts))


@pytest.mark.parametrize("batch_size", [None, 1, 5, 23, 100])
@pytest.mark.parametrize("weight", [None, "weight"])
def test_a_mean_does_not_depend_on_the_batch_size(batch_size, weight):
    made = tasks.evaluation.mean(per_example, EXAMPLES, batch_size=batch_size, weight=weight)
    values = per_example(PARAMS, EXAMPLES)
    weights = None if weight is None else EXAMPLES[weight]
    expected = {name: np.average(value, weights=weights) for name, value in values.items()}
    assert whole(made, PARAMS) == pytest.approx(expected, rel=1e-5)
    sizes = [len(batch["x"]) for batch in made.batches()]
    assert sum(sizes) == 23
    assert len(sizes) == -(-23 // (batch_size or 23))


@pytest.mark.parametrize("weight", [None, "weight"])
def test_accuracy_is_how_many_labels_are_guessed(weight):
    made = tasks.evaluation.accuracy(logits, EXAMPLES, batch_size=4, weight=weight)
    right = (EXAMPLES["x"] @ PARAMS).argmax(-1) == EXAMPLES["label"]
    expected = np.average(right, weights=None if weight is None else EXAMPLES[weight])
    assert whole(made, PARAMS) == {"accuracy": pytest.approx(expected)}
    assert made.better == "higher"


def test_half_precision_values_are_added_up_in_float32():
    ones = np.ones((5000, 1), np.float32)
    made = tasks.evaluation.mean(lambda p, b: {"one": b[:, 0].astype(jnp.bfloat16)}, ones)
    assert whole(made, PARAMS) == {"one": 1.0}


def test_large_integers_do_not_overflow():
    made = tasks.evaluation.mean(lambda p, b: {"size": b}, np.full(60_000, 50_000, np.int32))
    assert whole(made, PARAMS) == {"size": pytest.approx(50_000)}


def test_weights_in_half_precision_lose_no_terms():
    examples = {"size": np.ones(5000, np.int32), "weight": jnp.ones(5000, jnp.bfloat16)}
    made = tasks.evaluation.mean(lambda p, b: {"size": b["size"]}, examples, weight="weight")
    assert whole(made, PARAMS) == {"size": 1.0}


def test_an_example_without_weight_may_have_any_value():
    examples = {"x": np.float32([1, np.nan, np.inf, 3]), "weight": np.float32([1, 0, 0, 1])}
    made = tasks.evaluation.mean(lambda p, b: {"x": b["x"]}, examples, weight="weight")
    assert whole(made, PARAMS) == {"x": 2.0}


def test_examples_without_weight_have_no_mean():
    made = tasks.evaluation.mean(
        per_example, {**EXAMPLES, "weight": np.zeros(23, np.float32)}, weight="weight"
    )
    assert np.isnan(whole(made, PARAMS)["right"])


def test_examples_that_cannot_be_batched_are_rejected():
    for examples, size, message in (
        ({"x": np.ones(3), "y": np.ones(4)}, None, "the same number of examples"),
        ({}, None, "one or more arrays"),
        ({"x": np.ones((0, 2))}, None, "(0, 2)"),
        ({"x": np.float32(1)}, None, "()"),
        (EXAMPLES, 0, "batch_size=0"),
        (EXAMPLES, 2.0, "batch_size=2.0"),
    ):
        with pytest.raises(errors.Refused) as raised:
            tasks.evaluation.mean(per_example, examples, batch_size=size)
        assert message in str(raised.value)


@pytest.mark.parametrize("name", ["accuracy", "binary"])
def test_examples_without_their_names_are_rejected(name):
    evaluation, label = getattr(tasks.evaluation, name), EXAMPLES["label"]
    for examples in ((EXAMPLES["x"], label), {"x": EXAMPLES["x"], "y": label}):
        with pytest.raises(errors.Refused, match=r"a dict of .* with 'label'; write \{\"x\": "):
            evaluation(logits, examples)
    with pytest.raises(errors.Refused, match="'label' and 'size'"):
        evaluation(logits, EXAMPLES, **{"accuracy": {"weight": "size"}}.get(name, {"mask": "size"}))
    with pytest.raises(errors.Refused, match=r"evaluation\.mean have the keys .* with 'size'"):
        tasks.evaluation.mean(per_example, EXAMPLES, weight="size")


def test_a_metric_that_is_not_one_number_per_example_is_rejected():
    made = tasks.evaluation.mean(lambda p, b: {"all": b["x"]}, EXAMPLES)
    with pytest.raises(errors.Refused, match=r"'all' .* has shape \(23, 3\)"):
        made.measure(PARAMS, EXAMPLES, None)


def test_top_5_accuracy_equals_that_of_numpy():
    draw = np.random.default_rng(0)
    examples = {
        "x": draw.normal(size=(50, 20)).astype(np.float32),
        "label": draw.integers(0, 20, 50, np.int32),
    }
    made = tasks.evaluation.accuracy(lambda p, b: b["x"], examples, top=5, batch_size=20)
    largest = np.argsort(examples["x"])[:, ::-1][:, :5] == examples["label"][:, None]
    assert whole(made, PARAMS) == {
        "accuracy": largest[:, 0].mean(),
        "top_5_accuracy": largest.any(1).mean(),
    }


@pytest.mark.parametrize("top", [0, 4, 2.0])
def test_a_top_that_is_no_number_of_classes_is_rejected(top):
    made = tasks.evaluation.accuracy(
        lambda p, b: b["x"], {"x": EXAMPLES["x"], "label": np.zeros(23, np.int32)}, top=top
    )
    with pytest.raises(errors.Refused, match=r"expected 1 to 3, .* write top=1$"):
        made.measure(PARAMS, {"x": EXAMPLES["x"], "label": np.zeros(23, np.int32)}, None)


def test_an_example_with_a_nan_logit_is_wrong():
    logits = np.float32([[np.nan] * 3, [np.nan, 0, 0], [1, -np.inf, 0], [1, 2, 0]])
    examples = {"x": logits, "label": np.zeros(4, np.int32)}
    evaluation = tasks.evaluation.accuracy(lambda params, batch: batch["x"], examples, top=2)
    sums = evaluation.measure(None, *evaluation.batches(), None)
    assert evaluation.compute(sums) == {"accuracy": 0.25, "top_2_accuracy": 0.5}
