"""Momentum for gossip that follows the common direction of the workers, not that of each worker's own data.

Lin et al. 2021 (quasi-global momentum) and Yuan et al. 2021 (DecentLaM).
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jaxdist.algorithms.base import Algorithm
from jaxdist.algorithms.decentralized.on_graph import on_graph
from jaxdist.algorithms.decentralized.topology_checks import check_doubly_stochastic
from jaxdist.algorithms.optax_tools.lr_lookahead import can_divide_by_rate
from jaxdist.communication import mixing
from jaxdist.errors import Refused
from jaxdist.topology import Topology
from jaxdist.type_aliases import Params, PyTree, Schedule
from jaxdist.utils.arguments import check_learning_rate
from jaxdist.worker.precision import upcast

# The largest relative error that rounding, amplified by the momentum, may cause in a parameter update.
MAX_ERROR = 1e-5


class NeighborMomentumLocal(NamedTuple):
    """The state of one worker, for both algorithms.

    Attributes:
      params: shaped like the parameters.
      momentum: shaped like the parameters, in at least float32.
    """

    params: Params
    momentum: PyTree


def quasi_global_momentum(
    learning_rate: float | Schedule, topology: Topology, *, momentum: float
) -> Algorithm:
    """Gossip with momentum along the actual movement of a worker, including the effect of mixing.

    With x_i the parameters of worker i, m_i its momentum, g_i its gradient at x_i, b = `momentum` and
    W(t) the mixing matrix,

        x_i' = sum_j W(t)_ij (x_j - lr (b m_j + g_j))
        m_i' = b m_i + (1 - b) (x_i - x_i') / lr

    With non-IID data, ordinary momentum accumulates the local gradients of each worker. The movement after
    mixing is closer to that of the workers' mean, and so is this momentum. There is no `inner` optimizer.
    With b = 0 it is `gossip` with SGD, and for any b it has the same fixed point.

    Args:
      learning_rate: lr, a positive number or an optax schedule. A step adds nothing to the momentum if its
        learning rate is 0, or so much smaller than those that soon follow, as before a warm restart, that the
        division would enlarge rounding errors (about 80 times in float32).
      topology: the communication graph, doubly stochastic; its size is the number of workers.
      momentum: b, both of the paper's beta and mu; at least 0 and below 1.

    Returns:
      An `Algorithm`. Shared state: nothing. State of each worker: `NeighborMomentumLocal`.

    Raises:
      Refused: the learning rate or the momentum is out of range, or the topology is not doubly stochastic.

    Communication:
      Per step, every worker sends size(params) bytes for each neighbor it listens to; the momentum is never
      sent. The readout is one all-reduce of size(params) bytes.

    Example:
      Four workers on a ring, each with its own target:

      >>> import jaxdist as jd
      >>> loss = lambda x, target, key: (jnp.sum((x - target) ** 2), {})
      >>> algorithm = jd.quasi_global_momentum(0.05, jd.topology.ring(4), momentum=0.5)
      >>> trainer = jd.execute(algorithm, loss, workers=4)
      >>> state = trainer.init(jnp.zeros(()))
      >>> for _ in range(100):
      ...     state, metrics = trainer.step(state, jnp.arange(4.0))
      >>> points = trainer.gradient_at(state)
      >>> print(f"mean {trainer.readout(state):.2f}, spread {points.max() - points.min():.2f}")
      mean 1.50, spread 0.12

    References:
      Lin et al., Quasi-Global Momentum: Accelerating Decentralized Deep Learning on Heterogeneous
      Data, ICML 2021. arXiv:2102.04761
    """

    def formula(x, m, g, t, lr, divide_by_lr):
        adapted = jax.tree.map(lambda x, m, g: _descend(x, lr, momentum * m + upcast(g)), x, m, g)
        new_x = mixing.mix(adapted, topology, t)

        d = jax.tree.map(lambda x, new_x: divide_by_lr(upcast(x) - upcast(new_x)), x, new_x)
        m = jax.tree.map(lambda m, d: momentum * m + (1 - momentum) * d, m, d)
        return new_x, m

    return _momentum_algorithm("quasi_global_momentum", formula, learning_rate, topology, momentum)


def decentlam(learning_rate: float | Schedule, topology: Topology, *, momentum: float) -> Algorithm:
    """DecentLaM: gossip with momentum that treats the effect of mixing as part of the gradient.

    With x_i the parameters of worker i, m_i its momentum, g_i its gradient at x_i, b = `momentum` and
    W(t) the mixing matrix,

        q_i  = (x_i - sum_j W(t)_ij (x_j - lr g_j)) / lr
        m_i' = b m_i + q_i
        x_i' = x_i - lr m_i'

    Ordinary momentum increases the error of gossip with non-IID data by a factor of 1 / (1 - b)^2. Here that
    factor is gone: the fixed point is that of `gossip` with plain SGD. There is no `inner` optimizer. With
    one worker this is `optax.sgd(lr, momentum)`.

    Args:
      learning_rate: lr, a positive number or an optax schedule. A step adds nothing to the momentum if its
        learning rate is 0, or so much smaller than those that soon follow, as before a warm restart, that the
        division would enlarge rounding errors (about 80 times in float32).
      topology: the communication graph, doubly stochastic; its size is the number of workers.
      momentum: b, at least 0 and below 1. Large values need a matrix without negative eigenvalues, for
        example `from_matrix((I + W) / 2)`.

    Returns:
      An `Algorithm`. Shared state: nothing. State of each worker: `NeighborMomentumLocal`.

    Raises:
      Refused: the learning rate or the momentum is out of range, or the topology is not doubly stochastic.

    Communication:
      Per step, every worker sends size(params) bytes for each neighbor it listens to. The readout
      is one all-reduce of size(params) bytes.

    Example:
      >>> import jaxdist as jd
      >>> loss = lambda x, target, key: (jnp.sum((x - target) ** 2), {})
      >>> algorithm = jd.decentlam(0.05, jd.topology.ring(4), momentum=0.5)
      >>> trainer = jd.execute(algorithm, loss, workers=4)
      >>> state = trainer.init(jnp.zeros(()))
      >>> for _ in range(100):
      ...     state, metrics = trainer.step(state, jnp.arange(4.0))
      >>> points = trainer.gradient_at(state)
      >>> print(f"mean {trainer.readout(state):.2f}, spread {points.max() - points.min():.2f}")
      mean 1.50, spread 0.12

    References:
      Yuan et al., DecentLaM: Decentralized Momentum SGD for Large-batch Deep Training, ICCV 2021.
      arXiv:2104.11981
    """

    def formula(x, m, g, t, lr, divide_by_lr):
        adapted = jax.tree.map(lambda x, g: _descend(x, lr, upcast(g)), x, g)
        mixed = mixing.mix(adapted, topology, t)

        # x - lr m', without dividing by lr and multiplying with it again.
        new_x = jax.tree.map(
            lambda x, mixed, m: jnp.where(lr > 0, _descend(mixed, lr, momentum * m), x), x, mixed, m
        )

        q = jax.tree.map(lambda x, mixed: divide_by_lr(upcast(x) - upcast(mixed)), x, mixed)
        m = jax.tree.map(lambda m, q: momentum * m + q, m, q)
        return new_x, m

    return _momentum_algorithm("decentlam", formula, learning_rate, topology, momentum)


def _momentum_algorithm(
    name: str,
    formula: Callable[..., tuple[Params, PyTree]],
    learning_rate: float | Schedule,
    topology: Topology,
    momentum: float,
) -> Algorithm:
    """The implementation that both algorithms share: everything except their update formula."""
    example = f"jd.{name}(0.1, jd.topology.ring(8), momentum=0.9)"
    check_learning_rate(learning_rate, example=example)
    if not callable(learning_rate) and not 0 < learning_rate < float("inf"):
        raise Refused(
            f"learning_rate={learning_rate!r} of {name} is neither a positive number nor a schedule; "
            f"write {example}"
        )
    check_doubly_stochastic(name, topology)
    if isinstance(momentum, bool) or not 0 <= momentum < 1:
        raise Refused(
            f"momentum={momentum!r} of {name} is not in 0 <= momentum < 1; write momentum=0.9"
        )

    def init(params: Params) -> NeighborMomentumLocal:
        return NeighborMomentumLocal(params, jax.tree.map(jnp.zeros_like, upcast(params)))

    def update(
        grads: Params, local: NeighborMomentumLocal, t: jax.Array, **_: Any
    ) -> NeighborMomentumLocal:
        lr = jnp.asarray(learning_rate(t) if callable(learning_rate) else learning_rate)

        def divide_by_lr(delta: jax.Array) -> jax.Array:
            """delta / lr, or 0 if the momentum would later multiply its rounding errors."""
            max_rise = MAX_ERROR / float(jnp.finfo(delta.dtype).eps)
            can_divide = can_divide_by_rate(learning_rate, t, momentum=momentum, max_rise=max_rise)
            divisor = jnp.where(can_divide, lr, 1).astype(delta.dtype)
            return jnp.where(can_divide, delta / divisor, 0)

        x, m = formula(local.params, local.momentum, grads, t, lr, divide_by_lr)
        return NeighborMomentumLocal(x, m)

    return on_graph(name, topology, NeighborMomentumLocal, init, update)


def _descend(x: jax.Array, lr: jax.Array, direction: jax.Array) -> jax.Array:
    """x - lr direction, in the dtype of x."""
    return (upcast(x) - jnp.asarray(lr, direction.dtype) * direction).astype(x.dtype)
