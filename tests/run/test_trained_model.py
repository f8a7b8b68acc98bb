"""The model that is read out, evaluated and loaded is the one that was trained."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from stand_ins import model_kinds

import jaxdist as jd
from jaxdist.cli.main import main

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("standard_promotion")]


@pytest.mark.filterwarnings("ignore:the model's sharding annotations name the axes")
@pytest.mark.parametrize("name", model_kinds.CASES)
def test_any_model_is_pruned_and_averaged_and_loads_without_a_stored_program(
    name, tmp_path, monkeypatch
):
    pruning = jd.pruning.magnitude(optax.sgd(0.01), 0.75, every=1)
    algorithm = jd.averaged(jd.diloco(pruning, optax.sgd(0.7, momentum=0.9), period=2), decay=0.5)
    readouts = []

    def report(params_of):
        readouts.append(model_kinds.arrays(params_of(0)))

    task = model_kinds.experiment(name).task._replace(report=report, evaluations={}, predict=None)
    experiment = jd.Experiment(
        algorithm=algorithm, task=task, steps=2, workers=2, steps_per_call=1, writers=()
    )
    with jax.numpy_rank_promotion("allow"):
        outcome = jd.train(experiment, tmp_path, log=str)
    monkeypatch.delattr(jax.export, "deserialize")
    loaded = model_kinds.arrays(outcome.model)
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, atol=1e-6), loaded, readouts[0])
    assert {np.mean(x == 0) for x in loaded.values() if x.shape == (4, 4)} == {0.75}


class Projected(nnx.Module):
    """It has a fixed random projection, and a mode of its own."""

    def __init__(self, key):
        self.seed, self.weight, self.is_training = jax.random.key(7), nnx.Param(jnp.ones(())), True
        self.is_noisy = True

    def eval(self):
        self.is_training = False

    def set_view(self, deterministic=None):
        self.is_noisy = not deterministic

    def __call__(self, x):
        return (
            self.weight[...] * x @ jax.random.normal(self.seed, (4,))
            + self.is_training
            + self.is_noisy
        )


def test_a_frozen_key_and_the_evaluation_mode_of_a_module_reach_its_export(tmp_path):
    x = model_kinds.X[0, 0]
    task = jd.tasks.Task(
        init=Projected,
        loss_fn=lambda model, x, key: (model(x).mean(), {}),
        stream=model_kinds.Batches(),
        frozen="seed",
        predict=Projected.__call__,
        example=x,
    )
    experiment = jd.Experiment(
        algorithm=jd.all_reduce(optax.sgd(0.0)), task=task, steps=1, workers=2, writers=()
    )
    model = jd.train(experiment, tmp_path / "run", log=str).model
    assert main(["export", str(tmp_path / "run"), "--to", str(tmp_path / "export")]) == 0
    exported = jd.load_model(tmp_path / "export", like=Projected)
    for output in model(x) - 2, exported.params(x) - 2, exported.predict(x):
        np.testing.assert_allclose(
            output, x @ jax.random.normal(jax.random.key(7), (4,)), atol=1e-5
        )


def test_a_model_with_tuples_as_keys_loads_from_its_run_and_from_an_export(tmp_path):
    start = {("block", (0, "kernel")): jnp.ones(2), ("head",): {"bias": jnp.ones(())}}
    task = jd.tasks.Task(
        init=lambda key: start,
        loss_fn=lambda params, x, key: (optax.tree.sum(params), {}),
        stream=jd.data.Stream(np.zeros(2, np.float32), [[0], [1]], batch_size=1, seed=0),
    )
    experiment = jd.Experiment(
        algorithm=jd.all_reduce(optax.sgd(0.25)), task=task, steps=2, workers=2, writers=()
    )
    outcome = jd.train(experiment, tmp_path / "run", verbose=False)
    for name in "export", "model.safetensors":
        assert not main(["export", str(tmp_path / "run"), "--to", str(tmp_path / name)])
    for model in outcome.model, outcome.params, jd.load_model(tmp_path / "export").params:
        jax.tree.map(lambda x, first: np.testing.assert_array_equal(x, first / 2), model, start)
