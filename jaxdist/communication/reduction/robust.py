"""Byzantine-robust aggregators, for `reducer=` of `jd.all_reduce`, `jd.diloco` and `jd.federated`.

A message x_i is all leaves of worker i together, and n the number of workers that are present. A message that
is not finite counts as infinitely far away. `jd.byzantine` simulates Byzantine workers.

Each worker receives 1/W of every message by an all-to-all, and sends its share of the result to all: as many
bytes as a ring all-reduce moves. Distances need an additional small all-reduce.

If the honest workers have non-IID data, these aggregators also discard correct information (see
docs/evidence/studies.md). With `jd.Joint`, a message is the mean of a site's workers, and each process keeps
its shard of all decoded messages in a temporary file, in `TMPDIR`. The weights of a quorum count in all
aggregators except `median`, `trimmed_mean` and `krum`.
"""

from collections.abc import Callable
from dataclasses import replace

import jax
import jax.numpy as jnp

from jaxdist import worker
from jaxdist.communication.reduction.robust_sharded import Messages, Robust
from jaxdist.utils.arguments import check_integer, check_number
from jaxdist.worker.sequential_vmap import isolate

__all__ = [
    "centered_clipping",
    "clipped",
    "geometric_median",
    "krum",
    "median",
    "median_norm",
    "trimmed_mean",
]

FEW = 32  # up to this many messages are sorted by a sorting network


def median() -> Robust:
    """The coordinate-wise median (for even n, the mean of the middle two). It withstands a minority.

    Example:
      >>> import jaxdist as jd, optax
      >>> loss = lambda x, target, key: (jnp.sum((x - target) ** 2), {})
      >>> trainer = jd.execute(jd.all_reduce(optax.sgd(0.5), reducer=jd.robust.median()), loss, workers=3)
      >>> state, _ = trainer.step(trainer.init(jnp.zeros(())), jnp.array([1.0, 2.0, 1e9]))
      >>> trainer.readout(state).item()
      2.0

    References:
      Yin et al., Byzantine-Robust Distributed Learning, ICML 2018. arXiv:1803.01498
    """

    def combine(messages: Messages) -> jax.Array:
        return _trimmed_mean(messages.rows, messages.weights, len(messages.rows))

    return Robust("median()", combine)


def trimmed_mean(count: int) -> Robust:
    """The mean of each coordinate without its `count` smallest and `count` largest values.

    It needs more than 2 `count` workers; while fewer are present it is the median.

    Args:
      count: the number of Byzantine workers that it withstands.

    References:
      Yin et al., Byzantine-Robust Distributed Learning, ICML 2018. arXiv:1803.01498
    """
    count = check_integer("robust.trimmed_mean(2)", count, what="a count", least=0)
    return Robust(
        f"trimmed_mean({count})",
        lambda messages: _trimmed_mean(messages.rows, messages.weights, count),
        least=2 * count + 1,
    )


def krum(byzantine: int, *, selected: int = 1) -> Robust:
    """The message whose squared distances to its n - `byzantine` - 2 nearest others have the least sum.

    Ties go to the lower index. The paper's guarantee needs n > 2 `byzantine` + 2.

    Args:
      byzantine: the number of Byzantine workers that it withstands.
      selected: take the mean of this many of the best messages (Multi-Krum).

    References:
      Blanchard et al., Machine Learning with Adversaries, NeurIPS 2017. arXiv:1703.02757
    """
    example = "robust.krum(2, selected=4)"
    byzantine = check_integer(example, byzantine, what="a number of Byzantine workers", least=0)
    selected = check_integer(example, selected, what="a number of messages")

    def combine(messages: Messages) -> jax.Array:
        is_counted = messages.weights > 0
        index = jnp.arange(len(messages.rows))
        n = is_counted.sum()
        is_other = is_counted[None] & (index[None] != index[:, None])

        # Row by row: all differences at once would be n copies of a whole message.
        squared_distances = _total_squares(
            messages, lambda rows: jax.lax.map(lambda x: _squares(rows, x), rows)
        )
        nearest = jnp.sort(jnp.where(is_other, squared_distances, jnp.inf), axis=1)
        is_near = index[None] < jnp.maximum(n - byzantine - 2, 1)
        scores = jnp.where(is_near, nearest, 0).sum(1)

        ranks = jnp.argsort(jnp.lexsort((scores, ~is_counted)))
        return _weighted_mean(messages.rows, (is_counted & (ranks < selected)).astype(scores.dtype))

    name = f"krum({byzantine}, selected={selected})"
    return Robust(name, combine, least=max(byzantine + 3, selected), sums=lambda n: n * n)


def geometric_median(iterations: int = 3, epsilon: float = 1e-6) -> Robust:
    """Approximates the point with the least sum of distances to all messages. It withstands a minority.

        v <- sum_i b_i x_i / sum_i b_i,   b_i = 1 / max(epsilon, |x_i - v|)

    It starts from the coordinate-wise median. The iteration hardly leaves a start that equals a message, so
    a fixed start would let one worker stall it.

    Args:
      iterations: the number of iterations of this formula (Weiszfeld).
      epsilon: a lower bound on the distances.

    References:
      Pillutla et al., Robust Aggregation for Federated Learning, 2022. arXiv:1912.13445
    """
    iterations = check_integer("robust.geometric_median(3)", iterations, what="iterations")
    check_number("epsilon", epsilon, write="epsilon=1e-6", zero=False)

    def combine(messages: Messages) -> jax.Array:
        rows, weights, *_ = messages
        # A site of `jd.Joint` reports its own weight, with which it could outvote all others.
        votes = (weights > 0).astype(weights.dtype)
        v = _trimmed_mean(rows, weights, len(rows))
        v = jnp.where(jnp.isfinite(v), v, 0)
        for _ in range(iterations):
            v = _weighted_mean(rows, votes / jnp.maximum(_distances(messages, v), epsilon))
        return v

    name = f"geometric_median({iterations}, {epsilon})"
    return Robust(name, combine, sums=lambda n: n * iterations)


def centered_clipping(radius: float, iterations: int = 1) -> Robust:
    """The mean of the messages, each clipped to within `radius` of the previous result.

        v <- v + 1/n sum_i (x_i - v) min(1, radius / |x_i - v|),   at first from v = 0

    So one message moves the result by at most `radius` / n in each iteration. Shared state: v.

    Args:
      radius: about the distance between honest messages.
      iterations: the number of iterations of this formula.

    References:
      Karimireddy et al., Learning from History for Byzantine Robust Optimization, ICML 2021. arXiv:2012.10333
    """
    check_number("radius", radius, write="jd.robust.centered_clipping(1.0, 1)", zero=False)
    iterations = check_integer("robust.centered_clipping(1.0, 1)", iterations, what="iterations")

    def combine(messages: Messages) -> jax.Array:
        rows, weights, v, _ = messages
        for _ in range(iterations):
            differences = _clip_rows(rows - v[None], _distances(messages, v), radius)
            v = v + _weighted_mean(differences, weights)
        return v

    name = f"centered_clipping({radius}, {iterations})"
    return Robust(name, combine, sums=lambda n: n * iterations, remembers=True)


def median_norm() -> Robust:
    """The mean of the messages, each clipped to the median of their norms, so that none can dominate."""

    def combine(messages: Messages) -> jax.Array:
        rows, weights, zeros, _ = messages
        norms = _distances(messages, zeros)
        radius = _trimmed_mean(norms[:, None], weights, len(rows))[0]
        return _weighted_mean(_clip_rows(rows, norms, radius), weights)

    return Robust("median_norm()", combine, sums=lambda n: n)


def clipped(norm: float, rule: Robust | None = None) -> Robust:
    """Clips the messages to a norm, then applies another aggregator or takes the mean.

    Args:
      norm: the largest L2 norm of a message.
      rule: another aggregator of this module. None means the mean.
    """
    check_number("clip", norm, write="clip=1.0", zero=False)
    aggregator = rule or Robust(
        "mean", lambda messages: _weighted_mean(messages.rows, messages.weights)
    )

    def combine(messages: Messages) -> jax.Array:
        norms = _distances(messages, jnp.zeros_like(messages.center))
        return aggregator.combine(messages._replace(rows=_clip_rows(messages.rows, norms, norm)))

    name = f"clipped({norm}, {rule!r})"
    return replace(aggregator, name=name, combine=combine, sums=lambda n: n + aggregator.sums(n))


def _trimmed_mean(rows: jax.Array, weights: jax.Array, count: int) -> jax.Array:
    """The mean of each column without `count` values at each end, but of at least the middle one or two."""
    is_counted = (weights > 0)[:, None]
    ordered = _sort_columns(jnp.where(is_counted & ~jnp.isnan(rows), rows, jnp.inf))
    n = is_counted.sum()
    rank = jnp.arange(len(rows))
    dropped = jnp.clip((n - 1) // 2, 0, count)
    is_middle = (rank >= dropped) & (rank < n - dropped)
    return _weighted_mean(ordered, is_middle.astype(rows.dtype))


def _sort_columns(rows: jax.Array) -> jax.Array:
    """Sorts each column. A few rows use odd-even sort, because XLA would sort the columns one by one."""
    if len(rows) > FEW:
        return jnp.sort(rows, axis=0)

    def sweep(_: jax.Array, rows: list[jax.Array]) -> list[jax.Array]:
        rows = [*rows]
        for i in (*range(0, len(rows) - 1, 2), *range(1, len(rows) - 1, 2)):
            smaller = jnp.minimum(rows[i], rows[i + 1])
            larger = jnp.maximum(rows[i], rows[i + 1])
            rows[i] = smaller
            rows[i + 1] = larger
        return rows

    return jnp.stack(jax.lax.fori_loop(0, (len(rows) + 1) // 2, sweep, [*rows]))


def _weighted_mean(rows: jax.Array, weights: jax.Array) -> jax.Array:
    """The weighted mean of the rows. Rows of weight 0 may hold anything; if all have it, the mean is 0."""

    def mean(rows: jax.Array, weights: jax.Array) -> jax.Array:
        total = weights.sum()
        fractions = (weights / jnp.where(total > 0, total, 1))[:, None]
        return worker.ordered_sum(jnp.where(fractions > 0, fractions * rows, 0))

    return isolate(mean)(rows, weights)


def _clip_rows(rows: jax.Array, norms: jax.Array, radius: float | jax.Array) -> jax.Array:
    """Clips the rows to a radius; rows of infinite norm become zeros."""
    scales = jnp.where(norms > radius, radius / norms, 1)[:, None]
    return jnp.where(jnp.isfinite(norms)[:, None], scales * rows, 0)


def _distances(messages: Messages, point: jax.Array) -> jax.Array:
    return jnp.sqrt(_total_squares(messages, _squares, point))


def _squares(rows: jax.Array, point: jax.Array) -> jax.Array:
    return jnp.square(rows - point[None]).sum(1)


def _total_squares(
    messages: Messages, function: Callable[..., jax.Array], *shares: jax.Array
) -> jax.Array:
    """Sums the squared distances of shards into those of whole messages; NaN becomes infinity."""
    total = messages.total(isolate(function)(messages.rows, *shares))
    return jnp.where(jnp.isnan(total), jnp.inf, total)
