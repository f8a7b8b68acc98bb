"""A training of plain optax continues as a run, which resumes and moves out again."""

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

import jaxdist as jd

pytestmark = pytest.mark.usefixtures("standard_promotion")

ADAM = optax.adam(optax.linear_schedule(0.1, 0.0, 12))
STREAM = jd.data.Stream(np.random.default_rng(0).normal(size=(64, 3)).astype("f4"), batch_size=8)
WEIGHTS = {"w": np.zeros(3, np.float32)}


def loss_fn(model, x):
    return jnp.mean((x @ model["params"]["w"] - model["goal"]) ** 2)


def as_model(weights):
    return {"params": weights, "goal": np.float32(1)}


@jax.jit
def take_plain_step(weights, opt_state, ema, x):
    grads = jax.grad(lambda weights: loss_fn(as_model(weights), x))(weights)
    updates, opt_state = ADAM.update(grads, opt_state)
    weights = optax.apply_updates(weights, updates)
    return weights, opt_state, optax.incremental_update(weights, ema, 0.1), updates


def train_plainly(steps):
    results = WEIGHTS, ADAM.init(WEIGHTS), WEIGHTS
    for step in range(steps):
        results = take_plain_step(*results[:3], STREAM.batch(step))
    return results


def make_experiment(steps, **options):
    weights, opt_state, ema, _ = train_plainly(3)
    defaults = {
        "algorithm": jd.averaged(jd.all_reduce(ADAM), decay=0.9),
        "task": jd.tasks.Task(lambda key: as_model(WEIGHTS), loss_fn, STREAM, frozen="goal"),
        "start": jd.Start(as_model(weights), opt_state, 3, ema),
        "execution": jd.Execution(parameter_norms=True),
    }
    return jd.Experiment(steps=steps, save_every=2, **defaults | options)


def assert_close(tree, expected):
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, atol=1e-6), tree, expected)


@pytest.mark.medium
def test_a_resumed_run_that_began_from_another_training_ends_like_that(tmp_path):
    jd.train(make_experiment(6), tmp_path, verbose=False)
    experiment = make_experiment(9)
    outcome = jd.train(experiment, tmp_path, verbose=False)

    weights, opt_state, ema, updates = train_plainly(9)
    assert_close(
        tuple(jd.unpack(tmp_path, experiment=experiment)), (as_model(weights), opt_state, 9)
    )
    assert_close(outcome.model, as_model(ema))
    history = outcome.history
    assert history["step"].tolist() == [*range(4, 10)]
    norms = history[["parameter_norm", "update_norm"]].iloc[-1].tolist()
    assert_close(norms, [optax.tree.norm(weights), optax.tree.norm(updates)])

    # The first checkpoints are gone by now.
    replayed = jd.replay(tmp_path, experiment=experiment, step=5, log=lambda line: None)
    assert_close(replayed.params, as_model(train_plainly(4)[0]))

    for change in ({"opt_state": None}, {"step": 2}, {"ema": None}):
        other = dataclasses.replace(experiment, start=experiment.start._replace(**change))
        with pytest.raises(jd.Refused, match="or the EMA of jd.Start"):
            jd.train(other, tmp_path, verbose=False)


def test_the_steps_of_a_run_include_those_of_its_start(tmp_path):
    with pytest.raises(jd.Refused, match="for 3 more write steps=6"):
        jd.train(make_experiment(3), tmp_path / "run", verbose=False)
    assert not (tmp_path / "run/checkpoints").exists()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"start": (WEIGHTS, None, 3)}, r"write start=jd.Start\("),
        ({"privacy": jd.DPSGD(epsilon=1, delta=1e-5, ledger="none")}, "count from step 0"),
    ],
)
def test_a_start_that_a_run_cannot_take_is_rejected(options, message):
    with pytest.raises(jd.Refused, match=message):
        make_experiment(9, **options)


def constrain(x, mesh):
    sharding = NamedSharding(mesh, P("rows"))
    if mesh.explicit_axes:
        return jax.sharding.reshard(x, sharding)
    return jax.lax.with_sharding_constraint(x, sharding)


USES = {
    "constraint": constrain,
    "spec": lambda x, mesh: jax.lax.with_sharding_constraint(x, P("rows")),
    "map": lambda x, mesh: jax.shard_map(jnp.sin, mesh=mesh, in_specs=P(), out_specs=P())(x),
}


@pytest.mark.parametrize("kind", [AxisType.Auto, AxisType.Explicit], ids=str)
@pytest.mark.parametrize("use", USES)
def test_simulated_workers_reject_a_model_on_the_users_mesh_with_a_line_that_works(
    kind, use, tmp_path
):
    mesh = jax.make_mesh((2, 2), ("rows", "model"), (kind,) * 2, devices=jax.devices()[:4])
    task = jd.tasks.Task(lambda key: 1.0, lambda w, x: USES[use](w * x, mesh).mean(), STREAM)
    options = {"algorithm": jd.local_sgd(ADAM, period=2), "task": task, "steps": 2, "workers": 2}
    with jax.set_mesh(mesh):
        with pytest.raises(jd.Refused, match="write worker_axis='rows' beside it"):
            jd.train(jd.Experiment(**options), tmp_path / "run", verbose=False)
        assert not (tmp_path / "run/experiment.json").exists()
        if use == "constraint" and kind == AxisType.Auto:
            experiment = jd.Experiment(**options, worker_axis="rows")
            assert jd.train(experiment, tmp_path / "run", verbose=False).finished
