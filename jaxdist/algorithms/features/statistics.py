"""Updates and reads the mutable arrays of a model: batch statistics, counters and random keys."""

from collections.abc import Collection, Mapping
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp

from jaxdist import worker
from jaxdist.algorithms.base import Algorithm, Features, State
from jaxdist.algorithms.features import aggregates, lags, skips
from jaxdist.algorithms.features.partition import (
    SharedEntries,
    carried_keys,
    changed_keys,
    first_keys,
    float_names,
    keys_of_worker,
    mutable_arrays,
    named_floats,
)
from jaxdist.algorithms.optax_tools.skipped_steps import skips_non_finite, unless_skipped

Arrays = dict[int, jax.Array]  # by their index in the model


def with_updated(
    state: State,
    updated: Mapping[int, Any],
    features: Features,
    *,
    active: jax.Array | None,
    of_all: Collection[int] = (),
) -> State:
    """The state after a step, with the mutable arrays that the loss has updated.

    Args:
      state: after the update of the algorithm.
      updated: the arrays by their index in the model; of a random key, its data.
      features: tell whether to take medians, and whether to keep an EMA.
      active: whether this worker took part; if not, `updated` is zeros. None means all did.
      of_all: the arrays that a worker has updated even if it did not take part.
    """
    if not updated:
        return state
    shared, local = state.shared, state.local
    view = shared.layout.mutable
    common, each = view.arrays(shared.mutable), view.arrays(local.mutable)
    carried = carried_keys(shared.layout, common)
    first = first_keys(state, carried)
    changes = {name: updated[i] ^ jax.random.key_data(first[i]) for i, name in carried.items()}
    # In the order of the pytree, in which their means are sent.
    averaged = [i for i in common if i in updated and common[i] is not None and i not in carried]
    terms = {i: cast_like(common[i], updated[i]) for i in averaged}
    if active is not None:
        terms |= {
            i: jnp.where(active, x, jnp.zeros_like(x)) for i, x in terms.items() if i in of_all
        }
    means = aggregates.over_workers(
        [*terms.values()],
        is_robust=features.is_robust,
        active=active,
        otherwise=[common[i] for i in averaged],
    )
    mine = {i: cast_like(x, updated[i]) for i, x in each.items() if i in updated and x is not None}
    if active is not None:
        mine |= {i: jnp.where(active, x, each[i]) for i, x in mine.items() if i not in of_all}
        changes = jax.tree.map(partial(jnp.where, active), changes, local.key_changes)

    def moved(part: Any, arrays: Arrays) -> Any:
        new = part._replace(mutable=view.of(arrays))
        if features.decay is None:
            return new
        before, after = (named_floats(shared.layout, x.mutable) for x in (part, new))
        return new._replace(lags=lags.advanced(part.lags, before, after, features.decay))

    return State(
        state.step,
        moved(shared, common | dict(zip(averaged, means, strict=True))),
        moved(local, each | mine)._replace(key_changes=changes),
    )


def without_skipped(
    algorithm: Algorithm,
    old: State,
    new: State,
    updated: Mapping[int, Any],
    *,
    active: jax.Array | None,
) -> Mapping[int, Any]:
    """The updates of a loss, with the old values if the optimizer has skipped the step between two states.

    Random keys advance in any case, or the same draw would spoil every later step.
    """
    if not updated or (skipped := skips.has_skipped(algorithm, old, new)) is None:
        return updated
    arrays = mutable_arrays(old)
    values = {i: cast_like(arrays[i], x) for i, x in updated.items() if x.dtype != jnp.uint32}
    if skips_non_finite(old):  # It may get the gradient later, or never if an aggregator drops it.
        for i, x in values.items():
            skipped |= (jnp.isfinite(arrays[i]) & ~jnp.isfinite(x)).any()
    if active is not None:
        skipped &= active
    return {**updated, **unless_skipped(skipped, values, {i: arrays[i] for i in values})}


def cast_like(old: jax.Array, new: jax.Array) -> jax.Array:
    """The new value with the dtype of the old one; a mean of booleans becomes their majority."""
    if old.dtype == jnp.bool_ and new.dtype != jnp.bool_:
        return new >= 0.5
    return new.astype(old.dtype)


def of_worker(state: State) -> Arrays:
    """The mutable arrays with which this worker's model is evaluated."""
    if not isinstance(state.shared, SharedEntries):
        return {}
    arrays = mutable_arrays(_averaged(state))
    return arrays | keys_of_worker(state, only=carried_keys(state.shared.layout, arrays))


def aggregate(state: State, features: Features, is_deployed: bool) -> Arrays:
    """The mutable arrays of all workers together; those of the deployed model have the EMA."""
    if not isinstance(state.shared, SharedEntries):
        return {}
    state, layout = _averaged(state) if is_deployed else state, state.shared.layout
    each = aggregates.over_workers(state.local.mutable, is_robust=features.is_robust)
    arrays = mutable_arrays(state._replace(local=state.local._replace(mutable=each)))
    mine = layout.mutable.arrays(state.local.mutable)
    for i in float_names(layout, state.local.mutable):
        if layout.entries[i].may_be_constant:
            arrays[i] = _where_equal(mine[i], otherwise=arrays[i])
    # Keys have no mean, but training that starts from the readout must not repeat their random numbers.
    for i, name in carried_keys(layout, arrays).items():
        arrays[i] = changed_keys(arrays[i], worker.sum(state.local.key_changes[name]))
    return arrays


def _where_equal(x: jax.Array, *, otherwise: jax.Array) -> jax.Array:
    """`x` where all present workers agree on it, because its mean may round or overflow; else `otherwise`."""
    leader = 0 if worker.alive() is None else jnp.argmax(worker.present()).astype(jnp.int32)
    first = worker.sum(jnp.where(worker.index() == leader, x, jnp.zeros_like(x)))
    return jnp.where(worker.sum((x != first).astype(jnp.int32)) == 0, first, otherwise)


def _averaged(state: State) -> State:
    """The state with the EMA of the floating-point mutable arrays in their place, if it has one."""
    layout = state.shared.layout

    def of(part: Any) -> Any:
        if not part.lags:
            return part
        # An array that was once infinite, such as a running minimum, has no EMA, and is read as it is.
        finite_lags = jax.tree.map(lambda lag: jnp.where(jnp.isfinite(lag), lag, 0), part.lags)
        averages = lags.averages(named_floats(layout, part.mutable), finite_lags)
        floats = {i: averages[name] for i, name in float_names(layout, part.mutable).items()}
        return part._replace(
            mutable=layout.mutable.of(layout.mutable.arrays(part.mutable) | floats)
        )

    return State(state.step, of(state.shared), of(state.local))
