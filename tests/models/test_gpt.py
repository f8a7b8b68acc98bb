"""What the transformer promises: causality, the size of GPT-2, the values of a plain NumPy model."""

from functools import cache, partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdist as jd
from jaxdist.models import GPT, gpt_sharding

SMALL = dict(vocabulary=17, context=12, layers=3, heads=2, width=8)


def tokens(rows=2, length=12, *, seed=0):
    return np.random.default_rng(seed).integers(0, 17, (rows, length)).astype(np.int32)


def parameters(*, seed=0, scale=0.4):
    """Drawn anew for every leaf: zeros of the biases and ones of the norms would hide mistakes."""
    shapes = jax.eval_shape(GPT(**SMALL).init, jax.random.key(0), tokens())["params"]
    draw = np.random.default_rng(seed).normal
    return jax.tree.map(lambda x: np.float32(draw(0, scale, x.shape)), shapes)


def logits(params, x, **fields):
    return jax.jit(GPT(**{**SMALL, **fields}).apply)({"params": params}, x)


def by_numpy(params, x):
    """The same model in float64, one sequence, one layer and one head at a time."""
    params = jax.tree.map(np.float64, params)

    def norm(h, of):
        centered = h - h.mean(-1, keepdims=True)
        deviation = np.sqrt((centered**2).mean(-1, keepdims=True) + 1e-5)
        return centered / deviation * of["scale"] + of["bias"]

    def gelu(h):
        return h / 2 * (1 + np.tanh(np.sqrt(2 / np.pi) * (h + 0.044715 * h**3)))

    def attention(h, layer):
        kernel, bias = layer["qkv"]["kernel"], layer["qkv"]["bias"]
        total = layer["attention_out"]["bias"]
        for head in range(SMALL["heads"]):
            q, k, v = (h @ kernel[:, i, head] + bias[i, head] for i in range(3))
            result = np.zeros_like(q)
            for t in range(len(h)):
                weights = np.exp(q[t] @ k[: t + 1].T / np.sqrt(q.shape[1]))
                result[t] = weights @ v[: t + 1] / weights.sum()
            total = total + result @ layer["attention_out"]["kernel"][head]
        return total

    rows = []
    for row in x:
        h = params["token_embedding"][row] + params["position_embedding"][: len(row)]
        for i in range(SMALL["layers"]):
            layer = jax.tree.map(lambda leaf, i=i: leaf[i], params["blocks"])
            h = h + attention(norm(h, layer["attention_norm"]), layer)
            up = norm(h, layer["mlp_norm"]) @ layer["mlp_up"]["kernel"] + layer["mlp_up"]["bias"]
            h = h + gelu(up) @ layer["mlp_down"]["kernel"] + layer["mlp_down"]["bias"]
        rows.append(norm(h, params["final_norm"]) @ params["token_embedding"].T)
    return np.stack(rows)


def test_the_default_is_gpt_2_with_its_number_of_parameters():
    shapes = jax.eval_shape(GPT().init, jax.random.key(0), jnp.zeros((1, 1024), jnp.int32))
    assert sum(leaf.size for leaf in jax.tree.leaves(shapes)) == 124_439_808
    assert {str(leaf.dtype) for leaf in jax.tree.leaves(shapes)} == {"float32"}


@pytest.mark.medium
@pytest.mark.parametrize("length", [1, 7, 12])
def test_the_logits_equal_those_of_numpy_in_float64(length):
    params, x = parameters(), tokens(length=length)
    expected = by_numpy(params, x)
    np.testing.assert_allclose(logits(params, x), expected, atol=2e-5 * np.abs(expected).max())


@pytest.mark.slow
@pytest.mark.essential
def test_a_later_token_changes_no_earlier_logits():
    params, x = parameters(), tokens()
    before = logits(params, x)
    for place in (1, 6, 11):
        changed = x.copy()
        changed[:, place] = (x[:, place] + 1) % 17
        after = logits(params, changed)
        np.testing.assert_array_equal(after[:, :place], before[:, :place])
        assert (jnp.abs(after - before)[:, place:].max(axis=(0, 2)) > 1e-3).all()


def loss(params, x, **fields):
    losses = optax.softmax_cross_entropy_with_integer_labels(
        logits(params, x[:, :-1], **fields), x[:, 1:]
    )
    return losses.mean()


@cache
def gradient(*, remat=False):
    """The loss and its gradient at the default parameters, compiled once for all tests."""
    of_loss = jax.jit(jax.value_and_grad(partial(loss, remat=remat)))
    return jax.device_get(of_loss(parameters(), tokens()))


def close(reached, expected):
    jax.tree.map(partial(np.testing.assert_allclose, rtol=1e-4, atol=1e-5), reached, expected)


@pytest.mark.slow
def test_rematerialization_changes_neither_loss_nor_gradient():
    close(gradient(remat=True), gradient())


@pytest.mark.medium
def test_the_gradient_equals_finite_differences_of_numpy():
    """Holds the derivative of the logits, which is written by hand."""
    params, x = parameters(), tokens()
    direction = parameters(seed=1, scale=1.0)

    def at(t):
        moved = jax.tree.map(lambda p, d: np.float64(p) + t * d, params, direction)
        scores = by_numpy(moved, x[:, :-1])
        log_sums = np.log(np.exp(scores).sum(-1))
        right = np.take_along_axis(scores, x[:, 1:, None], -1)[..., 0]
        return (log_sums - right).mean()

    slope = (at(1e-5) - at(-1e-5)) / 2e-5
    products = jax.tree.map(lambda g, d: np.vdot(np.float64(g), d), gradient()[1], direction)
    assert sum(jax.tree.leaves(products)) == pytest.approx(slope, rel=1e-3)


def products(jaxpr):
    """The types and shapes of the operands of every matrix product, at any depth."""
    for equation in jaxpr.eqns:
        if equation.primitive.name == "dot_general":
            yield [(str(x.aval.dtype), x.aval.shape) for x in equation.invars]
        for value in jax.tree.leaves([*equation.params.values()]):
            if hasattr(value, "eqns") or hasattr(value, "jaxpr"):
                yield from products(getattr(value, "jaxpr", value))


@pytest.mark.slow
def test_bfloat16_is_the_type_of_matrix_products_and_float32_that_of_logits(standard_promotion):
    params, x = parameters(scale=0.1), tokens()
    narrow = GPT(**SMALL, dtype=jnp.bfloat16)

    def mean_loss(params):
        scores = narrow.apply({"params": params}, x)
        return optax.softmax_cross_entropy_with_integer_labels(scores, x).mean()

    forward = [*products(jax.make_jaxpr(mean_loss)(params).jaxpr)]
    assert len(forward) == 7  # six in the body of the scan, and the logits
    assert {dtype for operands in forward for dtype, _ in operands} == {"bfloat16"}
    both = [*products(jax.make_jaxpr(jax.grad(mean_loss))(params).jaxpr)]
    of_logits = [operands for operands in both if any(17 in shape for _, shape in operands)]
    assert len(of_logits) == 3
    assert {dtype for operands in of_logits for dtype, _ in operands} == {"bfloat16"}
    gradient = jax.eval_shape(jax.grad(mean_loss), params)
    assert {str(leaf.dtype) for leaf in jax.tree.leaves(gradient)} == {"float32"}
    scores = logits(params, x, dtype=jnp.bfloat16)
    assert scores.dtype == jnp.float32
    np.testing.assert_allclose(scores, logits(params, x), atol=0.05)


def test_the_program_does_not_grow_with_the_number_of_layers():
    def size(layers):
        model = GPT(**{**SMALL, "layers": layers})
        params = jax.eval_shape(model.init, jax.random.key(0), tokens())
        return len(str(jax.make_jaxpr(model.apply)(params, tokens())).splitlines())

    assert size(3) == size(30)


@pytest.mark.slow
@pytest.mark.essential
def test_a_step_over_fsdp_and_model_axes_equals_that_of_one_device():
    devices = np.array(jax.devices()).reshape(2, 2, 2)
    trainer = jd.execute(
        jd.all_reduce(optax.sgd(0.5, momentum=0.9)),
        lambda params, batch, key: (loss(params, batch), {}),
        workers=2,
        mesh=jax.sharding.Mesh(devices, ("worker", "fsdp", "model")),
        sharding=gpt_sharding(fsdp=2, model=2),
    )
    state, metrics = trainer.step(trainer.init(parameters()), np.stack([tokens()] * 2))
    value, slope = gradient()
    stepped = jax.tree.map(lambda p, g: p - 0.5 * g, parameters(), slope)
    close((metrics["loss"], trainer.readout(state)), (value, stepped))
    # Parameters and momentum: each device has a quarter of every matrix of the blocks.
    up = [x for x in jax.tree.leaves(state) if x.shape[-3:] == (3, 8, 32)]
    assert len(up) == 2
    assert {x.addressable_shards[0].data.size for x in up} == {3 * 8 * 32 // 4}


@pytest.mark.slow
def test_over_fsdp_parameters_travel_and_activations_do_not():
    """Of each further token its number is exchanged, which is less than the activations of one layer."""
    mesh = jax.sharding.Mesh(np.array(jax.devices()[:4]).reshape(1, 4), ("worker", "fsdp"))
    trainer = jd.execute(
        jd.all_reduce(optax.sgd(0.5)),
        lambda params, batch, key: (loss(params, batch), {}),
        workers=1,
        mesh=mesh,
        sharding=gpt_sharding(fsdp=4),
    )
    lowered = [trainer.lower(parameters(), tokens(rows)[None]) for rows in (8, 64)]
    few, many = (jd.audit.inspect(program).sent() for program in lowered)
    assert (many - few) / (56 * 12) < 4 * SMALL["width"]


@pytest.mark.parametrize(
    ("fields", "x", "message"),
    [
        ({}, jnp.zeros((1, 4)), r"float32.*astype\(jnp.int32\)"),
        ({}, jnp.zeros((1, 13), jnp.int32), r"\(1, 13\).*tokens\[:, :12\]"),
        ({}, jnp.zeros(4, jnp.int32), r"expected \[batch, length\]"),
        ({"heads": 3}, jnp.zeros((1, 4), jnp.int32), "width=192"),
    ],
)
def test_impossible_inputs_are_rejected_with_a_suggested_fix(fields, x, message):
    with pytest.raises(jd.Refused, match=message):
        GPT(**{**SMALL, **fields}).init(jax.random.key(0), x)
