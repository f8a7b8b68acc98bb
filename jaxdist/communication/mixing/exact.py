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
from jaxdist.communication.mixing.compensated import Sum, multiply, sum_terms
from jaxdist.communication.mixing.faulty import Keeps, check_survivors, remove_lost_links
from jaxdist.communication.mixing.rounds import (
    Factor,
    Links,
    build_tables,
    check_size,
    distinct_rounds,
    gathers,
    links,
)
from jaxdist.simulation import faults
from jaxdist.topology import Round, Topology
from jaxdist.type_aliases import PyTree
from jaxdist.worker import buckets, layout, scope
from jaxdist.worker.flat import to_parts, unflatten

# Takes the own and the received arrays, their factors, and the factors that the receivers give the own
# arrays.
Combine = Callable[[list[jax.Array], list[Factor], list[Factor]], tuple[jax.Array, ...]]
# With more permutations, simulated workers multiply all models by a row of the mixing matrix.
MOST_SIMULATED_PERMUTATIONS = 16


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
      is meant for simulations; on a real network use fewer rounds. Workers that share devices also use
      all-gathers for a round of more than 16 permutations.

    Raises:
      Refused: the topology has another size than the run, or the workers that never come back leave the
        others disconnected.
    """
    masks = faults.current()
    if alive is not None or dropped is not None:
        masks = faults.Masks(alive, dropped)

    def combine(arrays: list[jax.Array], factors: list[Factor], out_weights: list[Factor]):
        return (_weighted_sum(arrays, factors).astype(arrays[0].dtype),)

    if keeps is None:
        keeps = "sender" if topology.stochastic == "column" else "receiver"
    (result,) = _exchange(
        tree,
        topology,
        step,
        combine,
        lambda graph: graph.self_weights,
        keeps,
        masks,
        branch,
        is_sum=True,
    )
    return result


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
    masks = faults.current()
    is_lossless = masks.alive is None and masks.dropped is None
    # If messages may be lost and there is no push-sum weight, the weights of a receiver have to sum to one.
    is_symmetric = topology.symmetric or not (is_lossless or topology.stochastic == "column")

    def combine(arrays: list[jax.Array], factors: list[Factor], out_weights: list[Factor]):
        return compute_flow(arrays, factors[1:], out_weights, is_symmetric=is_symmetric)

    high, low = _exchange(tree, topology, step, combine, _zero_self_weights, None, masks)
    return Sum(high, low)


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
    no_faults = faults.Masks()

    def combine(arrays: list[jax.Array], factors: list[Factor], out_weights: list[Factor]):
        return (_weighted_sum(arrays, factors),)

    (result,) = _exchange(
        tree, topology, step, combine, _zero_self_weights, None, no_faults, branch, is_sum=True
    )
    return result


def pass_on(tree: PyTree, source: np.ndarray) -> PyTree:
    """Worker `i` gets the arrays of worker `source[i]`; small arrays are sent together.

    Args:
      tree: this worker's arrays.
      source: a full permutation, known while tracing.

    Returns:
      A pytree like `tree`, this worker's own.
    """
    buffers, unpack = buckets.pack(tree)
    return unpack(worker.permute(buffers, source))


def _zero_self_weights(graph: Round) -> np.ndarray:
    return np.zeros(graph.size)


def _exchange(
    tree: PyTree,
    topology: Topology,
    step: jax.Array,
    combine: Combine,
    self_weights: Callable[[Round], np.ndarray],
    keeps: Keeps | None,
    masks: faults.Masks,
    branch: int | None = None,
    *,
    is_sum: bool = False,
) -> tuple[PyTree, ...]:
    """Exchanges arrays along the links of the round, and combines the received ones with their factors.

    `self_weights` returns the factors of the workers' own arrays in a round. `keeps` selects the own factor
    that grows by the weights of lost messages; None: none. `is_sum` says that `combine` needs only the
    weighted sum of the received arrays.
    """
    check_size(topology)
    check_survivors(topology, masks.gone)
    rounds, round_indices = distinct_rounds(topology)
    branches = 1 if branch is not None or gathers(topology) else len(rounds)
    buffers, unpack = buckets.pack(tree, rounds=branches)

    def combine_buffers(
        received: list[list[jax.Array]], buffers: list[jax.Array], round_links: Links
    ):
        live_links = remove_lost_links(round_links, masks, topology, keeps)
        factors = [live_links.self_weight, *live_links.in_weights]
        return [
            combine([own, *others], factors, live_links.out_weights)
            for own, *others in zip(buffers, *received, strict=True)
        ]

    def unpack_results(results: list[tuple[jax.Array, ...]]) -> tuple[PyTree, ...]:
        return tuple(unpack([*part]) for part in zip(*results, strict=True))

    def exchange_by_product(graph: Round, buffers: list[jax.Array]) -> list[tuple[jax.Array, ...]]:
        live_links = remove_lost_links(links(graph, self_weights(graph)), masks, topology, keeps)
        factors = [live_links.self_weight, 1.0]
        return [combine([own, _sum_over_senders(own, live_links)], factors, []) for own in buffers]

    def exchange_by_permutes(graph: Round, buffers: list[jax.Array]) -> list[tuple[jax.Array, ...]]:
        if is_sum and _is_dense_simulation(graph):
            return exchange_by_product(graph, buffers)
        # Issue all permutes before using any result, so that XLA can run them concurrently.
        received = [worker.permute(buffers, source) for source in graph.permutations.sources[1:]]
        return combine_buffers(received, buffers, links(graph, self_weights(graph)))

    if gathers(topology):
        table = build_tables(rounds, [self_weights(graph) for graph in rounds])
        round_index = jnp.asarray(round_indices)[step % len(round_indices)]
        all_buffers = worker.all_gather(buffers)
        senders = table.senders(round_index)
        received = [[x[sender] for x in all_buffers] for sender in senders]
        return unpack_results(combine_buffers(received, buffers, table.links(round_index, senders)))

    if branches == 1:
        return unpack_results(exchange_by_permutes(rounds[branch or 0], buffers))
    round_index = jnp.asarray(round_indices)[step % len(round_indices)]
    exchanges = [partial(exchange_by_permutes, graph) for graph in rounds]
    return unpack_results(lax.switch(round_index, exchanges, buffers))


def _is_dense_simulation(graph: Round) -> bool:
    """Whether a step is tuned, and a copy of a device's models for each permutation would be too much."""
    current = scope.current()
    is_dense = len(graph.permutations.sources) > MOST_SIMULATED_PERMUTATIONS
    return is_dense and current.tuned and current.lanes > 1 and not layout.axes()


def _sum_over_senders(x: jax.Array, round_links: Links) -> jax.Array:
    """The weighted sum of this array of the workers that this one listens to, in at least float32."""
    wide = worker.accumulation_dtype(x.dtype)
    weights = jnp.stack([jnp.asarray(weight, wide) for weight in round_links.in_weights])
    row = jnp.zeros(worker.count(), wide).at[jnp.stack(round_links.senders)].add(weights)

    def sum_part(part: jax.Array) -> jax.Array:
        return jnp.dot(row, worker.all_gather(part).astype(wide), precision="highest")

    # One part of all workers takes no more memory than the whole arrays of a device's own.
    parts = to_parts(x, worker.count() // scope.current().lanes)
    return unflatten(lax.map(sum_part, parts), x.shape)


def compute_flow(
    arrays: list[jax.Array],
    in_weights: list[Factor],
    out_weights: list[Factor],
    *,
    is_symmetric: bool,
) -> tuple[jax.Array, jax.Array]:
    """The received minus the given values, in at least float32, and the rounding error of the result.

    If both directions of every link have the same weight, the difference is weighted instead of two
    values. This is more accurate, and both ends of a link still get the same number with opposite signs.
    """
    wide = worker.accumulation_dtype(arrays[0].dtype)
    own, *others = (x.astype(wide) for x in arrays)
    if is_symmetric:
        others = [x - own for x in others]

    terms = [multiply(w, x) for w, x in zip(in_weights, others, strict=True) if not _is_zero(w)]
    if not is_symmetric:
        terms += [-multiply(w, own) for w in out_weights if not _is_zero(w)]
    return sum_terms(terms or [jnp.zeros_like(own)])


def _is_zero(factor: Factor) -> bool:
    """Whether a factor is known to be zero while tracing."""
    return isinstance(factor, float) and factor == 0.0


def _weighted_sum(arrays: list[jax.Array], factors: list[Factor]) -> jax.Array:
    """The weighted sum of own and received arrays, in at least float32."""
    wide = worker.accumulation_dtype(arrays[0].dtype)
    # XLA may fuse a product with an addition (FMA), which skips a rounding, and does so in different places
    # on one device and on several.
    scale = multiply if worker.is_reproducible() else _product
    terms = [
        scale(f, x.astype(wide)) for f, x in zip(factors, arrays, strict=True) if not _is_zero(f)
    ]
    return sum(terms[1:], terms[0]) if terms else jnp.zeros_like(arrays[0], wide)


def _product(factor: Factor, x: jax.Array) -> jax.Array:
    return jnp.asarray(factor).astype(x.dtype) * x
