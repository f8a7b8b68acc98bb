"""A generated loss is exact in parts, or is rejected because it combines examples; none is silently wrong."""

import warnings

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax
from stand_ins.split_losses import BATCH, N, assert_exact, errors, penalty, predict

import jaxdist as jd

pytestmark = pytest.mark.usefixtures("standard_promotion", "x64")

# These return a number for each token.
SOURCES = [
    errors,
    lambda p, b: predict(p, b)[..., 0],
    lambda p, b: lax.stop_gradient(errors(p, b)),
    lambda p, b: b["mask"] + 0.5,
    lambda p, b: b["reward"][:, None] * b["labels"],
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
]
ACROSS_ROWS = [
    lambda x, y, s: x * jnp.roll(y, 1, 0),
    lambda x, y, s: x.cumsum(0),
    lambda x, y, s: jnp.sort(x, 0) * y,
    lambda x, y, s: x * y[::-1],
    lambda x, y, s: jax.nn.softmax(x @ y.T) @ y,
    lambda x, y, s: x * y[:1],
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
        is_mixed = rng.random() < 0.08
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

    loss = make_number(rng.integers(3), rng.integers(3))
    metric = make_number(rng.integers(2), 0)

    def loss_fn(params, batch):
        params, batch = jax.tree.map(
            lambda x: x.astype(float) if x.dtype.kind == "f" else x, (params, batch)
        )
        return loss(params, batch) + errors(params, batch).mean(), {"metric": metric(params, batch)}

    return loss_fn, choose(SPLITS), any(mixers)


@pytest.mark.parametrize(
    "seed",
    [pytest.param(i, marks=pytest.mark.medium if i < 12 else pytest.mark.slow) for i in range(200)],
)
def test_no_generated_loss_is_silently_wrong(seed):
    loss_fn, options, is_mixed = generate(seed)
    with warnings.catch_warnings(), jax.numpy_rank_promotion("allow"):
        warnings.filterwarnings("ignore", ".*runs the model once more")
        try:
            assert_exact(loss_fn, BATCH, **options)
        except jd.Refused:
            if not is_mixed:
                raise
