"""DC-ASGD: a parameter server that applies a first-order correction to stale gradients."""

from typing import Never

import jax
import jax.numpy as jnp
import optax

from jaxdist.algorithms.asynchronous.parameter_server import Placement, make_server
from jaxdist.algorithms.asynchronous.stale_workers import check_clock, server_algorithm
from jaxdist.algorithms.base import Algorithm, check_optimizer, refuse_others
from jaxdist.errors import Refused
from jaxdist.simulation.clock import Clock
from jaxdist.type_aliases import Params


def delay_compensated(
    inner: optax.GradientTransformation,
    *others: Never,
    clock: Clock,
    strength: float,
    server: Placement = "replicated",
) -> Algorithm:
    """Simulated DC-ASGD: asynchronous SGD that extrapolates stale gradients to the server's parameters.

    The asynchrony is simulated: all workers run in lockstep, and a simulated clock decides whose update
    arrives when. On real hardware a step still waits for the slowest device. Only `jd.Joint` with a quorum
    really does not wait.

    With x the parameters of the server and x_i the copy of worker i, whenever worker i has finished
    g_i = grad f_i(x_i),

        x   <- x + inner(g_i + strength g_i g_i (x - x_i))       elementwise products
        x_i <- x

    in the order in which the workers finish. The argument of `inner` is a Taylor expansion from x_i to x,
    with the squared gradient as an estimate of the diagonal of the Hessian. That estimate is correct in
    expectation for a log-likelihood near its optimum; elsewhere it can be arbitrarily wrong. Strength 0 is
    `downpour`, 1 is the full correction; the paper uses less (0.04, or 2 over the root mean square of the
    gradient).

    It reports the metrics of `downpour`: `staleness` (a histogram), `mean_staleness`, `server_version`,
    `simulated_seconds`. An idle worker computes nothing if it has a device of its own; if several workers
    share a device, its gradient is computed and masked.

    Args:
      inner: the optax optimizer of the server, run for every push on the corrected gradient.
      others: must be empty. If you pass a topology, the error names an algorithm that takes one.
      clock: how long each worker's gradients take; its size is the number of workers.
      strength: the factor of the correction, at least 0.
      server: `"replicated"` or `"sharded"`, as in `downpour`.

    Returns:
      An `Algorithm`. Shared state: `ServedShared`. State of each worker: `ServedLocal`.

    Raises:
      Refused: `clock` is not a clock or has another size, the strength is negative, or `inner` is not an
        optax optimizer or, on a sharded server, not elementwise.

    Communication:
      A push consists of the gradient and the copy: per step one all-gather of 2 size(params) bytes. Sharded:
      three all-to-alls of size(params) bytes.

    Example:
      >>> import jax.numpy as jnp, optax, jaxdist as jd
      >>> loss = lambda x, target, key: (jnp.sum((x - target) ** 2), {})
      >>> clock = jd.clock.speeds([1.0, 1.0, 1.0, 1.0])
      >>> algorithm = jd.delay_compensated(optax.sgd(0.01), clock=clock, strength=0.1)
      >>> trainer = jd.execute(algorithm, loss, workers=4)
      >>> state = trainer.init(jnp.zeros(()))
      >>> state, metrics = trainer.steps(state, jnp.tile(jnp.arange(4.0), (200, 1)))
      >>> print(f"{trainer.readout(state):.1f}, {metrics['mean_staleness'][-1]:.1f} versions stale")
      1.5, 3.0 versions stale

    References:
      Zheng et al., Asynchronous Stochastic Gradient Descent with Delay Compensation, ICML 2017.
      arXiv:1609.08326
    """
    refuse_others("delay_compensated", others)
    check_optimizer("inner", inner)
    check_clock("delay_compensated", clock)
    if not strength >= 0:
        raise Refused(
            f"strength={strength!r} is not a number of at least 0; write for example strength=0.04"
        )

    def compensate(x: Params, grads: Params, copy: Params) -> Params:
        def compensate_leaf(x: jax.Array, g: jax.Array, copy: jax.Array) -> jax.Array:
            return g + jnp.asarray(strength, g.dtype) * g * g * (x - copy)

        return jax.tree.map(compensate_leaf, x, grads, copy)

    return server_algorithm(
        make_server(inner, server, workers=clock.size, gradient=compensate),
        clock,
        name="delay_compensated",
        parts=2,
        pushed=lambda grads, copy: (grads, copy),
        inner=inner,
    )
