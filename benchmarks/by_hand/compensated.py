"""Hand-written algorithms whose sums must cancel over all workers, with jaxdist's compensated sums.

The elementwise sums are those of `jaxdist.mixing.compensated`, applied to stacked arrays. What is left of the
difference is the cost of everything else in jaxdist.
"""

import jax
import jax.numpy as jnp

from benchmarks.by_hand import compressed, decentralized
from benchmarks.by_hand.problem import RULE, WORKERS, Pair, begun, gradients, minus, plus, stacked
from jaxdist.mixing import compensated
from jaxdist.mixing.compensated import Sum, of_terms, scaled, split, times, zero_sum


def change(tree, weight=1 / 3) -> Sum:
    """What a worker gets from both neighbors on a ring, minus what it gives them."""

    def of(x):
        return of_terms([times(weight, jnp.roll(x, shift, 0) - x) for shift in (1, -1)])

    return split(of, tree)


def changes(g, m, x):
    """What the optimizer adds to the parameters of every worker, and its new state."""
    return jax.vmap(RULE.update)(g, m, x)


def _corrected(plain: Pair, combine) -> Pair:
    """`combine(x, x + u + d)` returns what is added to d, and what x gets in addition to u and the new d."""

    def init(params):
        x, m = begun(params)
        d = zero_sum(x)
        return x, d.low, d, m

    def step(state, batch):
        x, rest, d, m = state
        value, g = gradients(x, batch)
        u, m = changes(g, m, x)
        phi = jax.tree.map(lambda x, u, high, low: x + ((u + high) + low), x, u, *d)
        to_d, more = combine(x, phi)
        d = compensated.plus(d, to_d)
        if more is None:
            x, rest = compensated.moved(x, rest, d, u)
        else:
            x, rest = compensated.moved(x, rest, Sum(d.high, plus(d.low, more.low)), u, more.high)
        return (x, rest, d, m), value

    return plain._replace(init=init, step=step)


def exact_diffusion() -> Pair:
    """d <- d + (W phi - phi) / 2; x <- x + u + d."""
    plain = decentralized.exact_diffusion()
    return _corrected(plain, lambda x, phi: (scaled(change(phi), 0.5), None))


def d2() -> Pair:
    """The same with W = (I + ring) / 2 in place of (I + W) / 2."""
    return _corrected(decentralized.d2(), lambda x, phi: (change(phi, 1 / 6), None))


def extra() -> Pair:
    """d <- d + (W x - x) / 2; x <- x + u + d + (W x - x) / 2."""

    def combine(x, phi):
        half = scaled(change(x), 0.5)
        return half, half

    return _corrected(decentralized.extra(), combine)


def gradient_tracking() -> Pair:
    """c is the sum of what all exchanges of the tracker have changed: y = c + g."""

    def init(params):
        x, m = begun(params)
        return x, zero_sum(x), m, jnp.int32(0)

    def step(state, batch):
        x, c, m, t = state
        value, g = gradients(x, batch)
        y = jax.tree.map(lambda high, low, g: (high + g) + low, *c, g)
        received = jax.tree.map(lambda x: jnp.where(t == 0, jnp.zeros_like(x), x), change(y))
        u, m = changes(plus(y, received.high), m, x)
        x = plus(x, u)
        x = plus(x, change(x).high)
        return (x, compensated.plus(c, received), m, t + 1), value

    return decentralized.gradient_tracking()._replace(init=init, step=step)


def event_triggered() -> Pair:
    """The sent parameters may stay the same for many steps, and their rounding errors with them."""
    threshold = 1.0

    def init(params):
        x, m = begun(params)
        return x, zero_sum(x).low, m, stacked(params)

    def step(state, batch):
        x, rest, m, sent = state
        value, g = gradients(x, batch)
        u, m = changes(g, m, x)
        x = plus(x, u)
        squares = [jnp.square(a).sum(range(1, a.ndim)) for a in jax.tree.leaves(minus(x, sent))]
        sends = jnp.sqrt(sum(squares[1:], squares[0])) > threshold

        def chosen(new, old):
            return jnp.where(sends.reshape(WORKERS, *[1] * (new.ndim - 1)), new, old)

        sent = jax.tree.map(chosen, x, sent)
        x, rest = compensated.moved(x, rest, change(sent))
        return (x, rest, m, sent), value

    return decentralized.event_triggered()._replace(init=init, step=step)


def choco() -> Pair:
    """The sum f of all changes W h - h is kept, in place of their difference."""

    def init(params):
        x, m = begun(params)
        f = zero_sum(x)
        return x, f.low, m, f.low, f

    def step(state, batch):
        x, rest, m, h, f = state
        value, g = gradients(x, batch)
        u, m = changes(g, m, x)
        x = plus(x, u)
        sent = compressed.largest(minus(x, h))
        f = compensated.plus(f, change(sent))
        x, rest = compensated.moved(x, rest, scaled(f, 0.05))
        return (x, rest, m, plus(h, sent), f), value

    return compressed.choco()._replace(init=init, step=step)


METHODS = {
    "gradient_tracking": gradient_tracking,
    "exact_diffusion": exact_diffusion,
    "d2": d2,
    "extra": extra,
    "event_triggered": event_triggered,
    "choco": choco,
}
