"""A declared metric has the value of the whole batch, however that is split."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from cases import sample
from support.call_forms import in_every_form, in_every_form_with_workers

import jaxdist as jd
from jaxdist.run.experiment import trainer_of
from jaxdist.tasks.pooling import pooling_of

SGD = optax.sgd(0.0)
# The first four examples are masked, so some workers and microbatches have a mean of NaN.
X = -1 - np.random.default_rng(0).random((16, 3), np.float32)
MASK = np.arange(3) < np.int32([0, 0, 0, 0, 3, 1, 2, 2, 3, 3, 3, 1, 0, 1, 2, 3])[:, None]
BATCH = {"x": X, "mask": MASK}


def loss_fn(w, batch):
    x, mask = batch["x"], batch["mask"]
    return ((x - w) ** 2).mean(), {
        "plain": x.mean(),
        "tokens": jd.metrics.Sum(mask.sum()),
        "columns": jd.metrics.Sum(x.sum(0)),
        "nested": {"largest": jd.metrics.Max(x.max())},
        "masked": jd.metrics.Mean(x.mean(where=mask), weight=mask.sum()),
        "classes": jd.metrics.Rows(x.argmax(-1)),
    }


def assert_metrics_of(metrics, rows=slice(None)):
    x, mask = X[rows].astype(np.float64), MASK[rows]
    assert metrics["tokens"] == mask.sum()
    assert metrics["nested"]["largest"] == x.max().item()
    np.testing.assert_allclose(metrics["plain"], x.mean(), rtol=1e-6)
    np.testing.assert_allclose(metrics["columns"], x.sum(0), rtol=1e-6)
    np.testing.assert_allclose(metrics["masked"], x[mask].mean(), rtol=1e-6)
    np.testing.assert_array_equal(metrics["classes"][rows], x.argmax(-1))
    assert metrics["classes"].dtype.kind == metrics["tokens"].dtype.kind == "i"


def make_mesh(devices):
    return jax.sharding.Mesh(jax.devices()[:devices], ("worker",))


@pytest.mark.parametrize(
    "algorithm", [jd.all_reduce(SGD), jd.local_sgd(SGD, period=2)], ids=["mean", "local"]
)
@pytest.mark.parametrize(
    ("workers", "devices", "options"),
    [
        (1, None, {"spread_examples": True, "accumulate": 2}),
        (4, 4, {}),
        (4, 2, {"accumulate": 2}),
        (4, 2, {"reproducible": True}),
    ],
)
@in_every_form_with_workers
def test_a_step_reports_the_metrics_of_the_whole_batch(form, algorithm, workers, devices, options):
    mesh = devices and make_mesh(devices)
    trainer = form.execute(algorithm, loss_fn, workers=workers, mesh=mesh, **options)
    _, metrics = trainer.step(trainer.init(0.0), jd.data.shard_batch(BATCH, workers))
    assert_metrics_of(jax.device_get(metrics))


@pytest.mark.parametrize("reproducible", [False, True])
@in_every_form_with_workers
def test_a_scan_counts_only_the_workers_of_each_step(form, reproducible):
    algorithm = jd.downpour(SGD, clock=jd.clock.speeds([1.0, 0.5]))
    trainer = form.execute(algorithm, loss_fn, workers=2, reproducible=reproducible)
    batches = jax.tree.map(lambda x: np.stack([x, x]), jd.data.shard_batch(BATCH, 2))
    _, metrics = trainer.steps(trainer.init(0.0), batches)
    assert_metrics_of(jax.tree.map(lambda x: np.asarray(x)[0], metrics), slice(8))
    assert_metrics_of(jax.tree.map(lambda x: np.asarray(x)[1], metrics))


@pytest.mark.medium
@pytest.mark.parametrize("is_private", sample([False, True]))
def test_a_run_records_the_metrics_of_the_whole_batch(tmp_path, standard_promotion, is_private):
    # With all records in a batch, a private run samples each of them.
    stream = jd.data.Stream(BATCH, np.arange(16).reshape(2, 8), batch_size=8, seed=0)
    experiment = jd.Experiment(
        algorithm=jd.all_reduce(SGD),
        task=jd.tasks.Task(init=lambda key: jnp.zeros(()), loss_fn=loss_fn, stream=stream),
        steps=2,
        workers=2,
        writers=[],
        execution=jd.Execution(accumulate=2),
        privacy=jd.DPSGD(epsilon=3, delta=1e-5, clip_norm=10, ledger="none")
        if is_private
        else None,
    )
    history = jd.train(experiment, tmp_path, verbose=False).history
    np.testing.assert_array_equal(history["tokens"], MASK.sum())
    np.testing.assert_array_equal(history["nested.largest"], X.max())
    np.testing.assert_allclose(history["masked"], X[MASK].mean(), rtol=1e-6)
    np.testing.assert_allclose(history["plain"], X.mean(), rtol=1e-6)


def loss_with_logits(w, x):
    return ((x - w) ** 2).mean(), x * w


def test_the_step_of_a_run_returns_no_rows():
    stream = jd.data.from_iterable([X], workers=2)
    task = jd.tasks.Task(lambda key: 0.0, loss_with_logits, stream)
    trainer = trainer_of(jd.Experiment(algorithm=jd.all_reduce(SGD), task=task, steps=1, workers=2))
    _, metrics = trainer.lower(0.0, stream.batch(0)).out_info
    assert {x.shape for x in jax.tree.leaves(metrics["workers"])} == {(2,)}


def test_a_reproducible_step_leaves_the_rows_on_their_devices():
    trainer = jd.execute(jd.all_reduce(SGD), loss_with_logits, workers=2, reproducible=True)
    _, metrics = trainer.step(trainer.init(0.0), jd.data.shard_batch(X, 2))
    assert metrics["aux"].addressable_shards[0].data.shape == (8, 3)


@in_every_form
def test_arrays_after_the_loss_come_back_for_all_examples(form):
    def loss_with_outputs(w, x):
        return ((x - w) ** 2).mean(), (2 * x, x.mean())

    trainer = form.execute(jd.all_reduce(SGD), loss_with_outputs, workers=2, accumulate=2)
    _, metrics = trainer.step(trainer.init(0.0), jd.data.shard_batch(X, 2))
    doubled, mean = metrics["aux"]
    np.testing.assert_array_equal(doubled, 2 * X)
    np.testing.assert_allclose(mean, X.mean(), rtol=1e-6)


@pytest.mark.parametrize(
    ("loss", "message"),
    [
        (lambda w, x: (w, {"a": jd.metrics.Mean(x.mean(), weight=x)}), r"weight=mask.sum\(\)"),
        (lambda w, x: (w, {"a": jd.metrics.Sum({"b": x})}), "has a dict"),
        (lambda w, x: (jd.metrics.Mean(w, weight=2), {}), "return the masked mean itself"),
    ],
)
@in_every_form
def test_a_wrong_declaration_gets_its_fix(form, loss, message):
    trainer = form.execute(jd.all_reduce(SGD), loss, workers=2)
    with pytest.raises(jd.Refused, match=message):
        trainer.check(trainer.abstract_state(0.0), jd.data.shard_batch(X, 2))


def measure(w, batch, key=None):
    plain = jd.metrics.Mean(batch["x"].mean())
    return loss_fn(w, batch)[1] | {"plain": plain}


@in_every_form
def test_the_evaluation_of_a_trainer_returns_the_values(form):
    trainer = form.execute(jd.all_reduce(SGD), loss_fn, workers=2)
    assert_metrics_of(jax.device_get(trainer.evaluate(trainer.init(0.0), measure, BATCH).readout))


@pytest.mark.medium
@pytest.mark.parametrize("per_worker", [False, True])
def test_an_evaluation_merges_uneven_batches_and_warns_of_a_nan(tmp_path, per_worker):
    results = []

    def compute(merged):
        results.append(merged)
        return {"undefined": np.nan}

    examples = jd.data.shard_batch(BATCH, 2) if per_worker else BATCH
    batches = jd.tasks.evaluation.batched(examples, 3, axis=int(per_worker))
    evaluation = jd.tasks.Evaluation(batches, measure, compute, per_worker=per_worker)
    stream = jd.data.from_iterable(lambda epoch: [BATCH], workers=2)
    task = jd.tasks.Task(lambda key: jnp.zeros(()), loss_fn, stream, {"all": evaluation})
    experiment = jd.Experiment(
        algorithm=jd.all_reduce(SGD), task=task, steps=1, workers=2, writers=[]
    )
    with pytest.warns(jd.ResultWarning, match="all/undefined is nan"):
        jd.train(experiment, tmp_path, verbose=False)
    assert_metrics_of(results[-1])


def test_sites_do_not_add_up_declared_metrics():
    evaluation = jd.tasks.Evaluation(lambda: [BATCH], measure, dict)
    assert pooling_of(evaluation, measure(0.0, BATCH)) is None


@pytest.mark.medium
@in_every_form_with_workers
def test_narrow_integers_neither_overflow_in_a_sum_nor_round_in_a_mean(form):
    def count(w, x):
        return w**2, {"sum": jd.metrics.Sum(x[0]), "mean": jd.metrics.Mean(x[0])}

    trainer = form.execute(jd.all_reduce(SGD), count, workers=2)
    _, metrics = trainer.step(trainer.init(np.float32(0)), np.int8([[100], [101]]))
    assert (metrics["sum"], metrics["mean"]) == (201, 100.5)
