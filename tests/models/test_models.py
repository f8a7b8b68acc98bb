"""What the models promise: shapes, parameter counts, types, and one example at a time."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn

from jaxdist.data import digits
from jaxdist.models import GRU, MLP, ConvNet, SignalConvNet
from jaxdist.models.pooling import max_pool

KINDS = [MLP, ConvNet, SignalConvNet, GRU]
IMAGE, SIGNAL = (8, 8, 1), (40,)


def inputs(kind, count, *, seed=0):
    shape = IMAGE if kind in (MLP, ConvNet) else SIGNAL
    return np.random.default_rng(seed).random((count, *shape), np.float32)


def types(tree):
    return {str(leaf.dtype) for leaf in jax.tree.leaves(tree)}


def initial(model, x):
    return jax.jit(model.init)(jax.random.key(0), x)


CASES = [
    (MLP(), (28, 28, 1), 784 * 64 + 64 + 64 * 10 + 10),
    (MLP(), IMAGE, 64 * 64 + 64 + 64 * 10 + 10),
    (MLP(features=(32, 16, 3)), IMAGE, 64 * 32 + 32 + 32 * 16 + 16 + 16 * 3 + 3),
    (MLP(features=(10,)), IMAGE, 64 * 10 + 10),
    (ConvNet(), IMAGE, 9 * 16 + 2 * 16 + 9 * 16 * 32 + 2 * 32 + 32 * 10 + 10),
    (ConvNet(), (28, 28, 1), 9 * 16 + 2 * 16 + 9 * 16 * 32 + 2 * 32 + 32 * 10 + 10),
    (ConvNet(), (32, 32, 3), 9 * 3 * 16 + 2 * 16 + 9 * 16 * 32 + 2 * 32 + 32 * 10 + 10),
    (ConvNet(features=(8,), classes=3, groups=4), IMAGE, 9 * 8 + 2 * 8 + 8 * 3 + 3),
    (MLP(features=(100, 100, 10), residual=True), SIGNAL, 4100 + 10_100 + 1010),
    (SignalConvNet(), SIGNAL, 5 * 25 + 25 + 2 * (3 * 25 * 25 + 25) + 5 * 25 * 10 + 10),
    (SignalConvNet(features=(4,), widths=(3,), classes=2), (9,), 3 * 4 + 4 + 5 * 4 * 2 + 2),
    (GRU(), SIGNAL, 2 * (3 * 6 + 3 * 6 * 6 + 4 * 6) + 2 * 6 * 40 * 10 + 10),
    (GRU(hidden=2, classes=3), (5,), 2 * (3 * 2 + 3 * 2 * 2 + 4 * 2) + 2 * 2 * 5 * 3 + 3),
]


@pytest.mark.parametrize(("model", "shape", "count"), CASES)
def test_models_have_the_expected_shapes_and_parameter_counts(model, shape, count):
    init = model.init_with_output
    logits, variables = jax.eval_shape(init, jax.random.key(0), jnp.zeros((5, *shape)))
    classes = model.features[-1] if isinstance(model, MLP) else model.classes
    assert logits.shape == (5, classes)
    assert logits.dtype == jnp.float32
    assert sum(leaf.size for leaf in jax.tree.leaves(variables)) == count
    assert types(variables) == {"float32"}
    assert set(variables) == {"params"}, "a model here has no state beside its parameters"


@pytest.mark.medium
@pytest.mark.parametrize("kind", KINDS)
def test_bfloat16_computes_in_bfloat16_over_float32_parameters(kind, standard_promotion):
    x = inputs(kind, 4)
    wide, narrow = kind(), kind(dtype=jnp.bfloat16)
    params = initial(narrow, x)
    assert types(params) == {"float32"}
    heavy = ("dot_general", "conv_general_dilated")

    def operand_types(model):
        jaxpr = jax.make_jaxpr(model.apply)(params, x)
        equations = [e for e in jaxpr.jaxpr.eqns if e.primitive.name in heavy]
        assert equations, "nothing heavy was found at the top level of the program"
        return {str(v.aval.dtype) for e in equations for v in e.invars}

    assert operand_types(narrow) == {"bfloat16"}
    assert operand_types(wide) == {"float32"}
    logits = jax.jit(narrow.apply)(params, x)
    assert logits.dtype == jnp.float32
    np.testing.assert_allclose(logits, jax.jit(wide.apply)(params, x), atol=0.05)
    gradient = jax.eval_shape(jax.grad(lambda p: narrow.apply(p, x).sum()), params)
    assert types(gradient) == {"float32"}


@pytest.mark.parametrize("kind", KINDS)
def test_float64_stays_float64(kind, x64, standard_promotion):
    x = inputs(kind, 2)
    params = jax.eval_shape(kind().init, jax.random.key(0), x)
    assert types(params) == {"float32"}
    wide = jax.tree.map(lambda leaf: jax.ShapeDtypeStruct(leaf.shape, jnp.float64), (params, x))
    assert jax.eval_shape(kind().apply, *wide).dtype == jnp.float64


@pytest.mark.medium
@pytest.mark.parametrize("kind", KINDS)
def test_one_example_does_not_see_the_others_in_its_batch(kind):
    x = inputs(kind, 6)
    apply, params = jax.jit(kind().apply), initial(kind(), x)
    others = np.concatenate([x[:1], 100 * inputs(kind, 5, seed=1)])
    together, among_others = apply(params, x), apply(params, others)
    np.testing.assert_allclose(among_others[0], together[0], atol=1e-6)
    assert jnp.abs(among_others[1:] - together[1:]).min(axis=1).max() > 0.01


def test_batch_norm_would_fail_the_check_above():
    x = inputs(MLP, 6)
    norm = nn.BatchNorm(use_running_average=False)
    apply = jax.jit(lambda params, x: norm.apply(params, x, mutable=["batch_stats"])[0])
    params = initial(norm, x)
    others = np.concatenate([x[:1], 100 * inputs(MLP, 5, seed=1)])
    assert jnp.abs(apply(params, x)[0] - apply(params, others)[0]).max() > 0.01


@pytest.mark.medium
@pytest.mark.parametrize(
    ("kind", "rate", "steps", "at_least"),
    [(MLP, 0.01, 150, 0.93), pytest.param(ConvNet, 0.01, 80, 0.9, marks=pytest.mark.slow)],
)
def test_a_model_learns_the_digits(kind, rate, steps, at_least, standard_promotion):
    data, model = digits.load(), kind()
    scale = jnp.float32(1 / 16)
    x, y = jnp.asarray(data.train_images, jnp.float32) * scale, jnp.asarray(data.train_labels)
    params = initial(model, x[:1])
    optimizer = optax.adam(rate)

    def loss(params, rows):
        logits = model.apply(params, x[rows])
        return optax.softmax_cross_entropy_with_integer_labels(logits, y[rows]).mean()

    @jax.jit
    def step(params, state, rows):
        updates, state = optimizer.update(jax.grad(loss)(params, rows), state)
        return optax.apply_updates(params, updates), state

    state = optimizer.init(params)
    random = np.random.default_rng(0)
    for _ in range(steps):
        params, state = step(params, state, random.choice(len(y), 128, replace=False))
    test_x = jnp.asarray(data.test_images, jnp.float32) * scale
    right = jax.jit(model.apply)(params, test_x).argmax(-1) == data.test_labels
    assert right.mean() > at_least


@pytest.mark.parametrize("kind", KINDS)
def test_integer_images_are_rejected_with_a_suggested_fix(kind):
    with pytest.raises(ValueError, match=r"uint8.*astype\(jnp.float32\)"):
        kind().init(jax.random.key(0), jnp.zeros((1, 8, 8, 1), jnp.uint8))


@pytest.mark.parametrize(
    ("model", "shape", "message"),
    [
        (ConvNet(), (1, 8, 8), r"shape \(1, 8, 8\).*images\[\.\.\., None\]"),
        (ConvNet(), (1, 10, 10, 1), "divisible by 4"),
        (ConvNet(), (1, 3, 32, 32), r"\(1, 3, 32, 32\).*height, width, channels"),
        (ConvNet(features=(12,)), (1, 8, 8, 1), r"\[12\] is not"),
        (MLP(features=()), (1, 8, 8, 1), r"MLP\(features=\(64, 10\)\)"),
    ],
)
def test_impossible_shapes_are_rejected_with_a_suggested_fix(model, shape, message):
    with pytest.raises(ValueError, match=message):
        model.init(jax.random.key(0), jnp.zeros(shape))


@pytest.mark.medium
@pytest.mark.parametrize(("size", "stride", "padding"), [(2, 2, 0), (3, 2, 1), (3, 1, 1)])
def test_maxima_of_windows_are_those_of_flax_and_so_are_their_gradients(size, stride, padding):
    x = jnp.asarray(np.random.default_rng(0).normal(size=(2, 9, 8, 3)), jnp.float32)
    pads = ((padding, padding), (padding, padding))

    def ours(x):
        return max_pool(x, size, stride=stride, padding=padding)

    def flax(x):
        return nn.max_pool(x, (size, size), strides=(stride, stride), padding=pads)

    np.testing.assert_array_equal(ours(x), flax(x))
    slopes = [jax.grad(lambda x, of=of: (of(x) ** 2).sum())(x) for of in (ours, flax)]
    np.testing.assert_allclose(*slopes, rtol=1e-6)
