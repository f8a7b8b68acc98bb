"""What a client's optimizer keeps between rounds: everything except moments and their counts."""

from typing import Any, Literal

import jax
import jax.numpy as jnp
import optax

from jaxdist.algorithms.base import local_init
from jaxdist.algorithms.optax_tools.optimizer_states import find_raw_keys, map_substates
from jaxdist.algorithms.optax_tools.pruning import PrunedState
from jaxdist.algorithms.optax_tools.spikes import SkipSpikesState
from jaxdist.errors import Refused
from jaxdist.type_aliases import Params, PyTree
from jaxdist.utils.keys import is_key
from jaxdist.worker.shapes import cached_eval_shape

# Whether a schedule inside the optimizer counts steps from the start of the run or of the round.
CountFrom = Literal["global", "round"]
# These states hold accumulated gradients. If they were reset like moments, an optimizer that accumulates more
# gradients than a round has would never take a step.
ACCUMULATING = (optax.MultiStepsState, optax.ApplyEvery)
# These states must not see the zero loss and gradient of a client that sits out a round.
WAITING = (*ACCUMULATING, SkipSpikesState, optax.contrib.ReduceLROnPlateauState)
# The hyperparameters in these states may be arrays, but they are not moments.
INJECTED = (optax.InjectHyperparamsState, optax.InjectStatefulHyperparamsState)


def check_schedule(schedule: Any) -> None:
    """Rejects a value that is not a `CountFrom`."""
    if schedule not in ("global", "round"):
        raise Refused(
            f'schedule={schedule!r}: expected "global", if schedules inside `inner` count the steps of all '
            'rounds, or "round", if they restart in every round; write schedule="global", and pass the '
            "schedule itself to the optimizer: optax.sgd(optax.cosine_decay_schedule(0.1, 1000))"
        )


def reset_for_round(
    inner: optax.GradientTransformation, params: Params, old: PyTree, *, schedule: CountFrom
) -> PyTree:
    """The optimizer state of a client at the start of a round.

    Args:
      inner: the local optimizer.
      params: the parameters at the start of the round.
      old: the optimizer state at the end of the previous round.
      schedule: the argument of `jd.federated`.
    """

    def reset(fresh: jax.Array, old: jax.Array, is_persistent: bool, is_raw_key: bool) -> jax.Array:
        # Random keys are kept: otherwise every round would draw the same noise.
        if is_persistent or is_raw_key or is_key(old):
            return old
        return fresh

    persistent = find_persistent_leaves(inner, params, schedule=schedule)
    fresh = local_init(inner, params)
    new = jax.tree.map(reset, fresh, old, persistent, find_raw_keys(inner, params))
    return _copy_records(new, old)


def _copy_records(new: PyTree, old: PyTree) -> PyTree:
    """Keeps the pruning masks, the numbers of skipped steps, and injected hyperparameters.

    If the step count restarts, the first step of the round chooses new masks anyway, and computes the
    hyperparameters that follow a schedule. The others may have been changed, for example by a plateau.
    """

    def has_record(node: PyTree) -> bool:
        return isinstance(node, (PrunedState, SkipSpikesState, *INJECTED))

    def copy_record(new: PyTree, old: PyTree) -> PyTree:
        if isinstance(new, PrunedState):
            return new._replace(inner=_copy_records(new.inner, old.inner), kept=old.kept)
        if isinstance(new, SkipSpikesState):
            return new._replace(inner=_copy_records(new.inner, old.inner), skipped=old.skipped)
        if isinstance(new, INJECTED):
            inner_state = _copy_records(new.inner_state, old.inner_state)
            return new._replace(inner_state=inner_state, hyperparams=old.hyperparams)
        return new

    return jax.tree.map(copy_record, new, old, is_leaf=has_record)


def find_persistent_leaves(
    inner: optax.GradientTransformation, params: Params, *, schedule: CountFrom
) -> PyTree:
    """Which leaves of an optimizer state are kept from round to round, besides random keys.

    A state that holds moments is reset as a whole, because its count belongs to them. All other states are
    kept, whatever their type: they hold counts of schedules, masks, or single numbers.

    Returns:
      A pytree like the state, of bools.

    >>> optimizer = optax.chain(optax.scale_by_adam(), optax.scale_by_schedule(lambda count: 0.1))
    >>> find_persistent_leaves(optimizer, jnp.zeros(3), schedule="global")
    (ScaleByAdamState(count=False, mu=False, nu=False), ScaleByScheduleState(count=True))
    """

    def is_persistent(state: Any, has_moments: bool) -> bool:
        if isinstance(state, ACCUMULATING):
            return True
        return schedule == "global" and (not has_moments or isinstance(state, INJECTED))

    return map_substates(inner, params, is_persistent)


def carries_data(
    inner: optax.GradientTransformation, params: Params, *, schedule: CountFrom
) -> bool:
    """Whether anything that depends on the data of a client may be carried over to the next round."""
    persistent = find_persistent_leaves(inner, params, schedule=schedule)
    injected = map_substates(inner, params, lambda state, has_moments: isinstance(state, INJECTED))

    def is_data(x: jax.ShapeDtypeStruct, is_persistent: bool, is_injected: bool) -> bool:
        is_count = jnp.issubdtype(x.dtype, jnp.integer)
        return is_persistent and not (is_count or is_key(x) or is_injected)

    shapes = cached_eval_shape(inner.init, params)
    return any(jax.tree.leaves(jax.tree.map(is_data, shapes, persistent, injected)))


def hold_accumulation(
    inner: optax.GradientTransformation,
    params: Params,
    old: PyTree,
    new: PyTree,
    *,
    present: jax.Array,
) -> PyTree:
    """The optimizer state after a step of a client that may be sitting out the round.

    Such a client gets zeros as gradients, which must not change its accumulated gradients.
    """
    waiting = map_substates(inner, params, lambda state, has_moments: isinstance(state, WAITING))
    if not any(jax.tree.leaves(waiting)):
        return new

    def hold(old: jax.Array, new: jax.Array, waits: bool) -> jax.Array:
        return jnp.where(present, new, old) if waits else new

    return jax.tree.map(hold, old, new, waiting)
