"""A generated loss has the gradient of the whole batch in every leaf and step, or is rejected."""

import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import lax
from jax.sharding import AxisType
from jax.sharding import PartitionSpec as P
from stand_ins.split_losses import BATCH, PARAMS, N, errors, penalty, predict

import jaxdist as jd

pytestmark = pytest.mark.usefixtures("standard_promotion", "x64")
RATE = 2.0**-10
# The experts add little to the loss, so an error in their gradient hides in that of all weights.
BRANCH = 1e-4
WEIGHTS = PARAMS | {"experts": np.stack([*PARAMS.values()]), "zero": np.zeros((N, N))}
WEIGHTS = jax.tree.map(np.float64, WEIGHTS)


def make_batch(step):
    """The first batch has no rewards, and a weight of zero."""
    rng = np.random.default_rng(step)
    batch = {name: rng.permutation(x) for name, x in BATCH.items()}
    batch = {name: np.float64(x) if x.dtype.kind == "f" else x for name, x in batch.items()}
    return batch | {"reward": step * batch["reward"], "weight": np.float64(step)}


def route(apply_experts):
    def add_experts(x, y, p):
        choice = (y[:, 0] > y[:, 1]).astype(jnp.int32)
        order = jnp.argsort(choice)
        sizes = jnp.bincount(choice, length=2).astype(jnp.int32)
        return x + BRANCH * apply_experts(x[order], p["experts"], sizes)[jnp.argsort(order)]

    return add_experts


def spread_over_devices(rows, experts, sizes):
    @jax.shard_map(in_specs=(P(), P("model"), P()), out_specs=P(), axis_names={"model"})
    def apply(rows, own, sizes):
        index = jnp.arange(len(rows))[:, None]
        is_own = (index >= sizes[0]) == (own[0, 0, 0] < 0)
        return lax.psum(jnp.where(is_own, rows @ own[0], 0), "model")

    return apply(rows, experts, sizes)


def in_shards(x):
    return jax.shard_map(
        jnp.sin, in_specs=P(None, "model"), out_specs=P(None, "model"), axis_names={"model"}
    )(x)


# These return a number for each token.
SOURCES = [
    errors,
    lambda p, b: predict(p, b)[..., 0],
    lambda p, b: lax.stop_gradient(errors(p, b)),
    lambda p, b: b["mask"] + 0.5,
    lambda p, b: b["reward"][:, None] * b["labels"],
    lambda p, b: b["weight"] * errors(p, b),
]
# These pass such an array `x` through weights; `y` is another one.
LAYERS = [
    lambda x, y, p: jnp.tanh(x @ p["head"]),
    lambda x, y, p: x + y @ p["zero"],
    route(lax.ragged_dot),
    route(spread_over_devices),
]
# These combine such an array `x` with another one `y`, or with a number `s`.
BY_ROW = [
    lambda x, y, s: x * y,
    lambda x, y, s: jnp.where(y > 1, x, 0.5 * x),
    lambda x, y, s: x - s,
    lambda x, y, s: x / (1 + s * s),
    lambda x, y, s: jnp.tanh(x) + x.mean(1, keepdims=True),
    lambda x, y, s: x.cumsum(1) + y[:, ::-1],
    lambda x, y, s: x - y.mean(0),
    lambda x, y, s: x / len(x),
    lambda x, y, s: x * jnp.linspace(1, 2, len(x))[:, None],
    lambda x, y, s: jnp.sin(x.T.reshape(-1)).reshape(N, -1).T,
    lambda x, y, s: lax.scan(lambda h, x: (jnp.tanh(h + x), h + x), y[:, 0], x.T)[1].T,
    lambda x, y, s: lax.map(jax.nn.softmax, x),
    lambda x, y, s: lax.cond(s > 0.5, jnp.sin, jnp.cos, x),
    lambda x, y, s: x * x[jnp.arange(len(x)), y.argmax(1)][:, None],
    lambda x, y, s: jnp.take_along_axis(x, jnp.argsort(y, 1), 1),
    lambda x, y, s: jnp.subtract(*jnp.split(jnp.sin(jnp.concatenate([x, y])), 2)),
    lambda x, y, s: jnp.sin(jnp.concatenate([x, y, x]) * jnp.arange(3 * len(x))[:, None])[
        len(x) : -len(x)
    ],
    lambda x, y, s: in_shards(x) + y,
    lambda x, y, s: x.astype(jnp.bfloat16).astype(x.dtype),
]
ACROSS_ROWS = [
    lambda x, y, s: x * jnp.roll(y, 1, 0),
    lambda x, y, s: x.cumsum(0),
    lambda x, y, s: jnp.sort(x, 0) * y,
    lambda x, y, s: x * y[::-1],
    lambda x, y, s: jax.nn.softmax(x @ y.T) @ y,
    lambda x, y, s: x * y[:1],
    lambda x, y, s: x + x[jnp.argsort(y[:, 0])],
    lambda x, y, s: x + y[jnp.argsort(y.argmax(1))],
    lambda x, y, s: x * y[y.argmax(1)],
    lambda x, y, s: x.at[y.argmax(1)].add(y),
    lambda x, y, s: x - jnp.quantile(y, 0.3),
    lambda x, y, s: x * jnp.concatenate(jnp.split(y, 2)[::-1]),
    lambda x, y, s: x - y.reshape(-1, 8, N).mean(1).repeat(8, 0),
    lambda x, y, s: x - jnp.tile(y.reshape(2, -1, N).mean(0), (2, 1)),
    lambda x, y, s: x + jnp.pad(y, ((0, 1), (0, 0)))[1:],
    lambda x, y, s: lax.scan(lambda h, x: (jnp.tanh(h + x),) * 2, y[0], x)[1],
]
REDUCTIONS = [
    lambda x, m: x.mean(),
    lambda x, m: x.sum(),
    lambda x, m: (x * m).sum() / m.sum(),
    lambda x, m: x.mean(where=m > 0),
    lambda x, m: (x * (m / m.sum())).sum(),
    lambda x, m: x.max(),
    lambda x, m: x.min(1).mean(),
    lambda x, m: x.var(),
    lambda x, m: jnp.square(x.mean(0)).sum(),
    lambda x, m: jnp.einsum("bs,bt->st", x, m).max() / len(x),
    lambda x, m: (x > 1).sum() / (m > 0).sum(),
    lambda x, m: lax.scan(lambda total, row: (total + row.sum(), None), 0.0, x)[0],
    lambda x, m: lax.scan(
        lambda t, xm: (t + (xm[0] * xm[1]).sum() / xm[1].sum(), None), 0.0, (x.T, m.T + 1)
    )[0],
    lambda x, m: jax.nn.logsumexp(x),
]
OF_NUMBERS = [
    lambda s, t, p: s + t,
    lambda s, t, p: s * t,
    lambda s, t, p: s / (1 + t * t),
    lambda s, t, p: jnp.log1p(s * s) - t,
    lambda s, t, p: s + 0.1 * penalty(p),
    lambda s, t, p: jnp.maximum(s, t) + s,
]
WRAPPERS = [lambda f: f, lambda f: f, jax.jit, jax.checkpoint]
SPLITS = [
    {"accumulate": 2},
    {"accumulate": 4},
    {"accumulate": 16},
    {"worker_axis": "data"},
    {"worker_axis": "data", "accumulate": 4},
]


def generate(seed):
    """A loss, how to split its batch, and whether it combines examples."""
    rng = np.random.default_rng(seed)
    mixers = []

    def choose(options):
        return options[rng.integers(len(options))]

    def make_array(depth):
        if depth == 0:
            return choose(SOURCES)
        if rng.random() < 0.25:
            layer, x, y = choose(LAYERS), make_array(depth - 1), choose(SOURCES)
            return choose(WRAPPERS)(lambda p, b: layer(x(p, b), y(p, b), p))
        is_mixed = rng.random() < 0.3
        combine = choose(ACROSS_ROWS if is_mixed else BY_ROW)
        mixers.append(is_mixed)
        x, y, s = make_array(depth - 1), choose(SOURCES), make_number(0, depth=0)
        return choose(WRAPPERS)(lambda p, b: combine(x(p, b), y(p, b), s(p, b)))

    def make_number(terms, depth):
        if terms == 0:
            reduce, x = choose(REDUCTIONS), make_array(depth)
            return choose(WRAPPERS)(lambda p, b: reduce(x(p, b), b["mask"]))
        combine = choose(OF_NUMBERS)
        s, t = make_number(terms - 1, depth), make_number(0, rng.integers(2))
        return lambda p, b: combine(s(p, b), t(p, b), p)

    loss = make_number(rng.integers(3), rng.integers(1, 4))
    metric = make_number(0, rng.integers(2))

    def loss_fn(params, batch):
        params = jax.tree.map(lambda x: x.astype(float), params)
        return loss(params, batch) + errors(params, batch).mean(), {"metric": metric(params, batch)}

    options = dict(choose(SPLITS))
    if rng.random() < 0.15:
        options["compute_dtype"] = jd.MixedPrecision(jnp.bfloat16, keep_batch=[*BATCH])
    return loss_fn, options, any(mixers)


def compare_steps(loss_fn, options):
    """Asserts that each step equals `jax.grad`, in each leaf relative to the size of that leaf."""
    dtype = jnp.bfloat16 if "compute_dtype" in options else float

    @jax.jit
    def differentiate(params, batch):
        rounded = jax.tree.map(lambda x: x.astype(dtype).astype(float), params)
        return jax.value_and_grad(loss_fn, has_aux=True)(rounded, batch)

    trainer = jd.execute(jd.all_reduce(optax.sgd(RATE)), loss_fn, **options)
    state = trainer.init(jax.device_put(WEIGHTS, P()))
    has_bfloat16 = dtype is not float or "bf16" in str(
        differentiate.trace(WEIGHTS, make_batch(0)).jaxpr
    )
    for batch in map(make_batch, range(3)):
        before = jax.device_get(trainer.readout(state))
        state, metrics = trainer.step(state, batch)
        (loss, aux), gradient = differentiate(before, batch)
        after = jax.device_get(trainer.readout(state))
        got = {name: (before[name] - after[name]) / RATE for name in before} | metrics
        for name, expected in (gradient | aux | {"loss": loss}).items():
            error, size = np.linalg.norm(got[name] - expected), np.linalg.norm(expected)
            assert error <= (2e-2 if has_bfloat16 else 1e-6) * size + 1e-11, name


@pytest.mark.parametrize(
    "seed",
    [pytest.param(i, marks=pytest.mark.medium if i < 6 else pytest.mark.slow) for i in range(300)],
)
def test_no_generated_loss_is_silently_wrong(seed):
    loss_fn, options, is_mixed = generate(seed)
    mesh = jax.make_mesh((2, 2), ("data", "model"), (AxisType.Auto,) * 2, devices=jax.devices()[:4])
    with warnings.catch_warnings(), jax.numpy_rank_promotion("allow"), jax.set_mesh(mesh):
        warnings.filterwarnings(
            "ignore", ".*(runs the model once more|more passes|multiple of|cannot be shared)"
        )
        try:
            compare_steps(loss_fn, options)
        except jd.Refused as error:
            refusal = str(error)
        else:
            return
    assert is_mixed or "again and again" in refusal, refusal
    assert f"{__file__}:" in refusal
