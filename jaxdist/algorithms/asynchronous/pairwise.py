"""AD-PSGD: a worker that finishes a gradient averages with one neighbor, without a server."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxdist import worker
from jaxdist.algorithms.asynchronous.arrivals import arrives, check_size
from jaxdist.algorithms.asynchronous.stale_workers import check_clock
from jaxdist.algorithms.base import (
    Algorithm,
    MeanReadout,
    Resize,
    State,
    apply,
    check_optimizer,
    local_init,
    size_bytes,
)
from jaxdist.algorithms.decentralized.topology_checks import (
    check_doubly_stochastic,
    messages_per_step,
)
from jaxdist.algorithms.resize_rules import average_workers
from jaxdist.communication import mixing, reduction
from jaxdist.errors import Refused
from jaxdist.simulation.clock import Clock, Times
from jaxdist.topology import Topology
from jaxdist.topology.matcha import matchings
from jaxdist.topology.rounds import metropolis
from jaxdist.type_aliases import Params, PyTree


class PairwiseShared(NamedTuple):
    """The state that all workers share, computed without messages.

    Attributes:
      times: the times of the clock.
      missed: int32 [W], how often other workers have averaged with a worker since it took its copy.
      staleness: int32 [4 W], a histogram: the number of gradients that missed 0, 1, ... such averages; the
        last entry counts all that missed more.
    """

    times: Times
    missed: jax.Array
    staleness: jax.Array


class PairwiseLocal(NamedTuple):
    """The state of one worker.

    Attributes:
      params: shaped like the parameters.
      copy: y_i, shaped like the parameters, at which its gradient is taken.
      inner: the state of the optax optimizer.
    """

    params: Params
    copy: Params
    inner: PyTree


def pairwise(inner: optax.GradientTransformation, topology: Topology, *, clock: Clock) -> Algorithm:
    """Simulated asynchronous decentralized SGD: a worker that finishes averages with one neighbor.

    The asynchrony is simulated: all workers run in lockstep, and a simulated clock decides whose update
    arrives when. On real hardware a step still waits for the slowest device. Only `jd.Joint` with a quorum
    really does not wait.

    With x_i the parameters of worker i, y_i the copy that it took when it began its gradient, P(t) the
    pairs of step t and u_i the update of `inner` for grad f_i(y_i),

        x_i <- sum_j P(t)_ij x_j        if i or its partner has finished a gradient: their mean
        x_i <- x_i + u_i;  y_i <- x_i   if i has finished a gradient

    A step is one tick of the clock: all workers that finish before any worker finishes for the second time.
    The partner takes part in the average even if it is still computing; its gradient then belongs to an older
    copy than the parameters to which it is applied. So in simulated time, a slow worker delays no other
    worker. If all workers finish in every step, this is `gossip` in the order `combine_while_adapt`. A pair
    averages once in a step, even if both have finished.

    It reports `staleness`, int32 [4 W], a histogram of the number of averages with others that each
    gradient had missed when it was applied; and `simulated_seconds`. An idle worker computes nothing if it
    has a device of its own; if several workers share a device, its gradient is computed and masked.

    Args:
      inner: the local optimizer. It sees one worker's gradients and never communicates; its state stays on
        the worker, and changes only when the worker finishes a gradient.
      topology: rounds of pairs, for example `jd.topology.random_matching(8, 16, seed=0)` or
        `jd.topology.one_peer_hypercube(8)`, one round per step; or one undirected graph, whose links
        are split into alternating rounds of pairs.
      clock: how long each worker's gradients take; its size is the number of workers.

    Returns:
      An `Algorithm`. Shared state: `PairwiseShared`. State of each worker: `PairwiseLocal`.

    Raises:
      Refused: the topology is directed or has rounds in which a worker has several neighbors, `clock` is not
        a clock or has another size, or `inner` is not an optax optimizer.

    Communication:
      Per step, every worker sends size(params) bytes to its partner, even if the pair does not average,
      because the permutes of an XLA program are fixed. The readout is one all-reduce.

    Example:
      >>> import jax.numpy as jnp, optax, jaxdist as jd
      >>> loss = lambda x, target, key: (jnp.sum((x - target) ** 2), {})
      >>> clock = jd.clock.speeds([1.0, 1.0, 1.0, 1.0])
      >>> algorithm = jd.pairwise(optax.sgd(0.05), jd.topology.ring(4), clock=clock)
      >>> trainer = jd.execute(algorithm, loss, workers=4)
      >>> state = trainer.init(jnp.zeros(()))
      >>> state, metrics = trainer.steps(state, jnp.tile(jnp.arange(4.0), (200, 1)))
      >>> print(f"{trainer.readout(state):.2f}")
      1.50

    References:
      Lian et al., Asynchronous Decentralized Parallel Stochastic Gradient Descent, ICML 2018.
      arXiv:1710.06952
    """
    check_optimizer("inner", inner)
    pairs = _split_into_pairs(topology)
    check_clock("pairwise", clock)
    partners = np.stack([_find_partners(pairs, t) for t in range(pairs.period)])

    def init(params: Params) -> State:
        check_size(clock)
        missed = jnp.zeros(clock.size, jnp.int32)
        histogram = jnp.zeros(4 * clock.size, jnp.int32)
        local = PairwiseLocal(params, params, local_init(inner, params))
        return State(jnp.int32(0), PairwiseShared(clock.start(), missed, histogram), local)

    def update(grads: Params, state: State, *, key, value, objective) -> State:
        shared: PairwiseShared = state.shared
        local: PairwiseLocal = state.local
        t = state.step
        me = worker.index()

        alive = worker.alive()
        tick, times = clock.tick(shared.times, alive=alive)
        active = tick.active
        partner_is_active = active[jnp.asarray(partners)[t % pairs.period]]
        averages = active | partner_is_active
        if alive is not None:
            averages &= alive

        adapted, inner_state = apply(
            inner, grads, local.inner, local.params, value=value, objective=objective
        )

        def average_and_step(mixed: jax.Array, old: jax.Array, new: jax.Array) -> jax.Array:
            x = jnp.where(averages[me], mixed, old)
            return jnp.where(active[me], x + (new - old), x)

        def where_active(new: PyTree, old: PyTree) -> PyTree:
            return jax.tree.map(lambda new, old: jnp.where(active[me], new, old), new, old)

        mixed = mixing.mix(local.params, pairs, t)
        x = jax.tree.map(average_and_step, mixed, local.params, adapted)
        y = where_active(x, local.copy)
        local = PairwiseLocal(x, y, where_active(inner_state, local.inner))

        return State(
            t + 1, PairwiseShared(times, *_count_staleness(shared, active, averages)), local
        )

    def resize(state: State, fresh: State) -> State:
        local = average_workers(state.local, fresh.local)
        shared = fresh.shared._replace(times=clock.afresh(state.shared.times))
        return State(state.step, shared, local._replace(copy=local.params))

    return Algorithm(
        name="pairwise",
        init=init,
        gradient_at=lambda state: state.local.copy,
        update=update,
        readout=MeanReadout(
            lambda state: reduction.mean(state.local.params), lambda state: state.local.params
        ),
        active=lambda state: arrives(clock, state.shared.times),
        bytes_per_step=lambda params, step: messages_per_step(pairs, step) * size_bytes(params),
        report=lambda state: {
            "simulated_seconds": state.shared.times.now,
            "staleness": state.shared.staleness,
        },
        resize=Resize(
            resize,
            "simulated time is kept; every worker starts from the workers' mean parameters and mean "
            "optimizer state",
        ),
        rooms=(PairwiseShared, PairwiseLocal),
        inner=inner,
    )


def _count_staleness(
    shared: PairwiseShared, active: jax.Array, averages: jax.Array
) -> tuple[jax.Array, jax.Array]:
    """How many averages each worker's gradient has missed, and the histogram of those that were applied."""
    bins = jnp.minimum(shared.missed, len(shared.staleness) - 1)
    histogram = shared.staleness.at[bins].add(active.astype(jnp.int32))
    return jnp.where(active, 0, shared.missed + averages.astype(jnp.int32)), histogram


def _split_into_pairs(topology: Topology) -> Topology:
    """The topology as rounds in which every worker has at most one neighbor."""
    check_doubly_stochastic("pairwise", topology)
    if topology.symmetric and topology.degree <= 1:
        return topology
    if topology.directed or topology.period > 1:
        raise Refused(
            "pairwise needs a topology in which every worker has at most one neighbor in a step, and was "
            f"given {topology!r}; write jd.topology.random_matching({topology.size}, 16, seed=0), or an "
            f"undirected graph such as jd.topology.ring({topology.size}), which is split into pairs"
        )
    rounds = [metropolis(p[:, 0], p[:, 1], size=topology.size) for p in matchings(topology)]
    return Topology(f"pairs of {topology.name}", tuple(rounds))


def _find_partners(pairs: Topology, step: int) -> np.ndarray:
    """The partner of each worker; the worker itself if it has none."""
    neighbors = pairs.neighbors(step)
    return np.array([others[0] if others else i for i, others in enumerate(neighbors)], np.int32)
