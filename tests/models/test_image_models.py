"""What the models of photographs promise, on small ones: one example at a time, types, refusals."""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jaxdist.models import Inception, ResNet, ViT

RESNET = partial(ResNet, blocks=(1, 1), width=8, classes=10, small_images=True, groups=4)
BOTTLENECK = partial(RESNET, bottleneck=True)
VIT = partial(ViT, patch=4, layers=2, heads=2, width=16, classes=10)
INCEPTION = partial(
    Inception, stages=(((8, 8, 8, 8, 8, 8),),), stem=(8, 8, 8), classes=10, small_images=True
)
KINDS = {"resnet": RESNET, "bottleneck": BOTTLENECK, "vit": VIT, "inception": INCEPTION}
each_kind = pytest.mark.parametrize("kind", [pytest.param(k, id=name) for name, k in KINDS.items()])


# The programs run once; to optimise them would take most of the time of these tests.
jit = partial(jax.jit, compiler_options={"xla_backend_optimization_level": 0})


def images(count, *, seed=0):
    return np.random.default_rng(seed).random((count, 8, 8, 3), np.float32)


def operands(jaxpr):
    """The types of the operands of every convolution and matrix product, at any depth."""
    for equation in jaxpr.eqns:
        if equation.primitive.name in ("dot_general", "conv_general_dilated"):
            yield from (str(x.aval.dtype) for x in equation.invars)
        for value in jax.tree.leaves([*equation.params.values()]):
            if hasattr(value, "eqns") or hasattr(value, "jaxpr"):
                yield from operands(getattr(value, "jaxpr", value))


@each_kind
def test_a_model_has_logits_of_float32_and_no_state_besides_its_parameters(kind):
    for shape in ((5, 8, 8, 1), (5, 32, 16, 3)):
        init = kind().init_with_output
        logits, variables = jax.eval_shape(init, jax.random.key(0), jnp.zeros(shape))
        assert (logits.shape, logits.dtype) == ((5, 10), jnp.float32)
        assert set(variables) == {"params"}


@each_kind
def test_bfloat16_computes_in_bfloat16_over_float32_parameters(kind, standard_promotion):
    model = kind(dtype=jnp.bfloat16)
    params = jax.eval_shape(model.init, jax.random.key(0), images(2))
    assert {str(leaf.dtype) for leaf in jax.tree.leaves(params)} == {"float32"}
    jaxpr, logits = jax.make_jaxpr(model.apply, return_shape=True)(params, images(2))
    assert {*operands(jaxpr.jaxpr)} == {"bfloat16"}
    assert logits.dtype == jnp.float32


@pytest.mark.slow
@each_kind
def test_one_example_does_not_see_the_others_in_its_batch(kind):
    x = images(3)
    apply, params = jit(kind().apply), jit(kind().init)(jax.random.key(0), x)
    others = np.concatenate([x[:1], 100 * images(2, seed=1)])
    together, among_others = apply(params, x), apply(params, others)
    np.testing.assert_allclose(among_others[0], together[0], atol=1e-5)
    assert jnp.abs(among_others[1:] - together[1:]).max(axis=1).min() > 0.01


@pytest.mark.medium
def test_a_vision_transformer_without_positions_ignores_the_order_of_patches():
    """A causal mask, which the blocks have in `GPT`, would break this."""
    x, model = images(2), VIT()
    params = jit(model.init)(jax.random.key(0), x)["params"]
    params["position_embedding"] = jnp.zeros_like(params["position_embedding"])
    apply = jit(lambda x: model.apply({"params": params}, x))
    swapped = np.concatenate([x[:, 4:], x[:, :4]], axis=1)
    np.testing.assert_allclose(apply(swapped), apply(x), atol=1e-6)


@each_kind
def test_integer_images_are_rejected_with_a_suggested_fix(kind):
    with pytest.raises(ValueError, match=r"uint8.*astype\(jnp.float32\)"):
        kind().init(jax.random.key(0), jnp.zeros((1, 8, 8, 1), jnp.uint8))


@pytest.mark.parametrize(
    ("model", "shape", "message"),
    [
        (RESNET(), (1, 8, 8), r"shape \(1, 8, 8\).*images\[\.\.\., None\]"),
        (RESNET(width=6), (1, 8, 8, 1), r"\[6\] channels and groups=4"),
        (INCEPTION(stem=(8, 8, 12)), (1, 8, 8, 1), r"\[12\] channels"),
        (VIT(), (1, 8, 6, 1), "divisible by 4"),
        (VIT(heads=3), (1, 8, 8, 1), "width=16 and heads=3"),
    ],
)
def test_impossible_shapes_are_rejected_with_a_suggested_fix(model, shape, message):
    with pytest.raises(ValueError, match=message):
        model.init(jax.random.key(0), jnp.zeros(shape))
