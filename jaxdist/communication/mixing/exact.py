"""One weighted exchange with the neighbors: every worker's arrays become a weighted mean.

Arrays are sent in their own dtype, and weighted in at least float32. They are packed into buckets before the
round is selected, so that the size of the program does not grow with leaves x rounds.
"""

from collections.abc import Callable
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from jaxdist import worker
from jaxdist.communication.mixing.compensated import Sum, of_terms, times
from jaxdist.communication.mixing.faulty import Keeps, check_survivors, without_lost
from jaxdist.communication.mixing.rounds import (
    Factor,
    Links,
    check_size,
    distinct_rounds,
    gathers,
    links,
    tables,
)
from jaxdist.simulation import faults
from jaxdist.topology import Round, Topology
from jaxdist.type_aliases import PyTree
from jaxdist.worker import buckets

# Takes the own and the received arrays, their factors, and the factors that the receivers give the own
# arrays.
Combine = Callable[[list[jax.Array], list[Factor], list[Factor]], tuple[jax.Array, ...]]


def mix(
    tree: PyTree,
    topology: Topology,
    step: jax.Array,
    *,
    alive: jax.Array | None = None,
    dropped: jax.Array | None = None,
    keeps: Keeps | None = None,
    branch: int | None = None,
) -> PyTree:
    """Replaces every worker's arrays by the weighted mean over those it listens to at this step.

        x_i <- sum_j W(step)_ij x_j

    If a message is lost, its weight is added to the own value of either the receiver, so that its weights
    still sum to one, or the sender, so that the sum over all workers is preserved. Under a symmetric matrix a
    link fails in both directions, both choices are equivalent, and the mean over the present workers is
    preserved. A worker that has dropped out keeps its arrays.

    Args:
      tree: this worker's arrays, floating point.
      topology: the communication graph; its size is the number of workers.
      step: the shared step, int32; it selects the round of a topology that varies.
      alive: bool `[workers]`, the same for every worker: which workers take part. None means those that
        `jd.faulty` leaves, or all.
      dropped: bool `[workers, workers]`, row = receiver, the same for every worker: which messages are lost.
        None means those that `jd.faulty` drops, or none.
      keeps: who gets the weight of a lost message. None means the sender if only the columns of the matrix
        sum to one, otherwise the receiver.
      branch: the index in `distinct_rounds(topology)` of this step's round, if it is known while tracing; the
        program then contains only that exchange. None means `step` selects the round.

    Returns:
      A pytree like `tree`, this worker's own.

    Communication:
      Every leaf once per permutation of the round, in its own dtype: at most `topology.degree + 1`
      permutations, including the identity, which costs nothing. With more than 128 different rounds every
      leaf is sent in one all-gather instead, because the program would need a branch for each round. That
      is meant for simulations; on a real network use fewer rounds.

    Raises:
      Refused: the topology has another size than the run, or the workers that never come back leave the
        others disconnected.
    """
    now = faults.current()
    if alive is not None or dropped is not None:
        now = faults.Masks(alive, dropped)

    def mixed(arrays: list[jax.Array], factors: list[Factor], given: list[Factor]):
        return (_weighted(arrays, factors).astype(arrays[0].dtype),)

    keeps = keeps or ("sender" if topology.stochastic == "column" else "receiver")
    (out,) = _exchange(
        tree, topology, step, mixed, lambda graph: graph.self_weights, keeps, now, branch
    )
    return out


def change(tree: PyTree, topology: Topology, step: jax.Array) -> Sum:
    """The difference that one `mix` makes to every worker's arrays, computed so that it cancels over workers.

        d_i = sum_j W(step)_ij x_j - x_i

    For algorithms that accumulate the effect of their exchanges. What one worker receives is bitwise equal to
    what the other gives away, and rounding errors are kept, so the changes of all workers sum to zero up to
    a relative error of 2^-48. Use `compensated.value` if the result is not accumulated. Lost messages are
    not given away either. The exceptions are directed graphs whose rows sum to one: there the receiver
    replaces the lost value by its own, and the changes do not cancel.

    Args:
      tree: this worker's arrays, floating point.
      topology: as for `mix`; the columns of its matrix sum to one.
      step: as for `mix`.

    Returns:
      A `Sum` of pytrees like `tree` in at least float32, this worker's own.

    Communication:
      As `mix`: in the leaf's own dtype.
    """

    now = faults.current()
    whole = now.alive is None and now.dropped is None
    # If messages may be lost and there is no push-sum weight, the weights of a receiver have to sum to one.
    alike = topology.symmetric or not (whole or topology.stochastic == "column")

    def changed(arrays: list[jax.Array], factors: list[Factor], given: list[Factor]):
        return flow(arrays, factors[1:], given, alike=alike)

    return Sum(
        *_exchange(tree, topology, step, changed, lambda graph: np.zeros(graph.size), None, now)
    )


def arriving(
    tree: PyTree, topology: Topology, step: jax.Array, *, branch: int | None = None
) -> PyTree:
    """The part of `mix` that comes from other workers, in at least float32.

        x_i <- sum_(j != i) W(step)_ij x_j

    Args:
      tree: this worker's arrays, floating point.
      topology: as for `mix`.
      step: as for `mix`.
      branch: as for `mix`.

    Returns:
      A pytree like `tree` in at least float32, this worker's own.

    Communication:
      As `mix`: in the leaf's own dtype.
    """
    faults.refuse_any("delayed messages cannot be lost", "write delay=0")
    nothing = faults.Masks()

    def combined(arrays: list[jax.Array], factors: list[Factor], given: list[Factor]):
        return (_weighted(arrays, factors),)

    (out,) = _exchange(
        tree, topology, step, combined, lambda graph: np.zeros(graph.size), None, nothing, branch
    )
    return out


def pass_on(tree: PyTree, source: np.ndarray) -> PyTree:
    """Worker `i` gets the arrays of worker `source[i]`; small arrays are sent together.

    Args:
      tree: this worker's arrays.
      source: a full permutation, known while tracing.

    Returns:
      A pytree like `tree`, this worker's own.
    """
    buffers, restore = buckets.pack(tree)
    return restore(worker.permute(buffers, source))


def _exchange(
    tree: PyTree,
    topology: Topology,
    step: jax.Array,
    combine: Combine,
    self_weights: Callable[[Round], np.ndarray],
    keeps: Keeps | None,
    now: faults.Masks,
    branch: int | None = None,
) -> tuple[PyTree, ...]:
    """Exchanges arrays along the links of the round, and combines the received ones with their factors.

    `self_weights` returns the factors of the workers' own arrays in a round. `keeps` selects the own factor
    that grows by the weights of lost messages; None: none.
    """
    check_size(topology)
    check_survivors(topology, now.gone)
    rounds, place = distinct_rounds(topology)
    branches = 1 if branch is not None or gathers(topology) else len(rounds)
    buffers, restore = buckets.pack(tree, rounds=branches)

    def combined(received: list[list[jax.Array]], buffers: list[jax.Array], round_links: Links):
        left = without_lost(round_links, now, topology, keeps)
        factors = [left.self_weight, *left.gets]
        return [
            combine([mine, *others], factors, left.gives)
            for mine, *others in zip(buffers, *received, strict=True)
        ]

    def restored(results: list[tuple[jax.Array, ...]]) -> tuple[PyTree, ...]:
        return tuple(restore([*part]) for part in zip(*results, strict=True))

    def by_permutes(graph: Round, buffers: list[jax.Array]) -> list[tuple[jax.Array, ...]]:
        # Issue all permutes before using any result, so that XLA can run them concurrently.
        received = [worker.permute(buffers, source) for source in graph.permutations.sources[1:]]
        return combined(received, buffers, links(graph, self_weights(graph)))

    if gathers(topology):
        table = tables(rounds, [self_weights(graph) for graph in rounds])
        at = jnp.asarray(place)[step % len(place)]
        all_buffers = worker.all_gather(buffers)
        senders = table.senders(at)
        received = [[x[sender] for x in all_buffers] for sender in senders]
        return restored(combined(received, buffers, table.links(at, senders)))
    if branches == 1:
        return restored(by_permutes(rounds[branch or 0], buffers))
    which = jnp.asarray(place)[step % len(place)]
    return restored(lax.switch(which, [partial(by_permutes, graph) for graph in rounds], buffers))


def flow(
    arrays: list[jax.Array], gets: list[Factor], gives: list[Factor], *, alike: bool
) -> tuple[jax.Array, jax.Array]:
    """The received minus the given values, in at least float32, and the rounding error of the result.

    If both directions of every link have the same weight (`alike`), the difference is weighted instead of two
    values. This is more accurate, and both ends of a link still get the same number with opposite signs.
    """
    wide = worker.accumulation_dtype(arrays[0].dtype)
    mine, *others = (x.astype(wide) for x in arrays)

    def weighted(factor: Factor, x: jax.Array) -> list[jax.Array]:
        none = isinstance(factor, float) and factor == 0.0
        return [] if none else [times(factor, x)]

    if alike:
        others = [x - mine for x in others]
    terms = [term for f, x in zip(gets, others, strict=True) for term in weighted(f, x)]
    if not alike:
        terms += [-term for f in gives for term in weighted(f, mine)]
    return of_terms(terms or [jnp.zeros_like(mine)])


def _weighted(arrays: list[jax.Array], factors: list[Factor]) -> jax.Array:
    """The weighted sum of own and received arrays, in at least float32."""
    wide = worker.accumulation_dtype(arrays[0].dtype)
    # XLA may fuse a product with an addition (FMA), which skips a rounding, and does so in different places
    # on one device and on several.
    weighted = times if worker.is_reproducible() else _product
    terms = [
        weighted(f, x.astype(wide))
        for f, x in zip(factors, arrays, strict=True)
        if not (isinstance(f, float) and f == 0.0)
    ]
    return sum(terms[1:], terms[0]) if terms else jnp.zeros_like(arrays[0], wide)


def _product(factor: Factor, x: jax.Array) -> jax.Array:
    return jnp.asarray(factor).astype(x.dtype) * x
