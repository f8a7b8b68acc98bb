"""`as_optax`: an `Algorithm` as an optax transformation, for your own training loop."""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jaxdist import keys, worker
from jaxdist.algorithms.base import UPDATE, Algorithm, State, check_real
from jaxdist.errors import Refused
from jaxdist.type_aliases import Params
from jaxdist.worker import scope


def as_optax(algorithm: Algorithm, *, seed: int = 0) -> optax.GradientTransformationExtraArgs:
    """Converts an algorithm to an optax transformation that communicates over the named axis `worker`.

    Given the same gradients and seed, it takes the same steps as `jd.execute` with one worker per device. In
    algorithms where some workers skip a step (a clock, `clients_per_round`, `jd.faulty`), the gradients of
    these workers are ignored.

    The optax state is the algorithm's `State`. The returned update is the algorithm's next point minus the
    caller's parameters, so that rounding errors do not accumulate. The caller's parameters may differ from
    the `State` in the last bit.

    Args:
      algorithm: any `Algorithm`.
      seed: seed of the keys passed to the algorithm, as in `jd.execute(..., seed=seed)`. Keys for your loss
        are up to you.

    Returns:
      An optax transformation whose `update` must run inside `jax.pmap(..., axis_name="worker")` or a
      `shard_map` that is manual over `worker`, with one worker per device, or inside `jax.vmap(...,
      axis_name="worker")`, with all workers on one. It takes `value` (this worker's loss) and `value_fn`
      (its loss as a function) for algorithms that need them. Pass the gradient of this worker's own loss; do
      not average it over workers.

    Example:
      >>> import jaxdist as jd
      >>> optimizer = jd.as_optax(jd.gossip(optax.sgd(0.1), jd.topology.complete(4)))
      >>> def step(params, state, target):
      ...     updates, state = optimizer.update(params - target, state, params)
      ...     return optax.apply_updates(params, updates), state
      >>> params = jnp.zeros(4)
      >>> mapped = jax.pmap(step, axis_name="worker", devices=jax.devices()[:4])
      >>> state = jax.pmap(optimizer.init, axis_name="worker", devices=jax.devices()[:4])(params)
      >>> params, state = mapped(params, state, jnp.arange(4.0))
      >>> [round(float(x), 3) for x in params]
      [0.15, 0.15, 0.15, 0.15]
    """

    seed = keys.check_seed(seed)

    @_also_under_vmap
    def init(params: Params) -> Any:
        check_real(params)
        return algorithm.init(params)

    @_also_under_vmap
    def update(
        updates: Any,
        state: Any,
        params: Params | None = None,
        *,
        value: Any = None,
        value_fn: Any = None,
        **_: Any,
    ) -> tuple[Any, Any]:
        if params is None:
            raise Refused(
                "as_optax needs the parameters; write optimizer.update(grads, state, params)"
            )
        # As in `worker_step`: the same keys, and zero gradients from idle workers.
        key = jax.random.fold_in(jax.random.fold_in(keys.key(seed), state.step), UPDATE)
        if algorithm.active is not None:
            updates, value = _zero_if_idle(worker.vary(algorithm.active(state)), (updates, value))
        new: State = algorithm.update(updates, state, key=key, value=value, objective=value_fn)
        return jax.tree.map(jnp.subtract, algorithm.gradient_at(new), params), new

    return optax.GradientTransformationExtraArgs(init, update)


def _also_under_vmap(function: Callable[..., Any]) -> Callable[..., Any]:
    """Lets a function also run under a `jax.vmap` over workers, whose axis is not in any mesh."""

    @functools.wraps(function)
    def called(*args: Any, **given: Any) -> Any:
        if not worker.in_scope() or worker.AXIS in jax.sharding.get_abstract_mesh().manual_axes:
            return function(*args, **given)
        with scope.enter(worker.index(), workers=worker.count(), lanes=1, mapped=False):
            return function(*args, **given)

    return called


def _zero_if_idle(active: jax.Array, values: Any) -> Any:
    return jax.tree.map(lambda x: jnp.where(active, x, jnp.zeros_like(x)), values)
