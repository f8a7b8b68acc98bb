"""A run hands its model to the user's function, and its best checkpoint can be loaded."""

import dataclasses

import jax.numpy as jnp
import numpy as np
import optax
import pytest
from cases import sample

import jaxdist as jd
from jaxdist.storage.metric_records import stream_metrics

pytestmark = pytest.mark.usefixtures("standard_promotion")
X = np.ones(2, np.float32)


def experiment(steps, better="lower", **options):
    """After n steps the weight is 0 + 1 + ... + (n - 1), which is best at 6."""

    def distance(w, x):
        return {"distance": x * abs(w - 6) * (1 if better == "lower" else -1)}

    task = jd.tasks.Task(
        init=lambda key: jnp.zeros(()),
        loss_fn=lambda w, x, key, step: (-w * step, {}),
        stream=jd.data.Stream(X, [[0], [1]], batch_size=1, seed=0),
        evaluations={"test": jd.tasks.evaluation.mean(distance, X, better=better)},
    )
    return jd.Experiment(
        algorithm=jd.all_reduce(optax.sgd(1.0)),
        task=task,
        steps=steps,
        workers=2,
        evaluate_every=2,
        save_every=2,
        writers=(),
        **options,
    )


@pytest.mark.slow
@pytest.mark.essential
def test_a_callback_gets_the_model_every_n_steps_also_after_a_resume(tmp_path):
    seen = []
    callbacks = [
        jd.Callback(lambda *given: seen.append(given), 3),
        jd.Callback(lambda w, step: {"w": w}, 4),
    ]
    for steps in 3, 8:
        jd.train(experiment(steps, callbacks=callbacks), tmp_path, log=str)
    assert seen == [(3, 3), (15, 6)]
    assert {x["step"]: x["callback.w"] for x in stream_metrics(tmp_path) if "callback.w" in x} == {
        4: 6,
        8: 28,
    }
    with pytest.raises(jd.Refused, match=r"write one of the steps \[3, 6, 8\]"):
        jd.load_model(tmp_path, step="best")


@pytest.mark.medium
@pytest.mark.parametrize("better", sample(["lower", "higher"]))
def test_the_best_checkpoint_is_loaded(better, tmp_path):
    keep = jd.checkpoint.Keep(newest=3, best="test/distance")
    jd.train(experiment(6, better, keep=keep), tmp_path, log=str)
    best = jd.load_model(tmp_path, step="best")
    assert (best.step, best.params) == (4, 6)


@pytest.mark.slow
@pytest.mark.essential
@pytest.mark.filterwarnings("ignore:changed after step 4. the evaluations")
def test_scores_of_an_earlier_evaluation_do_not_compete(tmp_path):
    first, lines = experiment(4, keep=jd.checkpoint.Keep(newest=1, best="test/distance")), []
    jd.train(first, tmp_path, log=lines.append)
    farther = jd.tasks.evaluation.mean(
        lambda w, x: {"distance": 100 - w + 0 * x}, X, better="lower"
    )
    task = first.task._replace(evaluations={"test": farther})
    jd.train(
        dataclasses.replace(first, task=task, steps=8), tmp_path, resume="force", log=lines.append
    )
    assert jd.load_model(tmp_path, step="best").step == 8


def test_an_invalid_callback_is_rejected():
    for callback, message in [
        (print, "a list of jd"),
        (jd.Callback(abs, 1), "model, step"),
        (jd.Callback(print, 0), "every=0"),
    ]:
        with pytest.raises(jd.Refused, match=message):
            experiment(1, callbacks=[callback])


@pytest.mark.medium
def test_two_callbacks_cannot_share_the_name_of_a_metric(tmp_path):
    callbacks = [jd.Callback(lambda w, step: {"w": w}, 1)] * 2
    with pytest.raises(jd.Refused, match=r"callbacks\[1\] both return the metric 'callback.w'"):
        jd.train(experiment(1, callbacks=callbacks), tmp_path, log=str)


@pytest.mark.medium
def test_each_callback_is_called_at_its_own_steps(tmp_path):
    callbacks = [
        jd.Callback(lambda w, step: {"a/b": step}, 3),
        jd.Callback(lambda w, step: {"c": -step}, 2),
    ]
    jd.train(experiment(6, callbacks=callbacks), tmp_path, log=str)
    records = [*stream_metrics(tmp_path)]
    assert [x["callback.a.b"] for x in records if "callback.a.b" in x] == [3, 6]
    assert [x["callback.c"] for x in records if "callback.c" in x] == [-2, -4, -6]


@pytest.mark.medium
def test_a_callback_that_returns_a_model_is_told_how_to_change_one(tmp_path):
    callbacks = [jd.Callback(lambda w, step: [w], 2)]
    with pytest.raises(jd.Refused, match=r"^a callback returned a list: .*after_update="):
        jd.train(experiment(2, callbacks=callbacks), tmp_path, log=str)
