"""Cases of the methods in which workers are stale."""

import functools
import itertools

import jax
import numpy as np
import optax
import references
from references import events

import jaxdist as jd
from cases.base import Case, over

MOMENTUM = dict(ours=optax.sgd(0.1, momentum=0.5), reference=references.momentum(0.1, 0.5))
ADAGRAD = dict(ours=optax.adagrad(0.1), reference=references.adagrad(0.1))
MISSED = 0.6
NESTEROV = optax.sgd(0.7, momentum=0.6, nesterov=True), references.momentum(0.7, 0.6, True)
FADING = jd.polynomial(0.5), lambda staleness: (1 + staleness) ** -0.5


def clock(W):
    """Everybody has a speed of its own, no two in a simple ratio: no ties, ever new orders."""
    return jd.clock.speeds(np.sqrt(np.linspace(1.0, 11.0, W)).tolist())


@functools.cache
def arrivals(W, bound=None, steps=40):
    """Who arrives in each step, in their order: what a reference takes for time."""
    timer = clock(W)
    tick, times = jax.jit(functools.partial(timer.tick, bound=bound)), timer.start()
    lists = []
    for _ in range(steps):
        arrival, times = tick(times)
        rank = np.asarray(arrival.rank)
        lists.append([int(i) for i in np.argsort(rank) if rank[i] < W])
    return lists


def _served(make, optimizer, server="replicated", bound=None, **arguments):
    """A method on a server; where the server stands is not the reference's business."""
    options = dict(arguments) if bound is None else dict(arguments, bound=bound)
    return Case(
        make=lambda W: make(optimizer["ours"], clock=clock(W), server=server, **options),
        reference=lambda W: dict(
            inner=optimizer["reference"], arrivals=arrivals(W, bound), **options
        ),
    )


def _shown(W, steps=40, dimension=5):
    """Which components a worker of hogwild reads at each step: from the keys of a run of seed 0."""

    def row(t, i):
        key = jax.random.fold_in(jax.random.fold_in(jax.random.key(0), t), np.uint32(2**32 - 1))
        (leaf,) = jax.random.split(jax.random.fold_in(key, i), 1)
        return ~jax.random.bernoulli(leaf, MISSED, (dimension,))

    rows = jax.vmap(jax.vmap(row, (None, 0)), (0, None))
    return np.asarray(rows(np.arange(steps, dtype=np.int32), np.arange(W, dtype=np.int32)))


def _seconds(W):
    """The durations of `clock(W)`, as the reference of events takes them."""
    left = np.asarray(clock(W).start().left, np.float64)
    return lambda i, k: left[i]


def _local(ours, reference, *, weight=(None, None), merge="mean", parts=(), **optimizers):
    """Local steps without a barrier; `ours` and `reference` are the outer optimizer, `weight` is a pair."""

    @functools.cache
    def delivers():
        waits = {name: optimizers[name] for name in ("wait", "grace") if name in optimizers}
        ticks = events.ticks(events.events(_seconds(8), 8, **optimizers), _seconds(8), **waits)
        return [any(event.delivers for event in tick) for tick in itertools.islice(ticks, 40)]

    return Case(
        make=lambda W: jd.asynchronous_local(
            MOMENTUM["ours"], ours, clock=clock(W), weight=weight[0], merge=merge, **optimizers
        ),
        reference=lambda W: dict(
            optimizers,
            inner=MOMENTUM["reference"],
            outer=reference,
            seconds=_seconds(W),
            weight=weight[1],
            merge=merge,
            parts=parts,
        ),
        branch=lambda t: f"case {int(delivers()[t])}",
        parts=parts,
    )


def _pairs(W):
    return jd.topology.random_matching(W, 3, seed=0)


CASES: dict[str, dict[str, Case]] = {
    "downpour": {
        "replicated": _served(jd.downpour, ADAGRAD),
        "sharded": _served(jd.downpour, ADAGRAD, "sharded"),
        "sums": _served(jd.downpour, MOMENTUM, push_every=2, pull_every=3),
    },
    "stale_synchronous": {
        "replicated": _served(jd.stale_synchronous, MOMENTUM, bound=2),
        "sharded": _served(jd.stale_synchronous, MOMENTUM, "sharded", bound=1),
    },
    "asynchronous_local": {
        "delayed momentum": _local(
            jd.delayed_nesterov(0.2, 0.5, every=3),
            references.delayed_nesterov(0.2, 0.5, 3),
            local_steps=2,
        ),
        "a buffer": _local(*NESTEROV, local_steps=2, buffer=3, weight=FADING),
        "a quorum": _local(*NESTEROV, local_steps=2, buffer=3, wait=True),
        "directions, with grace": _local(
            *NESTEROV,
            local_steps=2,
            buffer=2,
            grace=0.2,
            weight=FADING,
            merge="directions",
            parts=(2, 3),
        ),
    },
    "delay_compensated": {
        "replicated": _served(jd.delay_compensated, MOMENTUM, strength=0.1),
        "sharded": _served(jd.delay_compensated, MOMENTUM, "sharded", strength=0.1),
    },
    "hogwild": {
        "torn": Case(
            make=lambda W: jd.hogwild(MOMENTUM["ours"], clock=clock(W), missed=MISSED),
            reference=lambda W: dict(
                inner=MOMENTUM["reference"], arrivals=arrivals(W), shown=_shown(W)
            ),
        ),
    },
    "elastic_averaging": {
        "together": Case(
            make=lambda W: jd.elastic_averaging(MOMENTUM["ours"], period=3, attraction=0.1),
            reference=lambda W: dict(inner=MOMENTUM["reference"], period=3, attraction=0.1),
            branch=lambda t: f"case {int((t + 1) % 3 == 0)}",
        ),
        "by arrivals": Case(
            make=lambda W: jd.elastic_averaging(
                MOMENTUM["ours"], period=2, attraction=0.3, clock=clock(W)
            ),
            reference=lambda W: dict(
                inner=MOMENTUM["reference"], period=2, attraction=0.3, arrivals=arrivals(W)
            ),
        ),
    },
    "pairwise": {
        "by arrivals": Case(
            make=lambda W: jd.pairwise(MOMENTUM["ours"], _pairs(W), clock=clock(W)),
            reference=lambda W: dict(
                inner=MOMENTUM["reference"], matrix=over(_pairs(W)), arrivals=arrivals(W)
            ),
            branch=lambda t: f"case {t % 3}",
        ),
    },
    "delayed": {
        "by 3": Case(
            make=lambda W: jd.delayed(MOMENTUM["ours"], delay=3),
            reference=lambda W: dict(inner=MOMENTUM["reference"], delay=3),
        ),
    },
}
