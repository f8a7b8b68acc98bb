"""Large matrix products on CPUs get another layout, and keep their numbers."""

import itertools
import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdist as jd
from jaxdist.execution import program
from jaxdist.execution.rewrites import cpu_products
from jaxdist.execution.rewrites.rewriter import apply_rewrites
from jaxdist.execution.sharding.state_sharding import default_mesh

SIZES = {"b": 2, "c": 3, "i": 16, "j": 2, "k": 5, "l": 3, "m": 7, "n": 32}


@pytest.fixture
def _any_size(monkeypatch):
    monkeypatch.setattr(cpu_products, "IS_NEEDED", True)
    monkeypatch.setattr(cpu_products, "pays_off", lambda *_, **__: True)


def arranged(function):
    return apply_rewrites(function, {}, passes=[cpu_products.arrange_products])


def is_rewritten(function, *args):
    return "name=product" in str(jax.make_jaxpr(function)(*args))


def draw(*shape, dtype=np.float32):
    """Small integers, whose products are exact in any order."""
    return np.random.default_rng(shape).integers(-3, 4, shape).astype(dtype)


def loss(params, x, key):
    return jnp.mean((jnp.tanh(x @ params["up"]) @ params["down"]) ** 2), {}


@pytest.mark.medium
@pytest.mark.usefixtures("_any_size")
@pytest.mark.parametrize(
    "formula", ["ki,km->im", "kli,lknj->nji", "kbij,mkb->bijm", "cikb,bcnk->bcni"]
)
def test_products_are_equal_with_batches_and_any_transposes_around_them(formula):
    x, y = (draw(*map(SIZES.get, axes)) for axes in formula.partition("->")[0].split(","))

    def products(x, y, x_reversed, y_reversed):
        pairs = [*itertools.product((x, x_reversed.T), (y, y_reversed.T))]
        plain = [jnp.einsum(formula, *pair) for pair in pairs]
        return plain + [jnp.einsum(formula, *pair).mT.mT for pair in pairs]

    assert is_rewritten(arranged(products), x, y, x.T, y.T)
    for result in jax.jit(arranged(products))(x, y, x.T, y.T):
        np.testing.assert_array_equal(result, np.einsum(formula, x, y))


@pytest.mark.usefixtures("_any_size")
@pytest.mark.parametrize("dtype", [jnp.bfloat16, jnp.int32, jnp.complex64])
def test_other_dtypes_stay_as_written(dtype):
    gram = arranged(lambda x: x.T @ x)
    assert is_rewritten(gram, draw(4, 16))
    assert not is_rewritten(gram, draw(4, 16, dtype=dtype))


@pytest.mark.parametrize("shape", [(32, 512), (512, 8), (0, 512), (512, 500), (512, 256)])
def test_products_that_would_not_gain_stay_as_written(shape):
    assert not is_rewritten(arranged(lambda x: x.T @ x), draw(*shape))


@pytest.mark.usefixtures("_any_size")
def test_a_rewritten_product_can_be_mapped_and_differentiated():
    def total(x):
        return jnp.sum((x.T @ x) ** 2)

    ours, expected = (
        jax.jit(jax.vmap(jax.grad(f)))(draw(2, 4, 16)) for f in (arranged(total), total)
    )
    np.testing.assert_array_equal(ours, expected)


@pytest.mark.medium
@pytest.mark.usefixtures("_any_size")
@pytest.mark.parametrize(
    ("devices", "options", "applies"),
    [
        (1, {}, True),
        (2, {}, True),
        (4, {}, True),
        (8, {}, False),
        (1, {"reproducible": True}, False),
    ],
)
def test_workers_take_the_steps_of_plain_jax_on_any_layout(devices, options, applies):
    params = {"up": draw(16, 64) / 8, "down": draw(64, 4) / 8}
    batch = draw(4, 6, 16) / 4
    axes = (("fsdp", 2),) if devices == 8 else ()
    mesh = default_mesh(4, jax.devices()[:devices], model_axes=axes)
    algorithm = jd.local_sgd(optax.sgd(1.0), period=5)
    trainer = jd.execute(algorithm, loss, workers=4, mesh=mesh, **options)
    state, _ = trainer.step(trainer.init(params), batch)

    assert ("@product" in trainer.lower(params, batch).as_text()) == applies
    grads, _ = jax.vmap(jax.grad(loss, has_aux=True), (None, 0, None))(params, batch, None)
    for name, x in trainer.gradient_at(state).items():
        np.testing.assert_allclose(x, params[name][None] - grads[name], atol=1e-6)


@pytest.mark.medium
@pytest.mark.skipif(not cpu_products.IS_NEEDED, reason="this JAX does not need the rewrite")
def test_no_compiled_gradient_of_a_weight_sums_over_the_rows_of_its_left_operand():
    trainer = jd.execute(jd.all_reduce(optax.sgd(0.1)), loss, workers=1)
    state = trainer.abstract_state({"up": draw(256, 512), "down": draw(512, 256)})

    def count_slow_products(*, tuned):
        step = program.build(trainer.spec, trainer.mesh, tuned=tuned).step
        text = step.lower(state, draw(1, 384, 256)).compile().as_text()
        return len(re.findall(r"lhs_contracting_dims=\{0\}", text))

    assert count_slow_products(tuned=False) == 2
    assert count_slow_products(tuned=True) == 0
