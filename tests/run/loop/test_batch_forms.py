"""A batch of any form that `jd.execute` takes is one that a run trains on, from a stream of the same form."""

import dataclasses
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from cases import sample
from jax import random

import jaxdist as jd

W = 2
X = np.random.default_rng(0).normal(size=(16, 3)).astype(np.float32)
LABELS = np.where(np.arange(16) % 2, 1, -100).astype(np.int32)


class Pair(NamedTuple):
    x: Any
    label: Any


# Examples, and how the loss reads the inputs out of a batch of them.
FORMS = {
    "array": (X, lambda batch: batch),
    "tuple": ((X, LABELS), lambda batch: batch[0]),
    "named tuple": (Pair(X, LABELS), lambda batch: batch.x),
    "nested": ({"in": {"x": X}, "mask": None}, lambda batch: batch["in"]["x"]),
    "labels that do not count": ({"x": X, "label": LABELS}, lambda batch: batch["x"]),
    "float64": (X.astype(np.float64), lambda batch: batch),
    "bfloat16": ({"x": X.astype(jnp.bfloat16)}, lambda batch: batch["x"].astype(jnp.float32)),
}


class WithKeys(NamedTuple):
    """A stream whose batches also hold a key for each worker."""

    workers: int = W

    def batch(self, step):
        return {"x": X.reshape(W, 8, 3), "key": random.split(random.key(step), W)}


def run_of(stream, inputs, **options):
    def loss(params, batch, key):
        return jnp.mean((inputs(batch) @ params - 1.0) ** 2), {}

    task = jd.tasks.Task(lambda key: jnp.zeros(3), loss, stream)
    return jd.Experiment(
        algorithm=jd.all_reduce(optax.sgd(0.1)),
        task=task,
        steps=2,
        workers=W,
        writers=(),
        **options,
    )


def loss_after(experiment, folder):
    return jd.train(experiment, folder, log=lambda line: None).last["loss"]


@pytest.mark.medium
@pytest.mark.parametrize("name", sample(FORMS, ["named tuple", "bfloat16"]))
def test_a_run_learns_the_same_from_examples_of_any_form(name, tmp_path):
    examples, inputs = FORMS[name]
    shards = jd.data.split.iid(16, W, seed=0)
    stream, plain = (
        jd.data.Stream(rows, shards, batch_size=4, seed=0) for rows in (examples, {"x": X})
    )
    assert jax.tree.structure(stream.batch(0)) == jax.tree.structure(examples)
    expected = loss_after(run_of(plain, lambda batch: batch["x"]), tmp_path / "plain")
    tolerance = 2e-2 if name == "bfloat16" else 1e-6
    for resident in (False, True):
        experiment = run_of(stream, inputs, resident=resident)
        loss = loss_after(experiment, tmp_path / str(resident))
        assert loss == pytest.approx(expected, rel=tolerance)


@pytest.mark.medium
def test_a_batch_may_hold_keys(tmp_path):
    assert loss_after(run_of(WithKeys(), lambda batch: batch["x"]), tmp_path) > 0


NO_ARRAYS = {
    "text": (np.full((W, 8), "a"), "has type <U1: expected numbers"),
    "object": (object(), r"is a object: .* write np\.asarray\("),
    "number": (1.0, r"is the float 1\.0: .* write np\.asarray\(rows\)"),
}


@pytest.mark.parametrize("name", NO_ARRAYS)
def test_a_leaf_that_is_no_array_of_numbers_is_rejected_with_a_suggested_fix(name):
    leaf, message = NO_ARRAYS[name]
    trainer = jd.execute(jd.all_reduce(optax.sgd(0.1)), lambda *_: (0.0, {}), workers=W)
    with pytest.raises(jd.Refused, match=message):
        trainer.step(trainer.init(jnp.zeros(3)), {"x": leaf})


@pytest.mark.slow
@pytest.mark.essential
def test_an_evaluation_takes_and_rejects_the_same_forms(tmp_path):
    def evaluated(examples, folder):
        def measure(params, batch, key):
            return (batch["x"] @ params).sum()

        made = jd.tasks.Evaluation(
            lambda: [examples], measure, lambda merged: {"sum": float(merged)}
        )
        experiment = run_of(WithKeys(), lambda batch: batch["x"])
        task = experiment.task._replace(evaluations={"test": made})
        return jd.train(dataclasses.replace(experiment, task=task), folder, log=lambda line: None)

    assert "test/sum" in evaluated({"x": X, "key": random.key(0), "no": None}, tmp_path / "a").last
    trainer = jd.execute(jd.all_reduce(optax.sgd(0.1)), lambda p, b, k: (0.0, {}), workers=W)
    state = trainer.init(jnp.zeros(3))
    for name in ("text", "object"):
        leaf, message = NO_ARRAYS[name]
        with pytest.raises(jd.Refused, match=message):
            evaluated({"x": leaf}, tmp_path / "b")
        with pytest.raises(jd.Refused, match=message):
            trainer.evaluate(state, lambda params, batch: params, {"x": leaf})
