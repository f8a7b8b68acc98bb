"""A mesh axis that no parameter uses splits the examples, whatever its name."""

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from stand_ins.user_meshes import (
    BATCH,
    PARAMS,
    RATE,
    TENSOR_PARALLEL,
    assert_close,
    loss_fn,
    take_local_steps,
)

import jaxdist as jd
from jaxdist.execution.sharding.worker_axes import WorkerAxes
from jaxdist.run import experiment as experiments
from jaxdist.run.evaluation.evaluate import measures_of
from jaxdist.worker import layout

LOCAL_SGD = jd.local_sgd(optax.sgd(RATE), period=1)
ROWS = jd.data.shard_batch(BATCH, 2)


def make_trainer(axis, **options):
    mesh = jd.make_mesh((2, 2, 2), ("worker", axis, "model"))
    return jd.execute(LOCAL_SGD, loss_fn, workers=2, mesh=mesh, sharding=TENSOR_PARALLEL, **options)


def count_flops(lowered):
    return lowered.compile().cost_analysis()["flops"]


@pytest.mark.parametrize("count", [16, 15], ids=["even", "uneven"])
def test_a_free_axis_saves_as_much_as_the_axis_examples(count):
    batch = jax.tree.map(lambda x: x[:, :count], ROWS)
    flops = [count_flops(make_trainer(x).lower(PARAMS, batch)) for x in ("replica", "examples")]
    assert flops[0] <= 1.01 * flops[1]


def test_a_free_axis_keeps_the_results():
    trainer = make_trainer("replica")
    state, _ = trainer.step(trainer.init(PARAMS), ROWS)
    assert_close(trainer.readout(state), take_local_steps(2))


def test_a_free_axis_splits_nothing_if_bits_must_not_depend_on_the_layout():
    trainer = make_trainer("replica", reproducible=True)
    trainer.abstract_state(PARAMS)
    assert trainer.put_batch(ROWS)["x"].sharding.spec == jax.P("worker")


def make_experiment(axis):
    def measure_loss(params, batch):
        return {"loss": jnp.square(jnp.tanh(batch["x"] @ params["up"]) @ params["down"]).mean(-1)}

    task = jd.tasks.Task(
        init=lambda key: jax.tree.map(jnp.asarray, PARAMS),
        loss_fn=loss_fn,
        stream=jd.data.Stream(BATCH, np.split(np.arange(32), 2), batch_size=16, seed=0),
        evaluations={"test": jd.tasks.evaluation.mean(measure_loss, {"x": 2 * BATCH["x"]})},
    )
    execution = jd.Execution(model_axes=((axis, 2), ("model", 2)), sharding=TENSOR_PARALLEL)
    options = {"steps": 1, "workers": 2, "execution": execution, "writers": ()}
    return jd.Experiment(algorithm=LOCAL_SGD, task=task, **options)


def test_a_run_splits_its_steps_and_its_evaluations_along_a_free_axis():
    experiment = make_experiment("replica")
    trainer = experiments.trainer_of(experiment)
    trainer.abstract_state(PARAMS)
    assert trainer.put_batch(ROWS)["x"].sharding.spec == jax.P("worker", "replica")
    measure = measures_of(experiment.task.evaluations, trainer, seed=0)["test"]
    assert measure.put(BATCH)["x"].sharding.spec == jax.P("replica")


@pytest.mark.medium
def test_a_run_with_a_free_axis_equals_the_reference(tmp_path):
    outcome = jd.train(make_experiment("replica"), tmp_path, verbose=False)
    expected = take_local_steps(2)
    assert_close(outcome.params, expected)
    outputs = np.tanh(2 * BATCH["x"] @ expected["up"]) @ expected["down"]
    assert outcome.last["test/loss"] == pytest.approx(np.mean(outputs**2), rel=1e-5)


@pytest.mark.medium
def test_a_run_resumes_although_its_loss_chooses_tiles_by_the_share_of_a_device(
    tmp_path, monkeypatch
):
    def tiled_loss(params, batch):
        tiles = layout.count_example_devices(layout.axes())
        x = jnp.concatenate(jnp.split(batch["x"], tiles))
        return loss_fn(params, {**batch, "x": x})

    experiment = make_experiment("replica")
    task = experiment.task._replace(loss_fn=tiled_loss)
    with monkeypatch.context() as patch:  # The stored run has not split its examples.
        patch.setattr(WorkerAxes, "example_axes", layout.ExampleAxes())
        jd.train(dataclasses.replace(experiment, task=task), tmp_path, verbose=False)
    longer = dataclasses.replace(experiment, task=task, steps=2)
    assert jd.train(longer, tmp_path, resume="must", verbose=False).step == 2
