"""The user's loss is traced once for each size of batch, whatever checks, counts and compiles it."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from cases import one_in
from support.call_forms import in_every_form, in_every_form_with_workers
from support.compilations import compilations

import jaxdist as jd
from jaxdist.execution.trainer import Trainer

X = np.random.default_rng(0).normal(size=(16, 3)).astype(np.float32)
OPTIONS = {
    "plain": {},
    "microbatches in bfloat16": {"accumulate": 2, "compute_dtype": jnp.bfloat16},
    "reproducible": {"reproducible": True},
    "fsdp": {"model_axes": (("fsdp", 2),)},
}


def counted():
    traces = []

    def loss(w, batch, key):
        traces.append(w.dtype)
        return jnp.mean((batch @ w - 1) ** 2), {}

    return loss, traces


@pytest.mark.medium
@pytest.mark.parametrize("workers", [2, 16])
@pytest.mark.parametrize("options", one_in(4, OPTIONS))
def test_a_run_and_its_restart_trace_the_loss_twice_each(tmp_path, monkeypatch, options, workers):
    loss, traces = counted()
    stream = jd.data.Stream(X, [*np.arange(16).reshape(workers, -1)], batch_size=4, seed=0)

    def train(steps):
        experiment = jd.Experiment(
            algorithm=jd.all_reduce(optax.sgd(0.1)),
            task=jd.tasks.Task(init=lambda key: jnp.zeros(3), loss_fn=loss, stream=stream),
            steps=steps,
            workers=workers,
            save_every=2,
            evaluate_every=2,
            execution=jd.Execution(**OPTIONS[options]),
            writers=(),
        )
        jd.train(experiment, tmp_path, log=lambda line: None)

    train(3)  # a call of two steps, and one of a single step
    assert len(traces) == 2  # a part, and a larger batch
    monkeypatch.delattr(Trainer, "init")  # the checkpoint would replace that state
    train(4)
    assert len(traces) == 4


@in_every_form_with_workers
def test_a_part_of_one_example_needs_no_third_trace(form):
    loss, traces = counted()
    trainer = form.execute(jd.all_reduce(optax.sgd(0.1)), loss, workers=2)
    state = trainer.init(jnp.zeros(3))
    for batch in X[:4].reshape(2, 2, 1, 3):
        state, _ = trainer.step(state, batch)
    assert len(traces) == 2


@in_every_form
def test_another_precision_traces_the_loss_again(form):
    loss, traces = counted()
    trainer = form.execute(jd.all_reduce(optax.sgd(0.1)), loss, workers=1)
    batch = X[None]
    assert "HIGHEST" not in trainer.lower(jnp.zeros(3), batch).as_text()
    with jax.default_matmul_precision("highest"):
        assert "HIGHEST" in trainer.lower(jnp.zeros(3), batch).as_text()
    assert len(traces) == 2


@pytest.mark.medium
@pytest.mark.parametrize(("workers", "spread"), [(1, False), (1, True), (4, False), (16, False)])
def test_a_state_that_is_restored_from_shapes_compiles_one_step(tmp_path, workers, spread):
    algorithm = jd.diloco(optax.sgd(0.1, momentum=0.9), optax.sgd(0.7, momentum=0.9), period=2)
    first, second = (
        jd.execute(algorithm, counted()[0], workers=workers, spread_examples=spread)
        for _ in range(2)
    )
    batch = X.reshape(workers, -1, 3)
    jd.checkpoint.save(tmp_path, 0, first.init(jnp.zeros(3)))
    state = jd.checkpoint.restore(tmp_path, second.abstract_state(jnp.zeros(3))).state
    state, _ = second.step(state, batch)
    with compilations() as compiled:
        second.step(state, batch)
    assert not compiled


@pytest.mark.medium
def test_a_run_of_a_single_sharded_worker_compiles_one_step(tmp_path, caplog):
    task = jd.tasks.Task(
        init=lambda key: {"w": np.ones((2, 4, 4), np.float32)},
        loss_fn=lambda p, x: jnp.mean((x @ p["w"][0] @ p["w"][1]) ** 2),
        stream=jd.data.Stream(np.ones((8, 4), np.float32), [np.arange(8)], batch_size=4),
    )
    execution = jd.Execution(model_axes=(("fsdp", 2),), sharding={"w": jax.P(None, "fsdp", None)})
    experiment = jd.Experiment(
        algorithm=jd.diloco(optax.sgd(0.01, momentum=0.9), optax.sgd(1.0), period=2),
        task=task,
        steps=4,
        steps_per_call=2,
        workers=1,
        execution=execution,
        writers=(),
    )
    with jax.log_compiles():
        jd.train(experiment, tmp_path, verbose=False)
    assert caplog.text.count("Compiling jit(stepped)") == 1


def test_the_compiled_step_of_a_spread_worker_can_be_transformed_and_traced():
    trainer = jd.execute(jd.all_reduce(optax.sgd(0.1)), counted()[0])
    state = trainer.abstract_state(jnp.zeros(3))
    _, metrics = jax.eval_shape(trainer.compiled, state, X)
    assert metrics["loss"].shape == ()
    assert trainer.compiled.trace(state, X).lower(lowering_platforms=("tpu",)).as_text()
