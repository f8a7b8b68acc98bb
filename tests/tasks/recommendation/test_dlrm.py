"""What DLRM promises: the values of a plain NumPy model, separate tables, and equal steps if split."""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdist as jd
from jaxdist.models import DLRM, dlrm_sharding

MODEL = DLRM(rows=(7, 300, 2), width=8, bottom=(5,), top=(6,))


def batch(*shape, seed=0):
    """Numbers, categories and clicks of examples [*shape]."""
    draw = np.random.default_rng(seed)
    return {
        "dense": draw.normal(size=(*shape, 4)).astype(np.float32),
        "category": draw.integers(0, MODEL.rows, (*shape, 3)).astype(np.int32),
        "label": draw.integers(0, 2, shape).astype(np.float32),
    }


def parameters(*, seed=0):
    """Drawn anew for every leaf: zeros of the biases would hide mistakes."""
    x = batch(1)
    shapes = jax.eval_shape(MODEL.init, jax.random.key(0), x["dense"], x["category"])["params"]
    draw = np.random.default_rng(seed).normal
    return jax.tree.map(lambda x: np.float32(draw(0, 0.5, x.shape)), shapes)


def loss(params, batch, key):
    logits = MODEL.apply({"params": params}, batch["dense"], batch["category"])
    return optax.sigmoid_binary_cross_entropy(logits, batch["label"]).mean(), {}


def test_the_logits_equal_those_of_numpy_with_a_table_for_each_feature():
    params, x = parameters(), batch(20)
    tables = np.split(np.float64(params["embeddings"]), np.cumsum(MODEL.rows)[:-1])

    def layer(h, name):
        return h @ np.float64(params[name]["kernel"]) + params[name]["bias"]

    expected = []
    for dense, category in zip(x["dense"], x["category"], strict=True):
        bottom = np.maximum(layer(np.maximum(layer(dense, "bottom_0"), 0), "bottom_1"), 0)
        vectors = [bottom, *(table[row] for table, row in zip(tables, category, strict=True))]
        pairs = [vectors[i] @ vectors[j] for i in range(4) for j in range(i + 1, 4)]
        hidden = np.maximum(layer(np.concatenate([bottom, pairs]), "top_0"), 0)
        expected.append(layer(hidden, "top_out")[0])
    logits = jax.jit(MODEL.apply)({"params": params}, x["dense"], x["category"])
    np.testing.assert_allclose(logits, expected, atol=1e-5)


def test_a_category_beyond_its_table_does_not_read_the_next_one():
    x, apply = batch(1), partial(jax.jit(MODEL.apply), {"params": parameters()})
    last, beyond = ({**x, "category": np.array([[row, 5, 1]], np.int32)} for row in (6, 7))
    assert apply(last["dense"], last["category"]) == apply(beyond["dense"], beyond["category"])


@pytest.mark.medium
def test_tables_start_uniform_with_the_variance_of_their_size():
    x = batch(1)
    params = jax.jit(MODEL.init)(jax.random.key(0), x["dense"], x["category"])["params"]
    for count, table in zip(
        MODEL.rows, np.split(params["embeddings"], np.cumsum(MODEL.rows)[:-1]), strict=True
    ):
        assert 0.8 * count**-0.5 < np.abs(table).max() <= count**-0.5


def trainer_on(workers, fsdp, model):
    devices = np.array(jax.devices()[: workers * fsdp * model]).reshape(workers, fsdp, model)
    return jd.execute(
        jd.all_reduce(optax.sgd(0.5)),
        loss,
        workers=2,
        mesh=jax.sharding.Mesh(devices, ("worker", "fsdp", "model")),
        sharding=dlrm_sharding(fsdp=fsdp, model=model),
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "sizes", [(2, 2, 2), *(pytest.param(n, marks=pytest.mark.slow) for n in [(2, 1, 4), (1, 4, 1)])]
)
def test_steps_with_split_tables_equal_those_of_whole_ones(sizes):
    """Two workers with different data, on groups of devices or together on one group."""
    trainer, expected = trainer_on(*sizes), parameters()
    gradient = jax.jit(jax.grad(lambda params, x: loss(params, x, None)[0]))
    state = trainer.init(parameters())
    for seed in range(3):
        x = batch(2, 16, seed=seed)
        state, _ = trainer.step(state, x)
        slope = gradient(expected, jax.tree.map(np.concatenate, x))
        expected = jax.tree.map(lambda p, g: p - np.float32(0.5) * g, expected, slope)
    reached = trainer.readout(state)
    jax.tree.map(partial(np.testing.assert_allclose, atol=1e-5), reached, expected)
    table = reached["embeddings"].addressable_shards[0].data
    assert table.shape == (309, 8 // (sizes[1] * sizes[2]))


@pytest.mark.slow
def test_neither_the_table_nor_the_vectors_of_all_examples_travel():
    """A device sends its share of the vectors, twice, and numbers of rows."""
    trainer = trainer_on(1, 2, 2)
    few, many = (
        jd.audit.inspect(trainer.lower(parameters(), batch(2, count))).sent() for count in (16, 80)
    )
    examples = 2 * 64  # of both workers, which share the devices
    vectors, numbers = 4 * 3 * 8 * examples, 4 * 3 * examples
    assert many - few <= 2 * vectors / 4 + numbers
    assert few < 4 * 309 * 8


@pytest.mark.medium
def test_bfloat16_changes_the_logits_little_and_leaves_them_float32(standard_promotion):
    x, params = batch(20), {"params": parameters()}
    narrow = DLRM(MODEL.rows, 8, (5,), (6,), jnp.bfloat16)
    logits = jax.jit(narrow.apply)(params, x["dense"], x["category"])
    assert logits.dtype == jnp.float32
    exact = jax.jit(MODEL.apply)(params, x["dense"], x["category"])
    np.testing.assert_allclose(logits, exact, atol=0.1)


@pytest.mark.parametrize(
    ("rows", "dense", "category", "message"),
    [
        ((), jnp.zeros((2, 4)), jnp.zeros((2, 0), jnp.int32), r"rows=\(1000, 20\)"),
        ((5, 3), jnp.zeros((2, 4)), jnp.zeros((2, 3), jnp.int32), r"\[batch, 2\]"),
        ((5, 3), jnp.zeros((2, 4)), jnp.zeros((2, 2)), r"astype\(jnp.int32\)"),
    ],
)
def test_impossible_inputs_are_rejected(rows, dense, category, message):
    with pytest.raises(jd.Refused, match=message):
        DLRM(rows).init(jax.random.key(0), dense, category)
