"""Hand-written asynchronous algorithms; the arrival times of the workers are computed beforehand."""

from collections.abc import Callable
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

import jaxdist as jd
from benchmarks.by_hand.problem import (
    RULE,
    WORKERS,
    Pair,
    begun,
    each_moved,
    gradients,
    mean,
    mean_gradient,
    minus,
    moved,
    plus,
    stacked,
)

CLOCK = jd.clock.speeds([1.0, 1.0, 1.0, 0.25])


def arrivals(steps: int, *, bound: int | None = None) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """For each step the workers in order of arrival, how many arrive, and after which arrival each pulls."""
    tick, times = jax.jit(partial(CLOCK.tick, bound=bound)), CLOCK.start()
    rows = []
    for _ in range(steps):
        turn, times = tick(times)
        rows.append((np.argsort(turn.rank), np.sum(turn.active), np.asarray(turn.begins)))
    order, count, pulls = map(np.array, zip(*rows, strict=True))
    return order.astype(np.int32), count.astype(np.int32), pulls.astype(np.int32)


def at(tree: Any, i: Any) -> Any:
    """Row i of every leaf."""
    return jax.tree.map(lambda x: x[i], tree)


def put(tree: Any, i: Any, row: Any) -> Any:
    """The tree with row i of every leaf replaced."""
    return jax.tree.map(lambda x, row: x.at[i].set(row), tree, row)


def _served(
    algorithm: jd.Algorithm,
    compensated: Callable[..., Any] = lambda x, g, copy: g,
    read: Callable[..., Any] | None = None,
) -> Pair:
    """Workers push in the order of arrival, and each pulls right after its push.

    `read(key, new, old)` returns what a worker has after its pull; None: the new parameters.
    """
    order, count, _ = arrivals(64)

    def step(state, batch):
        x, m, copies, t = state
        value, g = gradients(copies, batch)
        key = jax.random.fold_in(jax.random.fold_in(jax.random.key(0), t), np.uint32(2**32 - 1))

        def push(k, carry):
            x, m, copies = carry
            i = jnp.asarray(order)[t % 64, k]
            x, m = moved(RULE, compensated(x, at(g, i), at(copies, i)), m, x)
            return x, m, put(copies, i, x)

        x, m, pulled = lax.fori_loop(0, jnp.asarray(count)[t % 64], push, (x, m, copies))
        if read is not None:
            keys = jax.vmap(lambda i: jax.random.fold_in(key, i))(jnp.arange(WORKERS))
            pulled = jax.vmap(read)(keys, pulled, copies)
        return (x, m, pulled, t + 1), value

    def init(params):
        return params, RULE.init(params), stacked(params), jnp.int32(0)

    return Pair(algorithm, init, step, lambda state: state[2])


def downpour() -> Pair:
    """The server steps along each gradient as it arrives."""
    return _served(jd.downpour(RULE, clock=CLOCK))


def delay_compensated() -> Pair:
    """Downpour whose gradients are extrapolated to the server's parameters."""

    def compensated(x, g, copy):
        return jax.tree.map(lambda x, g, c: g + 0.1 * g * g * (x - c), x, g, copy)

    return _served(jd.delay_compensated(RULE, clock=CLOCK, strength=0.1), compensated)


def hogwild() -> Pair:
    """Downpour in which a worker reads each element again with probability 1/2."""

    def read(key, new, old):
        leaves, structure = jax.tree.flatten(new)
        keys = jax.tree.unflatten(structure, list(jax.random.split(key, len(leaves))))
        return jax.tree.map(
            lambda key, new, old: jnp.where(jax.random.bernoulli(key, 0.5, new.shape), old, new),
            keys,
            new,
            old,
        )

    return _served(jd.hogwild(RULE, clock=CLOCK, missed=0.5), read=read)


def stale_synchronous() -> Pair:
    """Downpour in which a worker that is too far ahead pulls later, when the others have caught up."""
    order, count, pulls = arrivals(64, bound=1)

    def step(state, batch):
        x, m, copies, t = state
        value, g = gradients(copies, batch)

        def push(k, carry):
            x, m, rows = carry
            i = jnp.asarray(order)[t % 64, k]
            x, m = moved(RULE, at(rows, i), m, x)
            return x, m, put(rows, i, x)  # in place of its gradient

        x, m, after = lax.fori_loop(0, jnp.asarray(count)[t % 64], push, (x, m, g))
        pull = jnp.asarray(pulls)[t % 64]
        now = at(after, jnp.asarray(order)[t % 64, jnp.minimum(pull, WORKERS - 1)])
        copies = _where(pull < WORKERS, now, copies)
        return (x, m, copies, t + 1), value

    def init(params):
        return params, RULE.init(params), stacked(params), jnp.int32(0)

    algorithm = jd.stale_synchronous(RULE, clock=CLOCK, bound=1)
    return Pair(algorithm, init, step, lambda state: state[2])


def _where(mask: jax.Array, new: Any, old: Any) -> Any:
    """For each worker one of two rows; `mask`: bool `[workers]`."""
    return jax.tree.map(
        lambda new, old: jnp.where(mask.reshape(-1, *[1] * (new.ndim - 1)), new, old), new, old
    )


def elastic_averaging() -> Pair:
    """Every fourth time the workers and a center attract each other."""

    def step(state, batch):
        x, m, z, t = state
        value, g = gradients(x, batch)
        new, m = each_moved(g, m, x)

        def attracted(rooms):
            new, z = rooms
            pull = jax.tree.map(lambda x, z: 0.1 * (x - z[None]), x, z)
            center = jax.tree.map(lambda z, p: z + WORKERS * p, z, mean(pull))
            return minus(new, pull), center

        x, z = lax.cond((t + 1) % 4 == 0, attracted, lambda kept: kept, (new, z))
        return (x, m, z, t + 1), value

    return Pair(
        jd.elastic_averaging(RULE, period=4, attraction=0.1),
        lambda params: (*begun(params), params, jnp.int32(0)),
        step,
        lambda state: state[0],
    )


def pairwise() -> Pair:
    """A worker that has finished averages with its partner, and adds its update."""
    pairs = jd.topology.random_matching(WORKERS, 3, seed=0)
    partners = np.stack([(pairs.matrix(t) - np.eye(WORKERS)).argmax(1) for t in range(3)])
    order, count, _ = arrivals(64)
    finishes = np.stack(
        [np.isin(range(WORKERS), row[:n]) for row, n in zip(order, count, strict=True)]
    )

    def step(state, batch):
        x, copies, m, t = state
        value, g = gradients(copies, batch)
        new, new_m = each_moved(g, m, x)
        active, partner = jnp.asarray(finishes)[t % 64], jnp.asarray(partners)[t % 3]
        mixed = jax.tree.map(lambda x: (x + x[partner]) / 2, x)
        x_met = _where(active | active[partner], mixed, x)
        x = _where(active, plus(x_met, minus(new, x)), x_met)
        return (x, _where(active, x, copies), _where(active, new_m, m), t + 1), value

    def init(params):
        x, m = begun(params)
        return x, stacked(params), m, jnp.int32(0)

    return Pair(jd.pairwise(RULE, pairs, clock=CLOCK), init, step, lambda state: state[1])


def delayed() -> Pair:
    """A step along the mean gradient at the parameters of three steps before."""

    def step(state, batch):
        history, m, t = state
        value, g = mean_gradient(at(history, (t + 1) % 4), batch)
        x, m = moved(RULE, g, m, at(history, t % 4))
        return (put(history, (t + 1) % 4, x), m, t + 1), value

    def init(params):
        return stacked(params), RULE.init(params), jnp.int32(0)

    return Pair(
        jd.delayed(RULE, delay=3), init, step, lambda state: at(state[0], (state[2] + 1) % 4)
    )


METHODS = {
    "downpour": downpour,
    "stale_synchronous": stale_synchronous,
    "delay_compensated": delay_compensated,
    "hogwild": hogwild,
    "elastic_averaging": elastic_averaging,
    "pairwise": pairwise,
    "delayed": delayed,
}
