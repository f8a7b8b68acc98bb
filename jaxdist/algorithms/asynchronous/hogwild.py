"""Hogwild: without locks, a worker reads parameters of which some are newer than others."""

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


def hogwild(
    inner: optax.GradientTransformation,
    *others: Never,
    clock: Clock,
    missed: float = 0.5,
    server: Placement = "replicated",
) -> Algorithm:
    """Simulated Hogwild: reads are inconsistent, so every component of a copy has its own staleness.

    The asynchrony is simulated: all workers run in lockstep, and a simulated clock decides whose update
    arrives when. On real hardware a step still waits for the slowest device. Only `jd.Joint` with a quorum
    really does not wait.

    With x the shared parameters and x_i what worker i reads, whenever worker i has finished
    g_i = grad f_i(x_i),

        x      <- x + inner(g_i)
        x_i[c] <- x[c]       for each component c with probability 1 - missed, independently
                  x_i[c]     otherwise: the last writes are not visible yet

    in the order in which the workers finish. So a component is r pulls older than the last one with
    probability (1 - missed) missed^r. This *simulates* component-wise staleness: one XLA program has no
    lock-free writes, so no writes are lost, and it is not faster. Use it to find out what a model and an
    optax optimizer tolerate. `missed=0` is `downpour`.

    It reports the metrics of `downpour`: `staleness` (a histogram, for the newest components of a copy),
    `mean_staleness`, `server_version`, `simulated_seconds`. An idle worker computes nothing if it has a
    device of its own; if several workers share a device, its gradient is computed and masked.

    Args:
      inner: the optax optimizer for the shared parameters, run once for every gradient; its state is shared.
      others: must be empty. If you pass a topology, the error names an algorithm that takes one.
      clock: how long each worker's gradients take; its size is the number of workers.
      missed: the probability that a read misses the newest value of a component; below 1.
      server: where the shared parameters are: `"replicated"` or `"sharded"`, as in `downpour`.

    Returns:
      An `Algorithm`. Shared state: `ServedShared`. State of each worker: `ServedLocal`.

    Raises:
      Refused: `clock` is not a clock or has another size, the probability is outside [0, 1), or `inner` is
        not an optax optimizer or, on a sharded server, not elementwise.

    Communication:
      As `downpour`: per step one all-gather of size(params) bytes; sharded: two all-to-alls.

    Example:
      >>> import jax.numpy as jnp, optax, jaxdist as jd
      >>> loss = lambda x, target, key: (jnp.sum((x - target) ** 2), {})
      >>> clock = jd.clock.speeds([1.0, 1.0, 1.0, 1.0])
      >>> algorithm = jd.hogwild(optax.sgd(0.01), clock=clock, missed=0.8)
      >>> trainer = jd.execute(algorithm, loss, workers=4)
      >>> state = trainer.init(jnp.zeros(()))
      >>> state, metrics = trainer.steps(state, jnp.tile(jnp.arange(4.0), (300, 1)))
      >>> print(f"{trainer.readout(state):.1f}")
      1.5

    References:
      Niu, Recht, Re, Wright, Hogwild!: A Lock-Free Approach to Parallelizing Stochastic Gradient
      Descent, NeurIPS 2011. arXiv:1106.5730
    """
    refuse_others("hogwild", others)
    check_optimizer("inner", inner)
    check_clock("hogwild", clock)
    if not 0 <= missed < 1:
        raise Refused(
            f"missed={missed!r} is not a probability below 1; write for example missed=0.5"
        )

    def read_inconsistently(key: jax.Array, new: Params, old: Params) -> Params:
        leaves, structure = jax.tree.flatten(new)
        keys = jax.tree.unflatten(structure, list(jax.random.split(key, len(leaves))))

        def read_leaf(key: jax.Array, new: jax.Array, old: jax.Array) -> jax.Array:
            return jnp.where(jax.random.bernoulli(key, missed, new.shape), old, new)

        return jax.tree.map(read_leaf, keys, new, old)

    parameter_server = make_server(inner, server, workers=clock.size)
    return server_algorithm(
        parameter_server, clock, name="hogwild", pulled=read_inconsistently, inner=inner
    )
