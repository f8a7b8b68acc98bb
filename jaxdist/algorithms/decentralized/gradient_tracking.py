"""Gradient tracking: each worker estimates the mean gradient of all workers, and steps along it."""

from typing import Literal, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jaxdist.algorithms.base import Algorithm, check_optimizer, local_init, size_bytes, updates
from jaxdist.algorithms.decentralized.on_graph import on_graph
from jaxdist.algorithms.decentralized.push_sum_weights import quotient, unit_weight, weight_bytes
from jaxdist.algorithms.decentralized.topology_checks import check_columns, messages_per_step
from jaxdist.algorithms.optax_tools.skipped_steps import may_skip, unless_skipped, was_skipped
from jaxdist.communication import mixing
from jaxdist.communication.mixing.compensated import Sum, add_sums, zero_sum
from jaxdist.simulation import faults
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
    is_weighted = topology.stochastic == "column"

    def init(params: Params) -> GradientTrackingLocal:
        weight = unit_weight(params) if is_weighted else ()
        return GradientTrackingLocal(params, weight, zero_sum(params), local_init(inner, params))

    def update(
        grads: Params, local: GradientTrackingLocal, t: jax.Array, *, key, **loss_args
    ) -> GradientTrackingLocal:
        faults.refuse_gone()
        n = local.params
        w = local.weight

        def run_inner(y: Params) -> tuple[Params, PyTree]:
            return updates(inner, _cast_like(y, grads), local.inner, quotient(n, w), **loss_args)

        # y = g + correction. The correction is 0 at step 0, so that y_0 = g_0.
        y = jax.tree.map(lambda high, low, g: _add(high, g) + low, *local.correction, grads)
        dy = zero_sum(n)

        skipped = None
        trial_step = None
        if may_skip(local.inner):
            # The optimizer has to decide before the tracker is sent. A worker that skips sends zeros.
            trial_step = run_inner(y)
            _, trial_state = trial_step
            skipped = was_skipped(local.inner, trial_state)
            y = unless_skipped(skipped, y, optax.tree.zeros_like(y))

        if order == "adapt_then_combine":
            # y <- W(t-1) y, except at step 0
            dy = mixing.change(_cast_like(y, grads), topology, t - 1)
            dy = jax.tree.map(lambda x: jnp.where(t == 0, jnp.zeros_like(x), x), dy)
            y = jax.tree.map(jnp.add, y, dy.high)

        u, inner_state = unless_skipped(skipped, run_inner(y), trial_step)
        adapted = optax.apply_updates(n, u)

        # dn, dw and dy are what mixing with W(t) adds to n, w and y.
        sent = n if order == "combine_while_adapt" else adapted
        if order == "adapt_then_combine":
            dn, dw = mixing.change((sent, w), topology, t).high
        else:
            # The same exchange mixes the tracker for the next step.
            change = mixing.change((sent, w, _cast_like(y, grads)), topology, t)
            dn, dw, dy_high = change.high
            _, _, dy_low = change.low
            dy = Sum(dy_high, dy_low)

        # y(t) - g(t) = y(t-1) - g(t-1) + dy
        correction = add_sums(local.correction, dy)
        n = jax.tree.map(lambda n, dn: _add(dn, n).astype(n.dtype), adapted, dn)
        w = jax.tree.map(jnp.add, w, dw)
        return GradientTrackingLocal(n, w, correction, inner_state)

    def bytes_per_step(params: Params, step: int) -> int:
        tracker_round = step - 1 if order == "adapt_then_combine" else step
        tracker_bytes = messages_per_step(topology, tracker_round) * size_bytes(params)
        message_bytes = size_bytes(params)
        if is_weighted:
            message_bytes += weight_bytes(params)
        return messages_per_step(topology, step) * message_bytes + tracker_bytes

    def get_numerator_and_weight(local: GradientTrackingLocal) -> tuple[Params, PyTree]:
        return local.params, local.weight

    algorithm = on_graph(
        "gradient_tracking",
        topology,
        GradientTrackingLocal,
        init,
        update,
        weighted=get_numerator_and_weight if is_weighted else None,
        inner=inner,
    )
    return algorithm._replace(bytes_per_step=bytes_per_step)


def _add(wide: jax.Array, x: jax.Array) -> jax.Array:
    return wide + x.astype(wide.dtype)


def _cast_like(y: Params, grads: Params) -> Params:
    """The tracker in the dtypes of the gradients, as it is sent and passed to `inner`."""
    return jax.tree.map(lambda y, g: y.astype(g.dtype), y, grads)
