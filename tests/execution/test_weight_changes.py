"""Writes of NNX and constraints of Keras change the weights as they do in these libraries."""

import os
from functools import partial

import cases
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from trajectories import mesh_of

import jaxdist as jd

pytestmark = pytest.mark.usefixtures("standard_promotion")
X = np.random.default_rng(0).normal(size=(8, 3)).astype(np.float32)
OPTIMIZER = optax.chain(optax.add_decayed_weights(0.1), optax.sgd(0.5))
STEPS = 3


@pytest.fixture(autouse=True)
def rank_promotion():
    with jax.numpy_rank_promotion("allow"):
        yield


@pytest.fixture
def keras():
    os.environ.setdefault("KERAS_BACKEND", "jax")
    return pytest.importorskip("keras")


def train(algorithm, loss_fn, model, batch=X, **options):
    trainer = jd.execute(algorithm, loss_fn, **options)
    state = trainer.init(model)
    for _ in range(STEPS):
        state, metrics = trainer.step(state, batch)
    return trainer.readout(state), metrics


def squared_error(model, x):
    return jnp.mean((model(x) - 1) ** 2)


def make_normalized(layer=nnx.WeightNorm):
    rngs = nnx.Rngs(0)
    return layer(nnx.Linear(3, 2, kernel_init=nnx.initializers.normal(3), rngs=rngs), rngs=rngs)


def train_in_flax(model):
    optimizer = nnx.Optimizer(model, OPTIMIZER, wrt=nnx.Param)
    step = nnx.jit(lambda model, opt: opt.update(model, nnx.grad(squared_error)(model, X)))
    for _ in range(STEPS):
        step(model, optimizer)
    return model


LANES = {"batch": X.reshape(2, 4, 3), "workers": 2, "mesh": mesh_of(1)}
FORMS = {
    "plain": (jd.all_reduce(OPTIMIZER), {}),
    "microbatches": (jd.all_reduce(OPTIMIZER), {"accumulate": 2}),
    "lanes": (jd.all_reduce(OPTIMIZER), LANES),
    "devices": (jd.all_reduce(OPTIMIZER), {"worker_axis": "data"}),
    "sharded": (jd.sharded_all_reduce(OPTIMIZER), LANES),
    "local": (jd.local_sgd(OPTIMIZER, period=1), LANES),
    "diloco": (jd.diloco(OPTIMIZER, optax.sgd(1.0), period=1), LANES),
}


@pytest.mark.medium
@pytest.mark.parametrize(
    ("layer", "form"), [*((nnx.WeightNorm, form) for form in FORMS), (nnx.SpectralNorm, "lanes")]
)
def test_a_normalized_weight_is_that_of_plain_flax(layer, form):
    algorithm, options = FORMS[form]
    trained, _ = train(algorithm, squared_error, make_normalized(layer), **options)
    expected = train_in_flax(make_normalized(layer))
    np.testing.assert_allclose(
        trained.layer_instance.kernel[...], expected.layer_instance.kernel[...], atol=1e-6
    )


@pytest.mark.medium
def test_mixed_precision_does_not_round_a_written_weight():
    def loss_fn(model, x):
        model.bias[...] = model.bias[...] * 1.0001
        return model(x).mean()

    model = nnx.Linear(3, 1, bias_init=nnx.initializers.ones, rngs=nnx.Rngs(0))
    algorithm = jd.all_reduce(optax.sgd(0.0))
    trained, _ = train(algorithm, loss_fn, model, compute_dtype=jnp.bfloat16)
    np.testing.assert_allclose(trained.bias[...], 1.0001**STEPS, rtol=1e-6)


@pytest.mark.medium
def test_a_frozen_weight_stays_as_it_is_under_weight_norm():
    model = make_normalized()
    algorithm = jd.all_reduce(OPTIMIZER)
    trained, _ = train(algorithm, squared_error, model, frozen="layer_instance/kernel")
    np.testing.assert_array_equal(
        trained.layer_instance.kernel[...], model.layer_instance.kernel[...]
    )


def test_a_write_that_depends_on_the_examples_is_rejected():
    def loss_fn(model, x):
        model.bias[...] = x.mean(0)
        return model(x).mean()

    trainer = jd.execute(jd.all_reduce(OPTIMIZER), loss_fn)
    with pytest.raises(jd.Refused, match="writes to the weight 'bias'.* mutable='bias'"):
        trainer.check(trainer.abstract_state(nnx.Linear(3, 3, rngs=nnx.Rngs(0))), X)


def read_variables(layers):
    variables = {"weights": layers.trainable_variables, "state": layers.non_trainable_variables}
    return jax.tree.map(lambda variable: variable.value, variables)


def make_keras_loss(layers):
    def loss_fn(model, x):
        y, state = layers.stateless_call(model["weights"], model["state"], x, training=True)
        return jnp.mean((y - x[:, :1] + x[:, 1:2]) ** 2), {"state": state}

    return loss_fn


def make_constrained(keras):
    dense = keras.layers.Dense(
        1, kernel_initializer="ones", kernel_constraint=keras.constraints.NonNeg()
    )
    return keras.Sequential([keras.Input((3,)), dense])


@pytest.mark.medium
@pytest.mark.interop
@pytest.mark.parametrize("form", FORMS)
def test_a_constraint_of_keras_is_applied_after_each_update(keras, form):
    layers = make_constrained(keras)
    loss_fn = make_keras_loss(layers)
    algorithm, options = FORMS[form]
    trained, _ = train(algorithm, loss_fn, read_variables(layers), mutable="state", **options)

    expected = read_variables(layers)
    for _ in range(STEPS):
        grads, _ = jax.grad(loss_fn, has_aux=True)(expected, X)
        expected = jax.tree.map(lambda w, g: w - 0.5 * (g + 0.1 * w), expected, grads)
        expected["weights"][0] = jnp.maximum(expected["weights"][0], 0)
    assert expected["weights"][0].min() == 0
    np.testing.assert_allclose(trained["weights"][0], expected["weights"][0], atol=1e-6)


OUTER = optax.sgd(1.0, momentum=0.9)
DILOCO = jd.diloco(OPTIMIZER, OUTER, period=1)
FRAGMENTS = partial(jd.streaming_diloco, OPTIMIZER, OUTER, period=2, fragments=2)
WITH_MOMENTUM = {
    "diloco": (DILOCO, {}),
    "ema": (jd.averaged(DILOCO, decay=0.0), {}),
    "personal": (DILOCO, {"personal": "weights/1"}),
    "median": (jd.diloco(OPTIMIZER, OUTER, period=1, reducer=jd.robust.median()), {}),
    "dropouts": (jd.faulty(DILOCO, jd.faults.workers_lost([1], start=1)), {}),
    "fragments": (FRAGMENTS(), {}),
    "delayed fragments": (FRAGMENTS(delay=1, blend=0.5), {"mesh": mesh_of(2)}),
    "sampled clients": (jd.federated(OPTIMIZER, OUTER, local_steps=1, clients_per_round=1), {}),
    "private": (jd.federated(jd.privacy.clipped(OPTIMIZER, norm=9), OUTER, local_steps=1), {}),
}


@pytest.mark.medium
@pytest.mark.interop
@pytest.mark.parametrize("name", cases.sample(WITH_MOMENTUM, ["diloco", "fragments", "ema"]))
def test_a_global_model_keeps_a_constraint_despite_its_momentum(keras, name):
    layers = make_constrained(keras)
    algorithm, options = WITH_MOMENTUM[name]
    options = {"workers": 2, "mesh": mesh_of(1)} | options
    trainer = jd.execute(algorithm, make_keras_loss(layers), mutable="state", **options)
    state = trainer.init(read_variables(layers))
    least = []
    for _ in range(6):
        state, _ = trainer.step(state, X.reshape(2, 4, 3))
        least.append(jax.tree.leaves(trainer.programs.readout(state))[0].min())
    assert min(least) == pytest.approx(0, abs=1e-7)


@pytest.mark.interop
def test_sites_reject_a_constraint_that_their_momentum_would_break(keras, tmp_path):
    layers = make_constrained(keras)
    stream = jd.data.Stream(X, [range(4), range(4, 8)], batch_size=2, seed=0)
    task = jd.tasks.Task(
        lambda key: read_variables(layers), make_keras_loss(layers), stream, mutable="state"
    )
    joint = jd.Joint(tmp_path / "shared", site=0, sites=2)
    experiment = jd.Experiment(algorithm=DILOCO, task=task, steps=2, workers=2, joint=joint)
    with pytest.raises(jd.Refused, match=r"sites do not project.*outer=optax.sgd\(1.0\)"):
        jd.train(experiment, tmp_path / "run", verbose=False)


@pytest.mark.interop
def test_a_constraint_whose_weight_is_hidden_is_rejected(keras):
    layers = make_constrained(keras)
    trainer = jd.execute(
        jd.all_reduce(OPTIMIZER), jax.jit(make_keras_loss(layers)), mutable="state"
    )
    with pytest.raises(jd.Refused, match="kernel' has a constraint.* outside of jax.jit"):
        trainer.check(trainer.abstract_state(read_variables(layers)), X)


@pytest.mark.interop
def test_a_compute_dtype_that_keras_would_undo_is_rejected_with_its_policy(keras):
    def lower(policy, **options):
        layers = keras.Sequential([keras.Input((3,)), keras.layers.Dense(2, dtype=policy)])
        loss_fn = make_keras_loss(layers)
        trainer = jd.execute(jd.all_reduce(OPTIMIZER), loss_fn, mutable="state", **options)
        trainer.check(trainer.abstract_state(read_variables(layers)), X)
        text = trainer.lower(read_variables(layers), X).as_text()
        return [line for line in text.splitlines() if "dot_general" in line]

    with pytest.raises(jd.Refused, match=r'set_dtype_policy\("mixed_bfloat16"\)'):
        lower("float32", compute_dtype=jnp.bfloat16)
    assert "bf16" in lower("mixed_bfloat16")[0]
    assert "bf16" in lower("mixed_bfloat16", compute_dtype=jnp.bfloat16)[0]


@pytest.mark.medium
@pytest.mark.interop
@pytest.mark.parametrize(
    "options", [{"workers": 4}, {"workers": 2, "accumulate": 2}, {"workers": 1, "accumulate": 4}]
)
def test_keras_draws_another_mask_for_each_worker_microbatch_and_step(keras, options):
    layers = keras.Sequential([keras.Input((64,)), keras.layers.Dropout(0.5, seed=5)])

    def loss_fn(model, x):
        y, state = layers.stateless_call([], model["state"], x, training=True)
        return model["w"] * y.mean(), {"state": state, "masks": jd.metrics.Rows(y)}

    trainer = jd.execute(jd.all_reduce(OPTIMIZER), loss_fn, mutable="state", **options)
    state = trainer.init({"w": 1.0, "state": read_variables(layers)["state"]})
    masks = []
    for _ in range(2):
        state, metrics = trainer.step(
            state, np.ones((4, 64), "f4").reshape(trainer.workers, -1, 64)
        )
        masks.extend(np.reshape(metrics["masks"], (4, 64)))
    assert len(np.unique(masks, axis=0)) == 8
    assert trainer.readout(state)["state"][0].tolist() == [5, 2]
