"""Operations that XLA computes slowly, or with other numbers than written, are rewritten."""

import re
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from cases import one_in
from jax import lax

import jaxdist as jd
from jaxdist.execution.rewrites.rewriter import apply_rewrites
from jaxdist.execution.rewrites.xla_rewrites import choose_rules
from jaxdist.execution.sharding.state_sharding import default_mesh

# As users compile; the default lane compiles without LLVM's optimizations.
OPTIMIZED = {"xla_backend_optimization_level": 3, "xla_llvm_disable_expensive_passes": False}
on_cpu = partial(choose_rules, lanes=1, on_cpu=True, spread=False, reproducible=False)

IMAGES = {"window_strides": (2, 1), "padding": ((1, 2), (0, 1))}
CASES = {
    "signals": ((3, 7, 4), (3, 4, 5), {"window_strides": (2,), "padding": "SAME"}, "NWC WIO NWC"),
    "channels first": ((3, 4, 6, 7), (5, 4, 3, 2), IMAGES, "NCHW OIHW NCHW"),
    "channels last": ((3, 6, 7, 4), (3, 2, 4, 5), IMAGES, "NHWC HWIO NHWC"),
    "any order": ((6, 4, 3, 7), (5, 3, 4, 2), IMAGES, "HCNW OHIW WCNH"),
    "dilated": (
        *((3, 6, 7, 4), (3, 2, 4, 5)),
        {**IMAGES, "lhs_dilation": (2, 1), "rhs_dilation": (1, 2)},
        "NHWC HWIO NHWC",
    ),
    "groups": (
        *((3, 6, 7, 4), (3, 2, 2, 6)),
        {**IMAGES, "feature_group_count": 2},
        "NHWC HWIO NHWC",
    ),
}


@pytest.mark.medium
@pytest.mark.parametrize("case", one_in(3, CASES))
def test_convolutions_have_the_same_numbers_alone_and_for_each_worker_of_each_run(case):
    of_x, of_kernel, options, order = CASES[case]
    draw = np.random.default_rng(0).normal
    x, kernel = (draw(size=(2, 3, *shape)).astype(np.float32) for shape in (of_x, of_kernel))

    def slopes(x, kernel):
        def total(x, kernel):
            made = lax.conv_general_dilated(x, kernel, dimension_numbers=order.split(), **options)
            return jnp.sum(jnp.sin(made)), made

        grads, made = jax.grad(total, (0, 1), has_aux=True)(x, kernel)
        return [made, *grads]

    for axes in ((0, 0), (None, 0), (0, None)):
        given = [
            array if axis == 0 else array[0, 0]
            for array, axis in zip((x, kernel), axes, strict=True)
        ]
        workers = jax.vmap(slopes, axes)
        both = workers, apply_rewrites(workers, on_cpu(lanes=3))
        expected, result = (jax.jit(jax.vmap(f, axes))(*given) for f in both)
        for a, b in zip(expected, result, strict=True):
            np.testing.assert_allclose(b, a, rtol=1e-4, atol=1e-4)
    alone = x[0, 0], kernel[0, 0]
    for a, b in zip(slopes(*alone), apply_rewrites(slopes, on_cpu())(*alone), strict=True):
        np.testing.assert_allclose(b, a, rtol=1e-4, atol=1e-4)


def test_a_convolution_with_negative_padding_reads_only_its_operand():
    x = jnp.arange(1.0, 9.0).reshape(1, 1, 8)

    def total(padding, dilation=1):
        def of(kernel):
            options = {"lhs_dilation": (dilation,), "dimension_numbers": ("NCH", "OIH", "NCH")}
            return lax.conv_general_dilated(x, kernel, (1,), [padding], **options).sum()

        return apply_rewrites(of, on_cpu())(jnp.ones((1, 1, 2)))

    # One number less at one end, and one zero more at the other.
    assert total((-1, 1)) == 2 * sum(range(2, 9)) - 2
    assert total((-2, 0), dilation=2) == 2 * sum(range(2, 9)) - 2 - 8


def test_workers_with_models_of_their_own_have_no_convolution_with_groups():
    def loss(kernel, x, key):
        return jnp.mean(lax.conv(x, kernel, (1, 1), "SAME") ** 2), {}

    workers = 3
    rule = jd.gossip(optax.sgd(0.1), jd.topology.ring(workers))
    trainer = jd.execute(rule, loss, workers=workers, mesh=default_mesh(workers, jax.devices()[:1]))
    text = trainer.lower(jnp.ones((4, 3, 3, 3)), jnp.ones((workers, 2, 3, 8, 8))).as_text()
    assert "stablehlo.convolution" in text
    assert f"group_count = {workers}" not in text


def layers(x, y):
    """Products over adjacent axes: in plain sight, in a scan, in a branch; and one over axes apart."""
    plain = jnp.einsum("abi,abj->ij", x, y)
    _, scanned = lax.scan(lambda c, w: (c, jnp.einsum("abi,abj->ij", x * w, y)), 0, jnp.arange(3.0))
    branch = lax.cond(
        x[0, 0, 0] > 0, lambda: jnp.einsum("iab,jab->ij", x, y), lambda: jnp.ones((2, 2))
    )
    return plain, scanned, branch, jnp.einsum("aib,ajb->ij", x, y)


@pytest.mark.medium
def test_products_over_adjacent_axes_sum_over_one():
    x, y = np.random.default_rng(0).uniform(1, 2, (2, 2, 3, 4))
    joined = apply_rewrites(layers, on_cpu())
    before, after = (str(jax.make_jaxpr(f)(x, y)) for f in (layers, joined))
    adjacent, apart = r"\[0, 1\], \[0, 1\]|\[1, 2\], \[1, 2\]", r"\[0, 2\], \[0, 2\]"
    assert len(re.findall(adjacent, before)) == 3
    assert not re.search(adjacent, after)
    assert re.search(apart, after)  # joining these would copy both operands
    jax.tree.map(partial(np.testing.assert_allclose, rtol=1e-6), joined(x, y), layers(x, y))


@pytest.mark.parametrize("accumulate", [1, 2])
def test_workers_on_one_cpu_have_no_products_over_two_axes(accumulate):
    def loss(params, batch, key):
        return jnp.mean(jnp.tanh(batch @ params) ** 2), {}

    mesh = default_mesh(2, jax.devices()[:1])
    rule = jd.all_reduce(optax.sgd(0.1))
    trainer = jd.execute(rule, loss, workers=2, mesh=mesh, accumulate=accumulate)
    text = trainer.lower(jnp.ones((5, 3)), jnp.ones((2, 4, 5))).as_text()
    contracted = re.findall(r"contracting_dims = \[([\d, ]+)\]", text)
    assert contracted
    assert not [axes for axes in contracted if "," in axes]


def test_layers_without_units_train():
    def loss(params, batch, key):
        return jnp.mean((batch @ params["down"]) @ params["up"]), {}

    mesh = default_mesh(2, jax.devices()[:1])
    trainer = jd.execute(jd.all_reduce(optax.sgd(0.1)), loss, workers=2, mesh=mesh)
    state = trainer.init({"down": jnp.ones((3, 0)), "up": jnp.ones((0, 2))})
    _, metrics = trainer.step(state, jnp.ones((2, 4, 3)))
    assert metrics["loss"] == 0


def test_a_product_is_rounded_before_it_is_added():
    a, b, c = np.random.default_rng(0).normal(size=(3, 1000)).astype(np.float32)

    def both(a, b, c):
        return a * b + c, a**2 + c

    expected = a * b + c, a * a + c
    for function, same in ((both, False), (apply_rewrites(both, on_cpu(reproducible=True)), True)):
        results = jax.jit(function, compiler_options=OPTIMIZED)(a, b, c)
        assert [np.array_equal(x, y) for x, y in zip(results, expected, strict=True)] == [same] * 2


@pytest.mark.medium
def test_a_quotient_is_no_product_with_a_reciprocal():
    a, b = np.random.default_rng(0).uniform(1, 2, size=(2, 40)).astype(np.float32)

    def quotients(a, b):
        return a[:, None] / b[None], a / b[0]

    # Some versions of XLA do so where a divisor is the same for many numbers.
    exact = apply_rewrites(quotients, on_cpu(reproducible=True))
    results = jax.jit(exact, compiler_options=OPTIMIZED)(a, b)
    jax.tree.map(np.testing.assert_array_equal, results, quotients(a, b))


def test_the_switch_turns_all_rewrites_off_and_the_step_stays_right(monkeypatch):
    x = np.random.default_rng(0).normal(size=(4, 2, 5, 3))
    algorithm = jd.all_reduce(optax.sgd(0.1))

    def loss_fn(w, x, key):
        return jnp.mean((x @ w - 1) ** 2), {}

    monkeypatch.setattr(
        "jaxdist.execution.rewrites.xla_rewrites.primitives", None
    )  # as if JAX had changed
    monkeypatch.setenv("JAXDIST_REWRITES", "0")
    trainer = jd.execute(algorithm, loss_fn, workers=4)
    state, _ = trainer.step(trainer.init(jnp.zeros(3)), x.astype(np.float32))
    np.testing.assert_allclose(trainer.readout(state), 0.2 * x.mean((0, 1, 2)), rtol=1e-5)
    monkeypatch.setenv("JAXDIST_REWRITES", "1")
    with pytest.raises(AttributeError, match="reduce_sum_p"):
        jd.execute(algorithm, loss_fn, workers=4, seed=1).init(jnp.zeros(5))


@pytest.mark.parametrize(
    ("value", "reproducible", "message"),
    [("0", True, "reproducible=True needs the rewrites"), ("off", False, "expected 0 or 1")],
)
def test_a_switch_that_cannot_work_is_rejected(monkeypatch, value, reproducible, message):
    monkeypatch.setenv("JAXDIST_REWRITES", value)
    algorithm, loss_fn = jd.all_reduce(optax.sgd(0.1)), lambda w, x, key: (w * x, {})
    with pytest.raises(jd.Refused, match=message):
        jd.execute(algorithm, loss_fn, workers=2, reproducible=reproducible).init(0.0)
