"""Algorithms with many local steps between two averages, written by hand on stacked arrays."""

import jax
import jax.numpy as jnp
from jax import lax

import jaxdist as jd
from benchmarks.by_hand.problem import (
    OUTER,
    RULE,
    Pair,
    begun,
    each_moved,
    gradients,
    mean,
    minus,
    moved,
    plus,
    stacked,
)

PERIOD = 4


def local_sgd() -> Pair:
    """Local steps, and every fourth time the mean."""

    def step(state, batch):
        x, m, t = state
        value, g = gradients(x, batch)
        x, m = each_moved(g, m, x)
        x = lax.cond((t + 1) % PERIOD == 0, lambda x: stacked(mean(x)), lambda x: x, x)
        return (x, m, t + 1), value

    return Pair(
        jd.local_sgd(RULE, period=PERIOD),
        lambda params: (*begun(params), jnp.int32(0)),
        step,
        lambda state: state[0],
    )


def _outer(algorithm: jd.Algorithm, begin, server) -> Pair:
    """Local steps; every fourth time `server(z, memory, x)` returns z, its memory, and the next x."""

    def step(state, batch):
        x, m, z, memory, t = state
        value, g = gradients(x, batch)
        x, m = each_moved(g, m, x)

        def synchronized(rooms):
            x, z, memory = rooms
            z, memory, start = server(z, memory, mean(x))
            return stacked(start), z, memory

        rooms = (x, z, memory)
        x, z, memory = lax.cond((t + 1) % PERIOD == 0, synchronized, lambda kept: kept, rooms)
        return (x, m, z, memory, t + 1), value

    def init(params):
        return *begun(params), params, begin(params), jnp.int32(0)

    return Pair(algorithm, init, step, lambda state: state[0])


def diloco() -> Pair:
    """Every fourth time an outer optimizer steps along the mean displacement."""

    def server(z, memory, average):
        z, memory = moved(OUTER, minus(z, average), memory, z)
        return z, memory, z

    return _outer(jd.diloco(RULE, OUTER, period=PERIOD), OUTER.init, server)


def _zeros(params):
    return jax.tree.map(jnp.zeros_like, params)


def slow_momentum() -> Pair:
    """Every fourth time a momentum step along the mean displacement."""

    def server(z, u, average):
        u = jax.tree.map(lambda u, z, x: 0.7 * u + (z - x) / 0.05, u, z, average)
        z = jax.tree.map(lambda z, u: z - 0.05 * u, z, u)
        return z, u, z

    return _outer(jd.slow_momentum(RULE, period=PERIOD, learning_rate=0.05), _zeros, server)


def block_momentum() -> Pair:
    """Every fourth time a momentum step along the mean displacement of the block."""

    def server(z, d, average):
        d = jax.tree.map(lambda d, x, z: 0.6 * d + x - z, d, average, z)
        z = plus(z, d)
        return z, d, z

    return _outer(jd.block_momentum(RULE, period=PERIOD, momentum=0.6), _zeros, server)


def streaming_diloco() -> Pair:
    """DiLoCo in two fragments, one every other step: leaves 0, 2, 4, and leaves 1, 3."""

    def step(state, batch):
        x, m, z, memory, t = state
        value, g = gradients(x, batch)
        x, m = each_moved(g, m, x)

        def synchronized(fragment):
            def of(rooms):
                x, z, memory = map(list, rooms)
                part, average = z[fragment::2], mean(x[fragment::2])
                part, memory[fragment] = moved(OUTER, minus(part, average), memory[fragment], part)
                x[fragment::2], z[fragment::2] = stacked(part), part
                return [x, z, memory]

            return of

        leaves, structure = jax.tree.flatten(x)
        which = jnp.array([0, 1, 0, 2])[t % PERIOD]  # fragment 0 after two steps, 1 after four
        branches = [lambda rooms: [*map(list, rooms)], synchronized(0), synchronized(1)]
        x, z, memory = lax.switch(which, branches, [leaves, z, memory])
        return (jax.tree.unflatten(structure, x), m, z, memory, t + 1), value

    def init(params):
        z = jax.tree.leaves(params)
        return *begun(params), z, [OUTER.init(z[0::2]), OUTER.init(z[1::2])], jnp.int32(0)

    algorithm = jd.streaming_diloco(RULE, OUTER, period=PERIOD, fragments=2)
    return Pair(algorithm, init, step, lambda state: state[0])


def federated() -> Pair:
    """Rounds of four steps; each begins at the mean, with new momentum."""

    def step(state, batch):
        x, m, t = state
        value, g = gradients(x, batch)
        x, m = each_moved(g, m, x)

        def next_round(rooms):
            x, m = rooms
            return stacked(mean(x)), jax.tree.map(jnp.zeros_like, m)

        x, m = lax.cond((t + 1) % PERIOD == 0, next_round, lambda kept: kept, (x, m))
        return (x, m, t + 1), value

    return Pair(
        jd.federated(RULE, local_steps=PERIOD),
        lambda params: (*begun(params), jnp.int32(0)),
        step,
        lambda state: state[0],
    )


METHODS = {
    "local_sgd": local_sgd,
    "diloco": diloco,
    "streaming_diloco": streaming_diloco,
    "federated": federated,
    "slow_momentum": slow_momentum,
    "block_momentum": block_momentum,
}
