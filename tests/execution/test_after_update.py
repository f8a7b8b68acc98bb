"""The step number in a loss, and a function after each update, equal a plain JAX loop."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from support.call_forms import in_every_form, in_every_form_with_workers
from trajectories import mesh_of

import jaxdist as jd

pytestmark = pytest.mark.usefixtures("standard_promotion")
X = np.random.default_rng(0).normal(size=(5, 2, 4, 3)).astype(np.float32)
SGD, START = (
    jd.all_reduce(optax.sgd(0.1)),
    {"online": np.ones(3, np.float32), "target": np.zeros(3, np.float32)},
)


def loss(model, x, key, step):
    return jnp.mean((x @ model["online"][...] - x**2 @ model["target"][...] - step) ** 2), {}


def copy_weights(model, step):
    return {**model, "target": optax.periodic_update(model["online"], model["target"], step, 2)}


def copy_in_place(model, *, step):
    model["target"][...] = jnp.where(step % 2, model["target"][...], model["online"][...])


@pytest.mark.medium
@pytest.mark.parametrize("is_module", [False, True])
@pytest.mark.parametrize(
    ("devices", "options"),
    [(1, {"accumulate": 2}), (2, {"average_mutable": True}), (1, {"reproducible": True})],
)
@in_every_form_with_workers
def test_a_target_network_and_the_step_equal_a_plain_loop(form, is_module, devices, options):
    expected, gradient = START, jax.jit(jax.grad(loss, has_aux=True))
    for step, x in enumerate(X):
        online = expected["online"] - 0.1 * gradient(expected, x, None, step)[0]["online"]
        expected = {"online": online, "target": online if step % 2 else expected["target"]}
    start = (
        nnx.Dict({k: nnx.Param(jnp.asarray(x)) for k, x in START.items()}) if is_module else START
    )
    after = copy_in_place if is_module else copy_weights
    trainer = form.execute(
        SGD, loss, workers=2, mesh=mesh_of(devices), mutable="target", after_update=after, **options
    )
    model = trainer.readout(trainer.steps(trainer.init(start), X)[0])
    for name, x in expected.items():
        np.testing.assert_allclose(model[name][...], x, atol=1e-6)


@pytest.mark.parametrize(
    ("function", "mutable", "message"),
    [
        (copy_weights, (), "changes no mutable array"),
        (lambda model: model, "target", "changes no mutable array"),
        (copy_weights, "online", "changes 'target', which is trained"),
        (lambda model: {"target": model["online"]}, "target", "differ at 'online'"),
        (lambda model: {**model, "target": 0.0}, "target", r"expected float32\[3\]"),
    ],
)
@in_every_form
def test_a_change_that_cannot_be_applied_is_rejected(form, function, mutable, message):
    trainer = form.execute(SGD, loss, workers=2, mutable=mutable, after_update=function)
    with pytest.raises(jd.Refused, match=message):
        trainer.check(trainer.abstract_state(START), X[0])


@pytest.mark.medium
@in_every_form_with_workers
def test_neither_a_skipped_step_nor_a_waiting_client_misses_a_copy(form):
    optimizer, x = optax.apply_if_finite(optax.sgd(0.1), 3), X[:2].copy()
    x[1] = np.nan
    algorithm = jd.federated(optimizer, local_steps=2, clients_per_round=1)
    after = jax.jit(lambda model, step=1: copy_weights(model, step))
    trainer = form.execute(algorithm, loss, workers=2, mutable="target", after_update=after)
    model = trainer.readout(trainer.steps(trainer.init(START), x)[0])
    assert (np.abs(model["online"] - 1) > 0).all()
    np.testing.assert_array_equal(model["target"], model["online"])


@in_every_form
def test_a_mutable_array_that_nothing_updates_is_rejected(form):
    trainer = form.execute(
        SGD, loss, workers=2, mutable=["target", "mean"], after_update=copy_weights
    )
    with pytest.raises(jd.Refused, match="'mean' is mutable, but neither"):
        trainer.check(trainer.abstract_state({**START, "mean": 0.0}), X[0])


@in_every_form
def test_a_changed_python_number_of_a_module_is_rejected(form):
    def after_update(norm):
        norm.momentum, norm.mean[...] = norm.momentum / 2, norm.bias[...]

    def loss(norm, x, key):
        return norm(x).sum(), {}

    trainer = form.execute(
        jd.all_reduce(optax.sgd(0.1)), loss, workers=1, after_update=after_update
    )
    state = trainer.abstract_state(nnx.BatchNorm(2, rngs=nnx.Rngs(0)))
    with pytest.raises(jd.Refused, match="'momentum', a Python number"):
        trainer.check(state, jnp.ones((1, 4, 2)))


@in_every_form
def test_a_target_network_may_have_a_constant(form):
    def copy(model):
        return model | {"target": model["target"] | {"w": model["w"]}}

    trainer = form.execute(SGD, lambda m, x: m["w"], workers=2, mutable="target", after_update=copy)
    trainer.check(trainer.abstract_state({"w": 1.0, "target": {"w": 0.0, "positions": 2.0}}), X[0])
