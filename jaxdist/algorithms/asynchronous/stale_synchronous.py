"""Stale synchronous parallel: a parameter server whose fast workers wait for the slowest."""

from typing import Never

import optax

from jaxdist.algorithms.asynchronous.parameter_server import Placement, make_server
from jaxdist.algorithms.asynchronous.stale_workers import check_clock, server_algorithm
from jaxdist.algorithms.base import Algorithm, check_optimizer, refuse_others
from jaxdist.simulation.clock import Clock
from jaxdist.utils.arguments import check_period


def stale_synchronous(
    inner: optax.GradientTransformation,
    *others: Never,
    clock: Clock,
    bound: int,
    server: Placement = "replicated",
) -> Algorithm:
    """Simulated SSP: a worker starts a gradient only if it is at most `bound` gradients ahead of the slowest.

    The asynchrony is simulated: all workers run in lockstep, and a simulated clock decides whose update
    arrives when. On real hardware a step still waits for the slowest device. Only `jd.Joint` with a quorum
    really does not wait.

    With x the parameters of the server, x_i the copy of worker i and k_i the number of gradients that it has
    delivered, whenever worker i has finished g_i = grad f_i(x_i),

        x   <- x + inner(g_i);  k_i <- k_i + 1
        x_i <- x        as soon as k_i - min_j k_j <= bound, possibly after waiting for the slowest worker

    in the order in which the workers finish. So while a worker computes one gradient, any other delivers at
    most 2 bound + 1, and in the long run the fastest workers are as fast as the slowest. A large bound is
    `downpour`. Bound 0 is synchronous: all gradients of a round are taken at the same parameters, a step of
    the trainer is a round, and it takes as long as its slowest worker. With plain SGD and learning rate r,
    the W pushes of a round are one step of `all_reduce` with learning rate W r; a stateful optimizer takes W
    steps.

    It reports the metrics of `downpour`: `staleness` (a histogram), `mean_staleness`, `server_version`,
    `simulated_seconds`. An idle worker computes nothing if it has a device of its own; if several workers
    share a device, its gradient is computed and masked.

    Args:
      inner: the optax optimizer of the server, run once for every push.
      others: must be empty. If you pass a topology, the error names an algorithm that takes one.
      clock: how long each worker's gradients take; its size is the number of workers.
      bound: the number of gradients that a worker may be ahead of the slowest when it begins one.
      server: `"replicated"` or `"sharded"`, as in `downpour`.

    Returns:
      An `Algorithm`. Shared state: `ServedShared`. State of each worker: `ServedLocal`.

    Raises:
      Refused: `clock` is not a clock or has another size, the bound is negative, or `inner` is not an optax
        optimizer or, on a sharded server, not elementwise.

    Communication:
      As `downpour`: per step one all-gather of size(params) bytes; sharded: two all-to-alls.

    Example:
      100 gradients from each of four workers, the last one four times slower:

      >>> import jax.numpy as jnp, optax, jaxdist as jd
      >>> loss = lambda x, target, key: (jnp.sum((x - target) ** 2), {})
      >>> clock = jd.clock.speeds([1.0, 1.0, 1.0, 0.25])
      >>> algorithm = jd.stale_synchronous(optax.sgd(0.05 / 4), clock=clock, bound=0)
      >>> trainer = jd.execute(algorithm, loss, workers=4)
      >>> state = trainer.init(jnp.zeros(()))
      >>> state, metrics = trainer.steps(state, jnp.tile(jnp.arange(4.0), (100, 1)))
      >>> print(f"{trainer.readout(state):.3f} at {metrics['simulated_seconds'][-1]:.0f} seconds")
      1.500 at 400 seconds

    References:
      Ho et al., More Effective Distributed ML via a Stale Synchronous Parallel Parameter Server,
      NeurIPS 2013.
    """
    refuse_others("stale_synchronous", others)
    check_optimizer("inner", inner)
    check_clock("stale_synchronous", clock)
    bound = check_period("bound", bound, least=0)
    parameter_server = make_server(inner, server, workers=clock.size)
    return server_algorithm(
        parameter_server, clock, name="stale_synchronous", bound=bound, inner=inner
    )
