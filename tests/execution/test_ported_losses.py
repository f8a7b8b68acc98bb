"""Losses of published programs: noise schedules in mixed precision, carried keys, and a neural ODE."""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from cases import sample
from support.call_forms import in_every_form, in_every_form_with_workers
from trajectories import mesh_of

import jaxdist as jd

pytestmark = pytest.mark.usefixtures("standard_promotion")
X = np.random.default_rng(0).normal(size=(2, 4, 2)).astype(np.float32)
SGD = jd.all_reduce(optax.sgd(1.0))


def test_tables_and_frozen_statistics_stay_exact_in_mixed_precision():
    close = np.float32([0.9999, 0.999])
    model, seen = (
        {
            "params": {"w": close, "norm": close, "bias": close},
            "batch_stats": close,
            "alphas": close,
        },
        [],
    )

    def loss(model, x, key):
        seen.append(jax.tree.map(lambda x: x.dtype.itemsize, model))
        noise = jnp.take(jnp.sqrt(1 - model["alphas"]), jnp.int32(x.max() > 100))
        return (x[:, :1] + model["params"]["bias"][None]).mean(), {"noise": noise}

    options = {
        "workers": 2,
        "frozen": ["alphas", "batch_stats", "**/bias"],
        "compute_dtype": jd.MixedPrecision(jnp.bfloat16, keep=["alphas", "**/norm"]),
    }
    trainer = jd.execute(SGD, loss, **options)
    assert float(trainer.step(trainer.init(model), X)[1]["noise"]) == pytest.approx(
        np.sqrt(1 - close[0])
    )
    assert seen[-1] == {"params": {"w": 2, "norm": 4, "bias": 2}, "batch_stats": 4, "alphas": 4}


@in_every_form_with_workers
def test_what_is_computed_from_a_table_is_rounded_last_and_keeps_the_compute_dtype(form):
    alphas = np.cumprod(1 - np.linspace(1e-4, 0.02, 1000, dtype=np.float32))

    def noise(alphas, t):
        return jnp.sqrt(jnp.ones_like(alphas[t]) - jnp.take(alphas, t))

    def gradient(noise):
        def loss(model, t, key):
            scaled = jax.lax.mul(model["w"], noise(model["alphas"], t))  # It needs equal dtypes.
            return jax.nn.relu(scaled).sum(), {}

        trainer = form.execute(SGD, loss, workers=2, frozen="alphas", compute_dtype=jnp.bfloat16)
        state = trainer.init({"w": jnp.ones(2), "alphas": alphas})
        return 1 - trainer.readout(trainer.step(state, np.int32([[0, 9]] * 2))[0])["w"]

    np.testing.assert_allclose(gradient(noise), np.sqrt(1 - alphas[[0, 9]]), rtol=2**-8)
    np.testing.assert_array_equal(gradient(jax.checkpoint(noise)), gradient(noise))


@pytest.mark.medium
@pytest.mark.parametrize("options", [{}, {"mesh": mesh_of(1)}, {"compute_dtype": jnp.bfloat16}])
@in_every_form_with_workers
def test_each_worker_continues_its_own_chain_from_a_carried_legacy_key(form, options):
    def draw(rng, _):
        later, now = jax.random.split(rng)
        return later, jax.random.normal(now)

    def loss(model, x, key):
        later, noise = jax.lax.scan(draw, model["rng"], length=1)
        words = jax.lax.bitcast_convert_type(later, jnp.uint16).astype(jnp.float32)
        return model["w"] * noise[0], {"rng": later, "counts": model["counts"] + 1, "words": words}

    start = jax.random.PRNGKey(3)
    trainer = form.execute(
        SGD, loss, workers=2, mutable=["rng", "counts"], metrics="workers", **options
    )
    state = trainer.init({"w": 1.0, "rng": start, "counts": np.uint32([0, 3])})
    state, metrics = trainer.steps(state, np.stack([X, X]))
    first, second = np.asarray(metrics["workers"]["words"], np.uint16).view(np.uint32)[..., 0]
    assert (first[0] != first[1]).all()
    np.testing.assert_array_equal(first[0], jax.random.split(start)[0])
    np.testing.assert_array_equal(second, [jax.random.split(x)[0] for x in first])
    np.testing.assert_array_equal(trainer.evaluated_at(state)["counts"], [[2, 5]] * 2)


@pytest.mark.parametrize("read", [jnp.sum, jax.jit(jnp.sum)], ids=["directly", "under jit"])
@in_every_form_with_workers
def test_a_carried_legacy_key_that_is_also_read_as_numbers_keeps_its_bits(form, read):
    def loss(model, x, key):
        later, now = jax.random.split(model["rng"])
        total = jnp.float32(read(model["rng"]))
        return model["w"] * jax.random.normal(now), {"rng": later, "total": total}

    trainer = form.execute(SGD, loss, workers=2, mutable="rng", metrics="workers")
    _, metrics = trainer.step(trainer.init({"w": 1.0, "rng": jax.random.PRNGKey(3)}), X)
    np.testing.assert_array_equal(metrics["workers"]["total"], [3, 3])


@pytest.mark.medium
@pytest.mark.interop
@pytest.mark.parametrize("devices", sample([1, 2, 4]))
def test_the_default_adjoint_of_diffrax_gives_the_gradient_of_plain_jax(devices):
    diffrax = pytest.importorskip("diffrax")

    def loss(w, x, key):
        term = diffrax.ODETerm(lambda t, y, args: jnp.tanh(w * y))

        def solve(y):
            return diffrax.diffeqsolve(term, diffrax.Euler(), 0, 1, 0.25, y, max_steps=4).ys

        return jnp.mean(jax.vmap(solve)(x) ** 2), {}

    mesh = jax.make_mesh((2, 2), ("worker", "fsdp")) if devices == 4 else mesh_of(devices)
    trainer = jd.execute(SGD, loss, workers=2, mesh=mesh)
    trained = trainer.readout(trainer.step(trainer.init(jnp.ones(2)), X)[0])
    gradient, _ = jax.jit(jax.grad(loss, has_aux=True))(jnp.ones(2), X.reshape(8, 2), None)
    np.testing.assert_allclose(trained, 1 - gradient, atol=1e-6)


@in_every_form
def test_tables_of_any_shape_and_lookups_by_a_product_are_rounded_last(form):
    alphas = np.cumprod(1 - np.linspace(1e-4, 0.02, 100, dtype=np.float32))
    tables = [alphas[:, None, None, None], np.stack([alphas] * 2, 1), alphas, alphas[0]]

    def loss(model, t, key):
        images, pairs, vector, scalar = model["tables"]
        rows = images[t], pairs[0], jax.nn.one_hot(t, 100, dtype=vector.dtype) @ vector, scalar
        return model["w"], {"noise": [jnp.sqrt(1 - x).max() for x in rows]}

    trainer = form.execute(SGD, loss, workers=1, frozen="tables", compute_dtype=jnp.bfloat16)
    _, metrics = trainer.step(trainer.init({"w": 1.0, "tables": tables}), np.int32([[0]]))
    np.testing.assert_allclose(np.float32(metrics["noise"]), 0.01, rtol=2**-8)


@in_every_form
def test_a_teacher_computes_in_the_compute_dtype_and_is_stored_exactly(form):
    def loss(model, x, key):
        assert (model["teacher"].dtype, model["center"].dtype) == (jnp.bfloat16, jnp.float32)
        return 0 * model["w"], {"teacher": jnp.copy(model["teacher"])}

    def follow(model):
        teacher = optax.incremental_update(model["w"], model["teacher"], 0.001)
        return {**model, "teacher": teacher, "center": model["center"] / 2}

    options = {"mutable": ["teacher", "center"], "compute_dtype": jnp.bfloat16}
    trainer = form.execute(SGD, loss, workers=2, after_update=follow, **options)
    state = trainer.init({"w": 2.0, "teacher": 1.0, "center": 1.0})
    model = trainer.readout(trainer.steps(state, np.stack([X] * 3))[0])
    assert float(model["teacher"]) == pytest.approx(2 - 0.999**3)


@in_every_form
def test_a_step_number_with_a_default_is_rejected_and_a_step_size_is_not(form):
    with pytest.raises(jd.Refused, match="step=0, which would keep this value"):
        form.execute(SGD, lambda w, x, key, step=0: (w, {}), workers=2)
    form.execute(SGD, lambda w, x, key, step=0.1: (w, {}), workers=2)
    form.execute(SGD, partial(lambda w, x, key, step=0: (w, {}), step=0), workers=2)


@pytest.mark.medium
def test_each_microbatch_is_split_over_all_devices_of_a_worker():
    def loss(w, x, key):
        return jnp.tanh(w * x).mean(), {}

    mesh = jax.make_mesh((1, 4), ("worker", "fsdp"))
    trainer = jd.execute(SGD, loss, workers=1, mesh=mesh, accumulate=2)
    program = trainer.lower(jnp.ones(()), np.ones((1, 24, 7), np.float32)).compile().as_text()
    assert "f32[3,7]{1,0} tanh(" in program


@pytest.mark.medium
@in_every_form_with_workers
def test_a_pure_callback_gets_whole_arrays_in_a_worker_with_several_devices(form):
    def loss(w, x, key):
        return w * jax.pure_callback(np.max, x[0, 0], x), {}

    mesh = jax.make_mesh((2, 2), ("worker", "fsdp"))
    trainer = form.execute(SGD, loss, workers=2, mesh=mesh, allow="split_batch")
    _, metrics = trainer.step(trainer.init(1.0), X)
    assert float(metrics["loss"]) == pytest.approx(X.max((1, 2)).mean())
