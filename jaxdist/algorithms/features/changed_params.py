"""Puts parameters that the caller has changed between two steps into the state of an algorithm."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jaxdist import worker
from jaxdist.algorithms.asynchronous.delayed import DelayedShared
from jaxdist.algorithms.asynchronous.pairwise import PairwiseLocal
from jaxdist.algorithms.asynchronous.parameter_server import ServerState
from jaxdist.algorithms.base import Algorithm, State
from jaxdist.algorithms.decentralized.gradient_tracking import GradientTrackingLocal
from jaxdist.algorithms.decentralized.push_sum import CompressedPushSumLocal, PushSumLocal
from jaxdist.algorithms.features.decays import read_last_decay
from jaxdist.algorithms.features.ema import Averaged, sends_nothing
from jaxdist.algorithms.local_updates import outer_shards, privacy
from jaxdist.algorithms.periodic import when
from jaxdist.algorithms.synchronous.sharded_matrices import MatricesLocal
from jaxdist.communication import reduction
from jaxdist.errors import Refused
from jaxdist.type_aliases import Params, PyTree
from jaxdist.worker import devices
from jaxdist.worker.precision import upcast

# These states hold the parameters in another form than `gradient_at` returns, or a second time.
_INDIRECT = (
    PushSumLocal,
    CompressedPushSumLocal,
    GradientTrackingLocal,
    DelayedShared,
    PairwiseLocal,
    ServerState,
    MatricesLocal,
)


def with_params(algorithm: Algorithm, state: State, params: Params) -> State:
    """The state in which this worker has these parameters.

    Before the first step, the mean over the workers replaces the initial model. Directly after an outer
    step, it replaces the global model. Otherwise a change counts as local progress of this worker, which the
    algorithm exchanges like any other.
    """

    def undo_rounding(x: jax.Array, old: jax.Array) -> jax.Array:
        # The caller may hold a rounded copy of the parameters.
        return jnp.where(x == old.astype(x.dtype), old, x.astype(old.dtype))

    point = algorithm.gradient_at(state)
    params = jax.tree.map(undo_rounding, params, point)

    def reinitialize(state: State) -> State:
        old_mean, new_mean = reduction.mean((point, params))
        before = algorithm.init(old_mean)
        after = algorithm.init(new_mean)
        return _match_varying(jax.tree.map(_where_changed, state, before, after), state)

    # The step stays outside of the loop, whose results `jax.vmap` may batch.
    state = when(state.step == 0, reinitialize, state)._replace(step=state.step)
    return move_to_params(algorithm, state, params)


def move_to_params(algorithm: Algorithm, state: State, params: Params) -> State:
    """`with_params` for parameters in their stored dtypes, which never replaces the initial model."""
    new = _move_global_model(algorithm, state, params)
    new = _move_params(algorithm, new, params)
    new = _correct_ema(algorithm, state, new)
    return _match_varying(new, state)


def project_params(
    algorithm: Algorithm, state: State, project: Callable[[Params], Params]
) -> State:
    """Applies constraints to this worker's parameters, and to the global model after an outer step."""
    new = _project_global_model(algorithm, state, project)
    new = _move_params(algorithm, new, project(algorithm.gradient_at(new)))
    new = _correct_ema(algorithm, state, new)
    return _match_varying(new, state)


def _project_global_model(
    algorithm: Algorithm, state: State, project: Callable[[Params], Params]
) -> State:
    """This reads only shared values, so it bypasses neither an aggregator nor the noise of privacy."""
    read = algorithm.restart_at or algorithm.readout
    if not sends_nothing(read, state):
        return state
    model = dict(jax.tree.leaves_with_path(read(state)))
    own, structure = jax.tree.flatten_with_path(algorithm.gradient_at(state))
    point = dict(own)
    shards = [*model.values()]
    if not _contains_arrays(state.shared, shards) or _contains_arrays(
        state.shared, [*point.values()]
    ):
        return state
    if algorithm.features.is_site:
        _check_site(state)
        return state

    def project_shards(shards: list[jax.Array]) -> list[jax.Array]:
        whole = outer_shards.gather_like(shards, [point[path] for path in model])
        arrays = point | dict(zip(model, whole, strict=True))  # It lacks the personal arrays.
        arrays = dict(jax.tree.leaves_with_path(project(structure.unflatten(arrays.values()))))
        projected = outer_shards.shard_like([arrays[path] for path in model], shards)
        return _match_varying(projected, shards)

    new_shards = when(state.step % algorithm.features.readout_period == 0, project_shards, shards)
    return _replace_shared(state, shards, new_shards)


def _check_site(state: State) -> None:
    """Sites take their outer step outside of the program that knows the constraints."""
    nodes = jax.tree.leaves(state.shared, lambda x: hasattr(x, "outer"))
    outer_states = jax.tree.leaves([getattr(x, "outer", ()) for x in nodes])
    if any(x.ndim for x in outer_states):
        raise Refused(
            "the model has a constraint of Keras, which the momentum of the outer optimizer would break, "
            "because sites do not project their global model; write outer=optax.sgd(1.0), or remove the "
            "constraint from the layer and chain it to both optimizers"
        )


def _replace_shared(state: State, old: list[jax.Array], new: list[jax.Array]) -> State:
    replacements = dict(zip(map(id, old), new, strict=True))
    return state._replace(shared=jax.tree.map(lambda x: replacements.get(id(x), x), state.shared))


def with_common_start(
    algorithm: Algorithm, state: State, params: Params, *, is_shared: bool
) -> tuple[State, Params]:
    """The state and the parameters of the first worker, if the workers begin with different models.

    Their mean would be a poor start, because the mean of random weights is much smaller than each of them.

    Args:
      algorithm: one whose workers have a global model in common.
      state: this worker's state, which is changed only before the first step.
      params: the parameters that this worker's caller holds.
      is_shared: whether these are the global model itself, so that they have to be equal too.
    """

    def start_from_first(carry: tuple[State, Params]) -> tuple[State, Params]:
        state, params = carry
        point = algorithm.gradient_at(state)
        first_params = _broadcast_first(params)
        before = algorithm.init(point)
        after = algorithm.init(optax.tree.cast_like(first_params, point))
        state = jax.tree.map(_where_changed, state, before, after)
        return _match_varying((state, first_params), carry)

    def unify(carry: tuple[State, Params]) -> tuple[State, Params]:
        state, params = carry
        arrays = jax.tree.leaves((algorithm.gradient_at(state), params if is_shared else ()))
        is_equal = jnp.array(
            [*map(jnp.array_equal, arrays, _broadcast_first(arrays), strict=True)]
        ).all()
        differing_workers = worker.sum((~is_equal).astype(jnp.int32))
        return when(differing_workers > 0, start_from_first, carry)

    new_state, params = when(state.step == 0, unify, (state, params))
    return new_state._replace(step=state.step), params


def _broadcast_first(tree: PyTree) -> PyTree:
    is_first = worker.index() == 0
    return worker.sum(jax.tree.map(lambda x: jnp.where(is_first, x, jnp.zeros_like(x)), tree))


def holds_params(algorithm: Algorithm, state: State) -> bool:
    """Whether `with_params` finds the parameters. A custom algorithm may compute them from its state."""
    leaves = jax.tree.leaves(state, _is_indirect)
    point = jax.tree.leaves(algorithm.gradient_at(state))
    return any(map(_is_indirect, leaves)) or _contains_arrays(state, point)


def _contains_arrays(tree: PyTree, arrays: list[jax.Array]) -> bool:
    """Whether these very objects are leaves of a pytree, outside of the states of `_INDIRECT`."""
    leaf_ids = {id(x) for x in jax.tree.leaves(tree, _is_indirect)}
    return all(id(x) in leaf_ids for x in arrays)


def _is_indirect(x: Any) -> bool:
    return isinstance(x, _INDIRECT)


def _where_changed(x: jax.Array, before: jax.Array, after: jax.Array) -> jax.Array:
    if not jnp.issubdtype(x.dtype, jnp.floating):
        return x
    return jnp.where(before == after, x, jnp.asarray(after, x.dtype))


def _move_global_model(algorithm: Algorithm, state: State, params: Params) -> State:
    """Moves the global model by the mean change, if all workers have just started a round from it.

    This sends two numbers in each round, and the mean only if there is a change.
    """
    read = algorithm.restart_at or algorithm.readout
    rounds = algorithm.synchronization
    # A plain mean would bypass the aggregator or the noise, or include workers that have dropped out.
    if algorithm.features.is_robust or algorithm.alive or privacy.bounds(state.shared, state.local):
        return state
    if rounds is None or not sends_nothing(read, state):
        return state

    model = jax.tree.leaves(read(state))
    point = jax.tree.leaves(algorithm.gradient_at(state))
    new_point = jax.tree.leaves(params)
    if not (_contains_arrays(state.shared, model) and _contains_arrays(state.local, point)):
        return state

    def move(model: Params) -> Params:
        mean_change = reduction.mean(optax.tree.sub(new_point, point))
        return optax.apply_updates(model, outer_shards.shard_like(mean_change, model))

    def move_if_changed(model: Params) -> Params:
        is_at_model = jax.tree.map(jnp.array_equal, point, outer_shards.gather_like(model, point))
        is_unchanged = jax.tree.map(_is_rounded, new_point, point)
        flags = ~jnp.array([is_at_model, is_unchanged]).all(1)
        drifted_workers, changed_workers = worker.sum(flags.astype(jnp.int32))
        return when((drifted_workers == 0) & (changed_workers > 0), move, model)

    new_model = when(state.step % rounds.period == 0, move_if_changed, model)
    return _replace_shared(state, model, new_model)


def _is_rounded(x: jax.Array, exact: jax.Array) -> jax.Array:
    """Whether two arrays differ only as much as `optax.apply_updates` rounds."""
    error = abs(x - exact)
    tolerance = 4 * float(jnp.finfo(x.dtype).eps) * abs(exact).max(initial=0)
    return (error <= tolerance).all()


def _correct_ema(algorithm: Algorithm, old: State, new: State) -> State:
    """Corrects an EMA, whose last term was the model before the caller changed it."""
    decay = algorithm.features.decay
    if decay is None:
        return new
    rate = 1 - read_last_decay(decay, new.step)

    def correct(part: Any, read: Any) -> Any:
        def correct_node(node: Any) -> Any:
            if not isinstance(node, Averaged) or node.average is None:
                return node
            change = optax.tree.sub(*upcast((read(new), read(old))))
            return node._replace(average=optax.tree.add_scale(node.average, rate, change))

        return jax.tree.map(correct_node, part, is_leaf=lambda x: isinstance(x, Averaged))

    shared = correct(new.shared, algorithm.restart_at)
    return State(new.step, shared, correct(new.local, algorithm.gradient_at))


def _move_params(algorithm: Algorithm, state: State, params: Params) -> State:
    """Replaces the arrays that `gradient_at` returns, and moves the states of `_INDIRECT` alike."""
    point = algorithm.gradient_at(state)
    change = optax.tree.sub(params, point)
    replacements = dict(zip(map(id, jax.tree.leaves(point)), jax.tree.leaves(params), strict=True))

    def add_weighted_change(tree: PyTree, weight: jax.Array) -> PyTree:
        return jax.tree.map(lambda x, d: x + weight.astype(x.dtype) * d, tree, change)

    def as_stored_in(node: Any, tree: Params) -> PyTree:
        nodes = jax.tree.leaves(algorithm.init(tree), _is_indirect)
        return next(x.params for x in nodes if type(x) is type(node))

    def move(node: Any) -> Any:
        match node:
            case PushSumLocal() | CompressedPushSumLocal():
                return node._replace(numerator=add_weighted_change(node.numerator, node.weight))
            case GradientTrackingLocal() if not isinstance(node.weight, tuple):
                return node._replace(params=add_weighted_change(node.params, node.weight))
            case DelayedShared():
                return node._replace(
                    history=jax.tree.map(lambda x, d: x + d[None], node.history, change)
                )
            case PairwiseLocal():
                return node._replace(params=optax.tree.add(node.params, change), copy=params)
            case ServerState():
                mean = as_stored_in(node, reduction.mean(change))
                return node._replace(params=optax.tree.add(node.params, mean))
            case MatricesLocal():
                return node._replace(params=as_stored_in(node, params))
        return jax.tree.map(lambda x: replacements.get(id(x), x), node)

    return jax.tree.map(move, state, is_leaf=_is_indirect)


def _match_varying(new: PyTree, old: PyTree) -> PyTree:
    """Gives each array the type of the old one in a `shard_map`: varying over workers, or not."""

    def match_leaf(x: jax.Array, old: jax.Array) -> jax.Array:
        if devices.is_varying(old):
            return devices.vary(x)
        return devices.as_invariant([x])[0] if devices.is_varying(x) else x

    return jax.tree.map(match_leaf, new, old) if devices.is_typed() else new
