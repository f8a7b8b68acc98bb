"""Keeps the entries of a model that are not trained in the state of any algorithm.

Frozen entries are shared by all workers. A mutable entry is each worker's own, or the mean over all of them.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jaxdist import reduction, worker
from jaxdist.algorithms.base import Algorithm, OuterStep, Params, State
from jaxdist.algorithms.wrapping import wrapped
from jaxdist.errors import Refused
from jaxdist.execution.untrained import Untrained, merged, split
from jaxdist.keys import is_key
from jaxdist.worker.precision import widened

PyTree = Any


class SharedEntries(NamedTuple):
    """The shared state of an algorithm, and what all workers have in common.

    Attributes:
      algorithm: the shared state of the algorithm itself.
      frozen: the frozen entries.
      mutable: the mutable entries that are averaged, and random keys in them; None where each worker has its
        own.
    """

    algorithm: Any
    frozen: dict[str, Any]
    mutable: dict[str, Any]


class LocalEntries(NamedTuple):
    """The local state of an algorithm, and this worker's mutable entries; None where they are shared."""

    algorithm: Any
    mutable: dict[str, Any]


def with_untrained(algorithm: Algorithm, untrained: Untrained) -> Algorithm:
    """The same algorithm for parameters of which some are not trained.

    Its `init` takes all parameters, `gradient_at` returns the trained ones, and `readout` and `evaluated_at`
    return all: the readout has the mean of the mutable entries over all workers. Where all parameters are
    trained, states are those of the algorithm itself.
    """

    def init(params: Params) -> State:
        parts = split(params, untrained)
        if not (parts.frozen or parts.mutable):
            return algorithm.init(parts.trained)
        state = _initial(algorithm, parts.trained, params)
        common, each = _by_room(parts.mutable, untrained.average)
        return State(
            state.step,
            SharedEntries(state.shared, parts.frozen, common),
            LocalEntries(state.local, worker.vary(each)),
        )

    def with_all(readout: Callable[[State], Params], state: State) -> Params:
        if not isinstance(state.shared, SharedEntries):
            return readout(state)
        mutable = _joined(state.shared.mutable, _means(state.local.mutable))
        return merged(readout(_inside(state)), state.shared.frozen, mutable)

    def evaluated_at(state: State) -> Params:
        params = (algorithm.evaluated_at or algorithm.gradient_at)(_inside(state))
        if not isinstance(state.shared, SharedEntries):
            return params
        mutable = _joined(state.shared.mutable, state.local.mutable)
        return merged(params, state.shared.frozen, mutable)

    def bytes_per_step(params: Params, step: int) -> int:
        assert declared is not None
        parts = split(params, untrained)
        common, _ = _by_room(parts.mutable, untrained.average)
        return declared(parts.trained, step) + _bytes_of_means(common, idle=bool(algorithm.active))

    def resized(state: State, fresh: State, new: State) -> State:
        # Every new worker begins with the mean of the mutable entries, as in the readout.
        return _around(fresh, new)

    declared, named = algorithm.bytes_per_step, bool(untrained.mutable or untrained.frozen)
    return wrapped(algorithm, _inside, stepped=_around, resized=resized)._replace(
        init=init,
        readout=partial(with_all, algorithm.readout),
        restart_at=algorithm.restart_at and partial(with_all, algorithm.restart_at),
        evaluated_at=evaluated_at,
        bytes_per_step=None if declared is None else bytes_per_step,
        rooms=(SharedEntries, LocalEntries) if algorithm.rooms and named else algorithm.rooms,
        outer_step=algorithm.outer_step and _outer_step(algorithm.outer_step),
    )


def _initial(algorithm: Algorithm, trained: Params, params: Params) -> State:
    """The initial state of the algorithm; refuses a rule with a tree of all parameters, as a mask."""
    try:
        return algorithm.init(trained)
    except ValueError as error:
        if isinstance(error, Refused) or not _takes(algorithm, params):
            raise
        raise Refused(
            "the optimizer has a mask or labels for all parameters, but gets only those that are trained: "
            "expected a function, which is called with these; write optax.adamw(0.001, mask=lambda params: "
            "jax.tree.map(lambda x: x.ndim > 1, params))"
        ) from error


def _takes(algorithm: Algorithm, params: Params) -> bool:
    """Whether the algorithm could train all parameters."""
    try:
        algorithm.init(jax.tree.map(lambda x: jnp.zeros(jnp.shape(x)), params))
    except Exception:
        return False
    return True


def _changing(function: Callable[..., State]) -> Callable[..., State]:
    """A function `(anything, state) -> State` of an algorithm, for states with untrained entries."""

    def changed(first: PyTree, state: State, **given: Any) -> State:
        return _around(state, function(first, _inside(state), **given))

    return changed


def _around(state: State, new: State) -> State:
    """A new state of the algorithm itself, with the untrained entries of another state."""
    if not isinstance(state.shared, SharedEntries):
        return new
    shared = state.shared._replace(algorithm=new.shared)
    return State(new.step, shared, state.local._replace(algorithm=new.local))


class WithStatistics(NamedTuple):
    """What jobs exchange or have in common after an outer step, if their workers have mutable entries.

    Attributes:
      algorithm: that of the algorithm itself.
      statistics: the floating-point leaves of the mutable entries.
    """

    algorithm: PyTree
    statistics: list[jax.Array]


def _outer_step(outer: OuterStep) -> OuterStep:
    """The outer step of an algorithm, for states with untrained entries.

    A mutable entry is each worker's own, and the readout has the mean over all workers. A job knows only its
    own workers, so at an outer step they all go on from the mean over the workers of all jobs.
    """

    def beside(function: Callable[[State], PyTree], *, mean: bool) -> Callable[[State], PyTree]:
        def both(state: State) -> PyTree:
            result, statistics = function(_inside(state)), _statistics(state)
            if not statistics:
                return result
            return WithStatistics(result, (reduction.mean if mean else widened)(statistics))

        return both

    def step(mean: PyTree, agreed: PyTree) -> PyTree:
        if not isinstance(mean, WithStatistics):
            return outer.step(mean, agreed)
        pairs = zip(mean.statistics, agreed.statistics, strict=True)
        new = [x.astype(before.dtype) for x, before in pairs]
        return WithStatistics(outer.step(mean.algorithm, agreed.algorithm), new)

    def restart(agreed: PyTree, state: State) -> State:
        if not isinstance(agreed, WithStatistics):
            return _changing(outer.restart)(agreed, state)
        state = _changing(outer.restart)(agreed.algorithm, state)
        new = iter(worker.vary(agreed.statistics))
        mutable = jax.tree.map(lambda x: next(new) if _is_float(x) else x, state.local.mutable)
        return state._replace(local=state.local._replace(mutable=mutable))

    return outer._replace(
        update=_changing(outer.update),
        displacement=beside(outer.displacement, mean=False),
        agreed=beside(outer.agreed, mean=True),
        step=step,
        restart=restart,
        schedules=lambda state: outer.schedules(_inside(state)),
        with_schedules=_changing(outer.with_schedules),
    )


def _is_float(x: jax.Array) -> bool:
    return jnp.issubdtype(x.dtype, jnp.floating)


def _statistics(state: State) -> list[jax.Array]:
    """The floating-point leaves of this worker's mutable entries."""
    if not isinstance(state.shared, SharedEntries):
        return []
    return [x for x in jax.tree.leaves(state.local.mutable) if _is_float(x)]


def _inside(state: State) -> State:
    """The state of the algorithm itself."""
    if not isinstance(state.shared, SharedEntries):
        return state
    return State(state.step, state.shared.algorithm, state.local.algorithm)


def frozen_entries(state: State) -> dict[str, Any]:
    """The frozen entries in a state; none if its algorithm is not `with_untrained`."""
    return state.shared.frozen if isinstance(state.shared, SharedEntries) else {}


def with_frozen(state: State, frozen: dict[str, Any]) -> State:
    """The same state with other frozen entries; {} leaves them out, to save only what changes."""
    if not isinstance(state.shared, SharedEntries):
        return state
    return state._replace(shared=state.shared._replace(frozen=frozen))


def mutable_entries(state: State) -> dict[str, Any]:
    """This worker's mutable entries; each worker has random keys of its own."""
    if not isinstance(state.shared, SharedEntries):
        return {}

    def of_worker(x: jax.Array) -> jax.Array:
        if not is_key(x):
            return x
        folded = jax.vmap(lambda key: jax.random.fold_in(key, worker.global_index()))(x.ravel())
        return folded.reshape(x.shape)

    return jax.tree.map(of_worker, _joined(state.shared.mutable, state.local.mutable))


def with_updated(state: State, updated: dict[str, Any], *, active: jax.Array | None) -> State:
    """The state after a step, with the mutable entries that the loss has returned.

    Args:
      state: after the update of the algorithm.
      updated: the entries by name, without random keys, which stay as they are.
      active: whether this worker took part; if not, `updated` is zeros. None: all did.
    """
    if not updated:
        return state

    def newer(old: jax.Array, new: Any) -> jax.Array:
        return old if new is None else _as(old, new)

    common = _where_present(newer, state.shared.mutable, updated)
    each = _where_present(newer, state.local.mutable, updated)
    common = _means(common, active=active, otherwise=state.shared.mutable)
    if active is not None:
        each = jax.tree.map(partial(jnp.where, active), each, state.local.mutable)
    return State(
        state.step, state.shared._replace(mutable=common), state.local._replace(mutable=each)
    )


def _by_room(tree: PyTree, average: bool) -> tuple[PyTree, PyTree]:
    """The leaves that all workers share, and those that each has for itself; None in the other places."""
    common = jax.tree.map(lambda x: x if average or is_key(x) else None, tree)
    return common, jax.tree.map(lambda x: None if average or is_key(x) else x, tree)


def _joined(common: PyTree, each: PyTree) -> PyTree:
    """The opposite of `_by_room`."""
    return _where_present(lambda x, y: x if y is None else y, common, each, both=True)


def _where_present(
    function: Callable[[Any, Any], Any], tree: PyTree, other: PyTree, *, both: bool = False
) -> PyTree:
    """Maps over two pytrees that have None in places; where `tree` has None it stays, unless `both`."""

    def of(x: Any, y: Any) -> Any:
        return None if x is None and not both else function(x, y)

    return jax.tree.map(of, tree, other, is_leaf=lambda x: x is None)


def _as(old: jax.Array, new: jax.Array) -> jax.Array:
    """The new value with the dtype of the old one; a mean of booleans is what most of them are."""
    if old.dtype == jnp.bool_ and new.dtype != jnp.bool_:
        return new >= 0.5
    return new.astype(old.dtype)


def _means(tree: PyTree, *, active: jax.Array | None = None, otherwise: PyTree = None) -> PyTree:
    """The means over the active workers, without those of random keys; `otherwise` if no worker is active."""
    leaves, structure = jax.tree.flatten(tree)
    if all(map(is_key, leaves)):
        return tree
    fractions = iter(reduction.mean([x for x in leaves if jnp.issubdtype(x.dtype, jnp.inexact)]))
    share = None if active is None else worker.mean(active.astype(jnp.float32))

    def mean(x: jax.Array) -> jax.Array:
        if is_key(x):
            return x
        if x.dtype == jnp.bool_:
            return mean(x.astype(jnp.int32)).astype(bool)
        if jnp.issubdtype(x.dtype, jnp.integer):
            return worker.integer_mean(x, active=active)
        total = next(fractions)
        if share is None:
            return total
        return (total / jnp.where(share > 0, share, 1).astype(total.dtype)).astype(x.dtype)

    means = [mean(x) for x in leaves]
    if share is not None:
        old = jax.tree.leaves(otherwise)
        means = [jnp.where(share > 0, x, y) for x, y in zip(means, old, strict=True)]
    return jax.tree.unflatten(structure, means)


def _bytes_of_means(tree: PyTree, *, idle: bool) -> int:
    """The bytes that one worker sends in `_means`; `idle`: whether workers may be idle."""
    leaves = [x for x in jax.tree.leaves(tree) if not is_key(x)]
    fractions = [x for x in leaves if jnp.issubdtype(x.dtype, jnp.inexact)]
    # The quotient and the remainder of each integer, of 32 bits at least.
    integers = [x for x in leaves if not jnp.issubdtype(x.dtype, jnp.inexact)]
    halves = sum(2 * x.size * max(x.dtype.itemsize, 4) for x in integers)
    # The share of the active workers, and their number for each leaf of integers.
    counts = 4 * (1 + len(integers)) if idle and leaves else 0
    return reduction.mean_bytes(fractions) + halves + counts
