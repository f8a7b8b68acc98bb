"""`trainer.check(gradient=True)` finds the leaves in which a step differs from plain `jax.grad`."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from cases import sample
from flax import nnx
from jax.sharding import PartitionSpec as P
from stand_ins.user_meshes import BATCH, PARAMS, TYPES, loss_fn, make_mesh, place

import jaxdist as jd
from jaxdist.execution import gradient_check

pytestmark = pytest.mark.usefixtures("standard_promotion")

SGD = optax.sgd(0.1)
X = np.random.default_rng(0).normal(size=(16, 3)).astype(np.float32)
WEIGHTS = {"inner": np.float32([1, 2, 3]), "decayed": np.float32([4, 5])}
LOCAL = jd.local_sgd(SGD, period=5)
FORMS = {
    "plain": ({}, X, "the whole batch"),
    "microbatches": ({"accumulate": 2}, X, "the whole batch"),
    "axis": ({"worker_axis": "data", "workers": 4, "accumulate": 2}, X, "the whole batch"),
    "workers": ({"workers": 4}, X.reshape(4, 4, 3), "the whole batch"),
    "own models": ({"algorithm": LOCAL, "worker_axis": "data", "workers": 2}, X, "each of 2"),
}


def masked_loss(weights, x, step):
    is_counted = x[:, 0] > -0.5
    mean = (jnp.sin(x @ weights["inner"] + step) * is_counted).sum() / is_counted.sum()
    return mean + (weights["decayed"] ** 2).sum(), {"counted": is_counted.sum()}


def compare(loss, params, batch, algorithm=None, **options):
    trainer = jd.execute(algorithm or jd.all_reduce(SGD), loss, **options)
    state, _ = trainer.step(trainer.init(params), batch)
    return trainer.check(state, batch, gradient=True)


@pytest.mark.medium
@pytest.mark.parametrize("name", sample(FORMS, ["axis", "workers", "own models"]))
def test_a_masked_mean_has_the_gradient_of_plain_jax_in_every_form(name, capsys):
    options, batch, subject = FORMS[name]
    errors = compare(masked_loss, WEIGHTS, batch, **options)
    assert errors.keys() == WEIGHTS.keys()
    assert max(errors.values()) < 1e-5
    printed = capsys.readouterr().out
    assert subject in printed
    assert "inner" in printed
    assert "differ" not in printed


@pytest.mark.medium
def test_a_loss_that_changes_in_parts_is_found_in_the_leaf_that_it_affects(capsys):
    def noisy_loss(weights, x, key):
        noisy = x + jax.random.normal(key, x.shape)
        return jnp.sin(noisy @ weights["inner"]).mean() + weights["decayed"].sum()

    errors = compare(noisy_loss, WEIGHTS, X, accumulate=4)
    assert errors["decayed"] < 1e-6 < 1e-2 < errors["inner"]
    assert "its own random numbers" in capsys.readouterr().out


@pytest.mark.medium
def test_a_module_with_dropout_and_frozen_layers_is_compared_by_its_trained_arrays():
    rngs = nnx.Rngs(0)
    layers = nnx.Linear(3, 4, rngs=rngs), nnx.BatchNorm(4, rngs=rngs), nnx.Dropout(0.5, rngs=rngs)
    model = nnx.Sequential(*layers, nnx.Linear(4, 1, rngs=rngs))
    with jax.numpy_rank_promotion("allow"):
        errors = compare(lambda model, x: jnp.mean(model(x) ** 2), model, X, frozen="layers/3")
    assert len(errors) == 4
    assert max(errors.values()) < 1e-4


@pytest.mark.slow
@pytest.mark.parametrize("kind", TYPES)
@pytest.mark.parametrize("options", [{}, {"worker_axis": "data", "accumulate": 2}], ids=len)
def test_a_sharded_model_is_compared_on_its_mesh(kind, options):
    mesh = make_mesh(kind, data=2, fsdp=4)
    with jax.set_mesh(mesh):
        errors = compare(loss_fn, place(PARAMS, mesh, P("fsdp")), BATCH, **options)
    assert max(errors.values()) < 1e-5


@pytest.mark.medium
@pytest.mark.parametrize("dtype", [jnp.bfloat16, jnp.float16])
def test_mixed_precision_shows_as_its_rounding(dtype):
    assert 1e-5 < max(compare(loss_fn, PARAMS, BATCH, compute_dtype=dtype).values()) < 5e-2


def test_a_whole_batch_that_does_not_fit_is_not_computed(monkeypatch):
    monkeypatch.setattr(gradient_check.host_memory, "available_bytes", lambda: 1)
    with pytest.raises(jd.Refused, match="whole batch does not fit .* fewer examples"):
        compare(loss_fn, PARAMS, BATCH, accumulate=2)
