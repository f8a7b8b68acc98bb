"""Downpour SGD: workers push gradients to a parameter server at their own pace, and pull from it."""

from typing import Never

import optax

from jaxdist.algorithms.asynchronous.parameter_server import Placement, make_server
from jaxdist.algorithms.asynchronous.stale_workers import check_clock, server_algorithm
from jaxdist.algorithms.base import Algorithm, check_optimizer, refuse_others
from jaxdist.simulation.clock import Clock
from jaxdist.utils.arguments import check_period


def downpour(
    inner: optax.GradientTransformation,
    *others: Never,
    clock: Clock,
    push_every: int = 1,
    pull_every: int = 1,
    server: Placement = "replicated",
) -> Algorithm:
    """Simulated Downpour SGD: a parameter server applies every push as it arrives, however stale.

    The asynchrony is simulated: all workers run in lockstep, and a simulated clock decides whose update
    arrives when. On real hardware a step still waits for the slowest device. Only `jd.Joint` with a quorum
    really does not wait.

    With x the parameters of the server and x_i the copy of worker i, whenever worker i has finished a
    gradient g_i = grad f_i(x_i), its k-th,

        s_i <- s_i + g_i
        x   <- x + inner(s_i);  s_i <- 0      where push_every divides k: a push
        x_i <- x                              where pull_every divides k: a pull

    in the order in which the workers finish. A step of the trainer is one tick of the clock: all workers
    that finish before any worker finishes for the second time. Each arrives at most once, so steps
    reproduce the exact sequence of events. A worker pulls the parameters right after its own push, not
    those at the end of the step. A push is the sum of its gradients, and W pushes move the server W times,
    so a learning rate here corresponds to W times that rate in `all_reduce`.

    The staleness of a push is the number of versions (pushes) by which the server is newer than the worker's
    copy. The metrics cover the run so far: `staleness`, int32 [4 W], a histogram whose last entry counts
    everything beyond; `mean_staleness`; `server_version`; and `simulated_seconds`.

    An idle worker computes nothing if it has a device of its own: its gradient is inside a conditional. If
    several workers share a device, they run in lockstep, and the gradient of an idle worker is computed and
    masked, which is correct but not faster.

    Args:
      inner: the optax optimizer of the server (Adagrad in the paper), run once for every push. It has one
        state, which sees the pushes of all workers in the order of arrival. It gets no loss.
        Its schedules count steps, so all pushes of a step get the same value. Adam's bias correction, and
        an optimizer that evaluates a schedule at a count of its own, such as Prodigy, count pushes.
      others: must be empty. If you pass a topology, the error names an algorithm that takes one.
      clock: how long each worker's gradients take; its size is the number of workers.
      push_every: number of gradients that are summed into one push.
      pull_every: number of gradients from one pull to the next.
      server: `"replicated"`: every device has a copy of the server and receives all pushes. `"sharded"`:
        every worker holds 1/W of the server, receives 1/W of every push, and applies it to its shard. The
        results are the same; `inner` must be elementwise.

    Returns:
      An `Algorithm`. Shared state: `ServedShared`. State of each worker: `ServedLocal`.

    Raises:
      Refused: `clock` is not a clock or has another size, a period is below 1, or `inner` is not an optax
        optimizer or, on a sharded server, not elementwise.

    Communication:
      Per step one all-gather of size(params) bytes from every worker, which needs W size(params) bytes of
      memory on every device. Sharded: two all-to-alls of size(params) bytes (padded to a multiple of W
      numbers), which need size(params) bytes of memory each. The readout of a sharded server is one
      all-gather of size(params) / W bytes.

    Example:
      Four workers, each with its own target, the last one four times slower:

      >>> import jax.numpy as jnp, optax, jaxdist as jd
      >>> loss = lambda x, target, key: (jnp.sum((x - target) ** 2), {})
      >>> clock = jd.clock.speeds([1.0, 1.0, 1.0, 0.25])
      >>> trainer = jd.execute(jd.downpour(optax.sgd(0.01), clock=clock), loss, workers=4)
      >>> state = trainer.init(jnp.zeros(()))
      >>> state, metrics = trainer.steps(state, jnp.tile(jnp.arange(4.0), (400, 1)))
      >>> print(f"{trainer.readout(state):.1f} at {metrics['simulated_seconds'][-1]:.0f} seconds")
      1.2 at 400 seconds
      >>> metrics["staleness"][-1].tolist()
      [1, 1, 901, 297, 0, 0, 0, 0, 0, 0, 0, 0, 100, 0, 0, 0]

      The slow worker, whose target is 3, pushes a quarter as often: the mean weighted by arrivals is 15/13.

    References:
      Dean et al., Large Scale Distributed Deep Networks, NeurIPS 2012.
      Li et al., Scaling Distributed Machine Learning with the Parameter Server, OSDI 2014.
    """
    refuse_others("downpour", others)
    check_optimizer("inner", inner)
    check_clock("downpour", clock)
    push_every = check_period("push_every", push_every)
    pull_every = check_period("pull_every", pull_every)
    return server_algorithm(
        make_server(inner, server, workers=clock.size),
        clock,
        name="downpour",
        push_every=push_every,
        pull_every=pull_every,
        inner=inner,
    )
