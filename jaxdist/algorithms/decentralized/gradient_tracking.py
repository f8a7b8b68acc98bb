"""Gradient tracking: each worker estimates the mean gradient of all workers, and steps along it."""

from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jaxdist.algorithms.base import Algorithm, check_optimizer, local_init, size_bytes, updates
from jaxdist.algorithms.decentralized.on_graph import on_graph
from jaxdist.algorithms.decentralized.push_sum_weights import quotient, unit_weight, weight_bytes
from jaxdist.algorithms.decentralized.topology_checks import check_columns, messages_per_step
from jaxdist.algorithms.optax_tools.skipped_steps import may_skip, unless_skipped, was_skipped
from jaxdist.communication import mixing
from jaxdist.communication.mixing.compensated import Sum, plus, zero_sum
from jaxdist.topology import Topology
from jaxdist.type_aliases import Params, PyTree
from jaxdist.utils.arguments import check_choice

Order = Literal["adapt_then_combine", "combine_while_adapt", "push_diging"]


class GradientTrackingLocal(NamedTuple):
    """The state of one worker.

    Attributes:
      params: shaped like the parameters; the numerators of push-sum if only the columns of the matrix sum to
        one.
      weight: the weight of push-sum, shape (), in at least float32. Empty if the rows sum to one too.
      correction: y - g, the sum of what exchanges have changed in the tracker, and its rounding error, which
        would bias the mean permanently. Like the parameters, in at least float32.
      inner: the state of the optax optimizer.
    """

    params: Params
    weight: jax.Array | tuple[()]
    correction: Sum
    inner: PyTree

    rejects_privacy = True


def gradient_tracking(
    inner: optax.GradientTransformation,
    topology: Topology,
    *,
    order: Order = "adapt_then_combine",
) -> Algorithm:
    """Gradient tracking: gossip whose fixed point is the minimizer, also for non-IID data.

    Besides its parameters x_i every worker keeps a tracker y_i, an estimate of the mean gradient that `inner`
    gets instead of the worker's gradient. With g_i(t) the gradient at x_i, u_i = inner(y_i(t)), and
    y_i(0) = g_i(0), unmixed,

        adapt_then_combine    y(t) = W(t-1) (y(t-1) + g(t) - g(t-1));  x(t+1) = W(t) (x + u)
        combine_while_adapt   y(t) = W(t-1) y(t-1) + g(t) - g(t-1);    x(t+1) = W(t) x + u
        push_diging           y(t) = W(t-1) y(t-1) + g(t) - g(t-1);    x(t+1) = W(t) (x + u)

    The mean of the trackers is the mean of the gradients at every step, so the mean of the parameters takes
    the step of the mean gradient. If all workers agree and the mean gradient vanishes, the parameters do
    not change, so there is none of the bias that gossip has under a fixed learning rate. The first order
    allows the largest learning rates; the other two need one exchange per step instead of two consecutive
    ones. `combine_while_adapt` is DIGing.

    The graph may be directed and may vary. If only the columns of the matrix sum to one, x is the quotient
    n / w of push-sum, the formulas above apply to n and y, and w(t+1) = W(t) w; the third order is then
    push-DIGing as published. The more the weights differ, the smaller the learning rate has to be.

    Args:
      inner: the local optimizer. It sees the tracker, so its state is nearly the same on all workers. The
        minimizer is the fixed point of any optimizer whose updates vanish with its gradients. It never
        communicates.
      topology: the communication graph; its columns sum to one.
      order: as above.

    Returns:
      An `Algorithm`. Shared state: nothing. State of each worker: `GradientTrackingLocal`.

    Raises:
      Refused: the order is unknown, `inner` is not an optax optimizer, the topology is row-stochastic, or
        there is a round in which a worker gets no weight.

    Communication:
      Per step, every worker sends twice size(params) bytes for each permutation of the round, and the
      weight if there is one.

    Example:
      Four workers on a ring, each with its own target; all reach the same point:

      >>> import jaxdist as jd
      >>> loss = lambda x, target, key: (jnp.sum((x - target) ** 2), {})
      >>> algorithm = jd.gradient_tracking(optax.sgd(0.05), jd.topology.ring(4))
      >>> trainer = jd.execute(algorithm, loss, workers=4)
      >>> state = trainer.init(jnp.zeros(()))
      >>> for _ in range(200):
      ...     state, metrics = trainer.step(state, jnp.arange(4.0))
      >>> points = trainer.gradient_at(state)
      >>> print(f"mean {trainer.readout(state):.3f}, spread {points.max() - points.min():.3f}")
      mean 1.500, spread 0.000

    References:
      Nedic, Olshevsky and Shi, Achieving Geometric Convergence for Distributed Optimization over
      Time-Varying Graphs, 2017 (DIGing, push-DIGing). arXiv:1607.03218
      Xu et al., Augmented Distributed Gradient Methods for Multi-Agent Optimization, CDC 2015.
      Pu and Nedic, Distributed Stochastic Gradient Tracking Methods, 2021. arXiv:1805.11454
    """
    check_optimizer("inner", inner)
    check_columns("gradient_tracking", topology)
    check_choice("order", order, Order)
    weighted = topology.stochastic == "column"

    def init(params: Params) -> GradientTrackingLocal:
        weight = unit_weight(params) if weighted else ()
        return GradientTrackingLocal(params, weight, zero_sum(params), local_init(inner, params))

    def update(grads, kept: GradientTrackingLocal, t, *, key, **loss) -> GradientTrackingLocal:
        n, w = kept.params, kept.weight
        # The correction is 0 at step 0, so that y_0 = g_0.
        y = jax.tree.map(lambda high, low, g: _add(high, g) + low, *kept.correction, grads)
        change, skipped, tried = zero_sum(n), None, None
        if may_skip(kept.inner):
            # The optimizer has to decide before the tracker is sent. A worker that skips sends zeros.
            tried = updates(inner, _message(y, grads), kept.inner, quotient(n, w), **loss)
            skipped = was_skipped(kept.inner, tried[1])
            y = unless_skipped(skipped, y, optax.tree.zeros_like(y))
        if order == "adapt_then_combine":
            change = mixing.change(_message(y, grads), topology, t - 1)
            change = jax.tree.map(lambda x: jnp.where(t == 0, jnp.zeros_like(x), x), change)
            y = jax.tree.map(jnp.add, y, change.high)
        u, inner_state = updates(inner, _message(y, grads), kept.inner, quotient(n, w), **loss)
        u, inner_state = unless_skipped(skipped, (u, inner_state), tried)
        moved = optax.apply_updates(n, u)
        sent = n if order == "combine_while_adapt" else moved
        if order == "adapt_then_combine":
            dn, dw = mixing.change((sent, w), topology, t).high
        else:
            # One exchange for both; the tracker is mixed here for the next step.
            (main, high), (_, low) = mixing.change(((sent, w), _message(y, grads)), topology, t)
            (dn, dw), change = main, Sum(high, low)
        # y(t) - g(t) = y(t-1) - g(t-1) + the change of the exchange.
        correction = plus(kept.correction, change)
        n = jax.tree.map(lambda x, d: _add(d, x).astype(x.dtype), moved, dn)
        w = jax.tree.map(jnp.add, w, dw)
        return GradientTrackingLocal(n, w, correction, inner_state)

    def bytes_per_step(params: Params, step: int) -> int:
        tracker = messages_per_step(topology, step - 1 if order == "adapt_then_combine" else step)
        weight = weight_bytes(params) if weighted else 0
        mixed = messages_per_step(topology, step) * (size_bytes(params) + weight)
        return mixed + tracker * size_bytes(params)

    return on_graph(
        "gradient_tracking",
        topology,
        GradientTrackingLocal,
        init,
        update,
        weighted=(lambda kept: (kept.params, kept.weight)) if weighted else None,
        inner=inner,
    )._replace(bytes_per_step=bytes_per_step)


def _add(wide: jax.Array, x: jax.Array) -> jax.Array:
    return wide + x.astype(wide.dtype)


def _message(y: Any, grads: Any) -> Any:
    """The tracker in the dtypes of the gradients, as it is sent and passed to `inner`."""
    return jax.tree.map(lambda y, g: y.astype(g.dtype), y, grads)
