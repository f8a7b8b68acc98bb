"""Attention by a kernel for the chips that a program is for equals that of XLA."""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from cases import one_in
from jax.sharding import Mesh
from support.compilers import require_devices

from jaxdist.execution.worker_map import over_workers
from jaxdist.models import GPT
from jaxdist.models.attention import attend, splash

KERNEL = "tpu_custom_call"


# One block, which is filled up; several; and so many that the queries have a kernel of their own.
@pytest.mark.medium
@pytest.mark.parametrize("length", [70, 200, pytest.param(1030, marks=pytest.mark.slow)])
@pytest.mark.parametrize("causal", [True, False])
def test_the_kernel_for_tpus_has_the_values_and_gradients_of_xla(length, causal):
    draw = np.random.default_rng(0).normal
    given = [np.float32(draw(size=(2, length, 2, 16))) for _ in range(4)]

    def with_gradients(function, *given):
        attended, back = jax.vjp(partial(function, causal=causal), *given[:3])
        return attended, *back(given[3])

    by_kernel = partial(splash, most=128, interpret=True)
    reached = jax.jit(partial(with_gradients, by_kernel))(*given)
    expected = jax.jit(partial(with_gradients, attend))(*given)
    for x, y in zip(reached, expected, strict=True):
        np.testing.assert_allclose(x, y, atol=3e-6 * np.abs(y).max())


@pytest.mark.slow
def test_the_kernel_for_tpus_multiplies_bfloat16_at_its_own_precision():
    """The TPU compiler rejects a higher one, also in the kernels of the gradient."""
    x = jnp.asarray(np.random.default_rng(0).normal(size=(1, 128, 1, 16)), jnp.bfloat16)

    def gradient(x):
        attend_to_itself = partial(splash, causal=True, most=128, interpret=True)
        return jax.grad(lambda x: attend_to_itself(x, x, x).astype(jnp.float32).sum())(x)

    with jax.default_matmul_precision("highest"):
        traced = jax.jit(gradient).trace(x)
    assert str(traced.jaxpr).count("pallas_call") >= 2
    assert "HIGHEST" not in str(traced.jaxpr)
    np.testing.assert_array_equal(traced.lower().compile()(x), jax.jit(gradient)(x))


def gradient_of_gpt(*, axes=(), workers=2, length=512, **fields):
    """The gradient of a small GPT for each worker, traced for two devices, or two on each of `axes`."""
    model = GPT(vocabulary=8, context=length, layers=2, heads=2, width=16, **fields)

    def loss(params, tokens):
        logits = jnp.asarray(model.apply({"params": params}, tokens))
        return optax.softmax_cross_entropy_with_integer_labels(logits, tokens).mean()

    tokens = jax.ShapeDtypeStruct((workers, 2, length), jnp.int32)
    params = jax.eval_shape(model.init, jax.random.key(0), jnp.zeros((1, 8), int))["params"]
    sizes = (2,) * (1 + len(axes))
    mesh = Mesh(np.array(jax.devices()[: 2 ** len(sizes)]).reshape(sizes), ("worker", *axes))
    mapped = over_workers(jax.grad(loss), (None, 0), 0, workers=workers, mesh=mesh)
    return jax.jit(mapped).trace(params, tokens)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("options", "kernels"),
    one_in(
        3,
        [
            ({}, 2),  # forward and backward
            ({"workers": 4, "remat": True}, 3),
            ({"axes": ("fsdp", "model"), "workers": 4}, 2),
            ({"axes": ("of_the_user",)}, 2),
            ({"length": 256}, 0),
            ({"attention": "xla"}, 0),
        ],
    ),
)
def test_the_platform_of_a_program_decides_about_its_attention(options, kernels):
    traced = gradient_of_gpt(**options)
    for platform, count in (("tpu", kernels), ("cpu", 0)):
        text = traced.lower(lowering_platforms=(platform,)).as_text()
        assert text.count(f"@{KERNEL}") == count


@pytest.mark.medium
def test_exported_models_have_no_kernel_that_another_number_of_devices_could_not_run():
    model = GPT(vocabulary=8, context=512, layers=1, heads=2, width=16)
    params = jax.eval_shape(model.init, jax.random.key(0), jnp.zeros((1, 8), int))
    (batch,) = jax.export.symbolic_shape("batch")
    tokens = jax.ShapeDtypeStruct((batch, 512), jnp.int32)
    exported = jax.export.export(jax.jit(model.apply), platforms=("cpu", "cuda", "tpu"))
    assert KERNEL not in exported(params, tokens).mlir_module()


@pytest.mark.slow
@pytest.mark.tpu
@pytest.mark.parametrize("causal", [True, False])
def test_the_kernel_compiles_for_workers_on_several_tpus(causal):
    devices = np.array(require_devices("v5e:2x4")).reshape(2, 2, 2)
    mesh = Mesh(devices, ("worker", "fsdp", "model"))

    def total(given):
        return attend(*given, causal=causal).astype(jnp.float32).sum()

    mapped = over_workers(jax.grad(total), (0,), 0, workers=4, mesh=mesh)
    given = jax.ShapeDtypeStruct((4, 3, 2, 1000, 4, 64), jnp.bfloat16)
    text = str(jax.jit(mapped).trace(given).lower().compile().as_text())
    assert KERNEL in text
    assert "all-gather" not in text
