"""Exact diffusion, D2 and EXTRA: gossip with a correction that removes its bias.

Besides the parameters x_i every worker keeps a correction d_i, the running sum of what the exchanges added
to it. The corrections sum to zero over all workers, so the mean of the parameters takes the mean update. At
the fixed point d_i = -u_i: all workers have the same parameters, although their own gradients do not vanish
there. In terms of control theory, this is integral control and gossip is proportional control.
"""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from jaxdist.algorithms.base import Algorithm, check_optimizer, local_init, updates
from jaxdist.algorithms.decentralized.on_graph import on_graph
from jaxdist.algorithms.decentralized.topology_checks import check_symmetric, least_eigenvalue
from jaxdist.communication import mixing
from jaxdist.communication.mixing import compensated
from jaxdist.communication.mixing.compensated import Sum, add_sums, scale_sum, zero_sum
from jaxdist.errors import Refused
from jaxdist.simulation import faults
from jaxdist.topology import Topology
from jaxdist.type_aliases import Params, PyTree

# Maps what a worker sends, y, to (W - I) y.
Exchange = Callable[[Params], Sum]


class ExactDiffusionLocal(NamedTuple):
    """The state of one worker, for each of the three algorithms.

    Attributes:
      params: shaped like the parameters.
      compensation: the rounding error of the parameters, in at least float32. Without it the mean would
        drift.
      correction: d and its rounding error, shaped like the parameters, in at least float32.
      inner: the state of the optax optimizer.
    """

    params: Params
    compensation: PyTree
    correction: Sum
    inner: PyTree


def exact_diffusion(inner: optax.GradientTransformation, topology: Topology) -> Algorithm:
    """Exact diffusion: adapt, correct, combine; one message per step, and no bias from non-IID data.

    With u_i the update that `inner` returns for the gradient of worker i at x_i, and psi_i(-1) = x_i(0),

        psi_i    = x_i + u_i                             adapt
        phi_i    = psi_i + x_i - psi_i(t-1)              correct
        x_i(t+1) = sum_j ((I + W) / 2)_ij phi_j          combine

    With a fixed learning rate and non-IID data, gossip converges to a biased point, where the local gradients
    balance the mixing. Here x_i - psi_i(t-1), the effect of the last exchange, is added back, and all workers
    converge to the minimizer. The messages are as large as those of gossip. Any symmetric W is valid, because
    (I + W) / 2 has no negative eigenvalues. Gradient noise has the same effect as in gossip.

    Args:
      inner: the local optimizer. It never communicates; its state stays on the worker. At the fixed point the
        mean of the *updates* vanishes. With SGD, momentum or a schedule that is the minimizer; with an
        optimizer that is not linear in the gradient, such as Adam, it is another point, and
        `jd.gradient_tracking` is the algorithm without bias.
      topology: the communication graph: one symmetric matrix for the whole run.

    Returns:
      An `Algorithm`. Shared state: nothing. State of each worker: `ExactDiffusionLocal`, whose correction is
      x - psi(t-1).

    Raises:
      Refused: `inner` is not an optax optimizer, or the topology varies or is not symmetric.

    Communication:
      Per step, every worker sends size(params) bytes for each neighbor it listens to. The readout
      is one all-reduce of size(params) bytes.

    Example:
      Four workers on a ring, each with its own target; all reach the same point:

      >>> import jaxdist as jd
      >>> loss = lambda x, target, key: (jnp.sum((x - target) ** 2), {})
      >>> algorithm = jd.exact_diffusion(optax.sgd(0.05), jd.topology.ring(4))
      >>> trainer = jd.execute(algorithm, loss, workers=4)
      >>> state = trainer.init(jnp.zeros(()))
      >>> for _ in range(200):
      ...     state, metrics = trainer.step(state, jnp.arange(4.0))
      >>> points = trainer.gradient_at(state)
      >>> print(f"mean {trainer.readout(state):.3f}, spread {points.max() - points.min():.3f}")
      mean 1.500, spread 0.000

    References:
      Yuan, Ying, Zhao and Sayed, Exact Diffusion for Distributed Optimization and Learning, IEEE
      Transactions on Signal Processing 2019. arXiv:1702.05122
    """
    check_symmetric("exact_diffusion", topology)
    combine = partial(_combine_diffusion, mixing_rate=0.5)
    return _make_corrected_gossip("exact_diffusion", inner, topology, combine)


def d2(inner: optax.GradientTransformation, topology: Topology) -> Algorithm:
    """D2: exact diffusion with the matrix W instead of (I + W) / 2, which mixes twice as fast.

    With u_i the update that `inner` returns for the gradient of worker i at x_i,

        x_i(1)   = sum_j W_ij (x_j + u_j)
        x_i(t+1) = sum_j W_ij (2 x_j - x_j(t-1) + u_j - u_j(t-1))

    The smallest eigenvalue of W must be above -1/3; otherwise the algorithm is unstable at any learning rate.
    A ring of an even number of workers with weights 1/3 has exactly -1/3. `jd.exact_diffusion` takes any
    symmetric W.

    Args:
      inner: as in `jd.exact_diffusion`: without bias if it is linear in the gradient (SGD, momentum).
      topology: the communication graph: one symmetric matrix for the whole run.

    Returns:
      An `Algorithm`. Shared state: nothing. State of each worker: `ExactDiffusionLocal`, whose correction is
      x - x(t-1) - u(t-1).

    Raises:
      Refused: `inner` is not an optax optimizer, or the topology varies, is not symmetric, or has an
        eigenvalue of -1/3 or less.

    Communication:
      Per step, every worker sends size(params) bytes for each neighbor it listens to. The readout
      is one all-reduce of size(params) bytes.

    Example:
      >>> import jaxdist as jd
      >>> loss = lambda x, target, key: (jnp.sum((x - target) ** 2), {})
      >>> algorithm = jd.d2(optax.sgd(0.05), jd.topology.ring(5))
      >>> trainer = jd.execute(algorithm, loss, workers=5)
      >>> state = trainer.init(jnp.zeros(()))
      >>> for _ in range(200):
      ...     state, metrics = trainer.step(state, jnp.arange(5.0))
      >>> points = trainer.gradient_at(state)
      >>> print(f"mean {trainer.readout(state):.3f}, spread {points.max() - points.min():.3f}")
      mean 2.000, spread 0.000

    References:
      Tang et al., D2: Decentralized Training over Decentralized Data, ICML 2018. arXiv:1803.07068
    """
    check_symmetric("d2", topology)
    least = least_eigenvalue(topology)
    if least <= -1 / 3 + 1e-9:
        raise Refused(
            f"d2 needs a matrix whose smallest eigenvalue is above -1/3, and that of {topology.name} is "
            f"{least:.6f}; write jd.exact_diffusion(inner, topology), which takes any symmetric matrix, or "
            f"increase the self weights: 0.5 * np.eye({topology.size}) + 0.5 * topology.matrix()"
        )
    combine = partial(_combine_diffusion, mixing_rate=1.0)
    return _make_corrected_gossip("d2", inner, topology, combine)


def extra(inner: optax.GradientTransformation, topology: Topology) -> Algorithm:
    """EXTRA: D-PSGD with a correction; its messages do not depend on the gradient of the step.

    With u_i the update that `inner` returns for the gradient of worker i at x_i,

        x_i(1)   = sum_j W_ij x_j + u_i
        x_i(t+1) = sum_j (I + W)_ij x_j - sum_j ((I + W) / 2)_ij x_j(t-1) + u_i - u_i(t-1)

    It corrects `jd.gossip(order="combine_while_adapt")`, as `jd.exact_diffusion` corrects
    `adapt_then_combine`: the exchange can overlap the backward pass, but the largest stable learning rate is
    smaller.

    Args:
      inner: as in `jd.exact_diffusion`: without bias if it is linear in the gradient (SGD, momentum).
      topology: the communication graph: one symmetric matrix for the whole run.

    Returns:
      An `Algorithm`. Shared state: nothing. State of each worker: `ExactDiffusionLocal`, whose correction is
      half of what all exchanges so far added to this worker.

    Raises:
      Refused: `inner` is not an optax optimizer, or the topology varies or is not symmetric.

    Communication:
      Per step, every worker sends size(params) bytes for each neighbor it listens to. The readout
      is one all-reduce of size(params) bytes.

    Example:
      >>> import jaxdist as jd
      >>> loss = lambda x, target, key: (jnp.sum((x - target) ** 2), {})
      >>> algorithm = jd.extra(optax.sgd(0.05), jd.topology.ring(4))
      >>> trainer = jd.execute(algorithm, loss, workers=4)
      >>> state = trainer.init(jnp.zeros(()))
      >>> for _ in range(200):
      ...     state, metrics = trainer.step(state, jnp.arange(4.0))
      >>> points = trainer.gradient_at(state)
      >>> print(f"mean {trainer.readout(state):.3f}, spread {points.max() - points.min():.3f}")
      mean 1.500, spread 0.000

    References:
      Shi, Ling, Wu and Yin, EXTRA: An Exact First-Order Algorithm for Decentralized Consensus
      Optimization, SIAM Journal on Optimization 2015. arXiv:1404.6264
    """
    check_symmetric("extra", topology)
    return _make_corrected_gossip("extra", inner, topology, _combine_extra, overlaps=True)


def _combine_diffusion(
    x: Params, phi: Params, exchange: Exchange, *, mixing_rate: float
) -> tuple[Sum, None]:
    """d gets mixing_rate (W - I) phi."""
    message = jax.tree.map(lambda phi, x: phi.astype(x.dtype), phi, x)
    return scale_sum(exchange(message), mixing_rate), None


def _combine_extra(x: Params, phi: Params, exchange: Exchange) -> tuple[Sum, Sum]:
    """d and x each get (W - I) x / 2."""
    half = scale_sum(exchange(x), 0.5)
    return half, half


def _make_corrected_gossip(
    name: str,
    inner: optax.GradientTransformation,
    topology: Topology,
    combine: Callable[[Params, Params, Exchange], tuple[Sum, Sum | None]],
    *,
    overlaps: bool = False,
) -> Algorithm:
    """The implementation that exact diffusion, D2 and EXTRA share.

    `combine(x, x + u + d, exchange)` returns what is added to d, and what x gets besides u and the new d.

    In the terms of the papers, with W~ the matrix of `exact_diffusion` or `d2`,

        phi = x + u + d;   x' = phi + (W~ - I) phi;   d' = x' - (x + u) = d + (W~ - I) phi

    and for EXTRA d' = d + (W - I) x / 2. In this form the sum of d over workers stays zero, except for
    rounding. Any error of that sum moves the mean at every step, so the rounding error of d is stored too. So
    is that of x: near the fixed point the rounding errors of the workers need not cancel, and may all have
    the same sign.
    """
    check_optimizer("inner", inner)

    def init(params: Params) -> ExactDiffusionLocal:
        d = zero_sum(params)
        return ExactDiffusionLocal(
            params, compensation=d.low, correction=d, inner=local_init(inner, params)
        )

    def update(
        grads: Params, local: ExactDiffusionLocal, t: jax.Array, *, key, **loss_args
    ) -> ExactDiffusionLocal:
        faults.refuse_gone()
        x = local.params
        d = local.correction
        u, inner_state = updates(inner, grads, local.inner, x, **loss_args)

        phi = jax.tree.map(_compute_phi, x, u, d.high, d.low)
        d_change, x_change = combine(x, phi, lambda message: mixing.change(message, topology, t))
        d = add_sums(d, d_change)

        # x' = x + u + d', and for EXTRA the other half of (W - I) x
        if x_change is None:
            x, compensation = compensated.apply_change(x, local.compensation, d, u)
        else:
            low = jax.tree.map(jnp.add, d.low, x_change.low)
            x, compensation = compensated.apply_change(
                x, local.compensation, Sum(d.high, low), u, x_change.high
            )
        return ExactDiffusionLocal(x, compensation, d, inner_state)

    return on_graph(
        name, topology, ExactDiffusionLocal, init, update, overlaps=overlaps, inner=inner
    )


def _compute_phi(x: jax.Array, u: jax.Array, high: jax.Array, low: jax.Array) -> jax.Array:
    """x + u + d, in the dtype of d."""
    return x.astype(high.dtype) + ((u.astype(high.dtype) + high) + low)
