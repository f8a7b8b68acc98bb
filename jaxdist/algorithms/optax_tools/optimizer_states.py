"""Classifies the leaves of an optimizer state, by their shapes and by how the optimizer uses them."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jaxdist.algorithms.optax_tools import extra_arguments
from jaxdist.algorithms.optax_tools.elementwise import STRUCTURE_ERRORS
from jaxdist.errors import Refused
from jaxdist.jaxprs.table import PARTS, get_primitive_name
from jaxdist.jaxprs.traversal import propagate
from jaxdist.type_aliases import PyTree
from jaxdist.utils.keys import may_be_raw_key
from jaxdist.worker.shapes import cached_eval_shape


def find_moments(optimizer: optax.GradientTransformation, params: PyTree) -> PyTree:
    """Which leaves of the state are moments: floating-point arrays with an entry for each parameter.

    Counts, masks, keys and scalars such as the current learning rate are not moments.

    Returns:
      A pytree like the state, of bools.

    >>> find_moments(optax.adam(0.1), {"w": jnp.zeros(3)})[0]
    ScaleByAdamState(count=False, mu={'w': True}, nu={'w': True})
    >>> find_moments(optax.inject_hyperparams(optax.sgd)(0.1, momentum=0.9), jnp.zeros(())).hyperparams
    {'learning_rate': False, 'momentum': False}
    """
    state = cached_eval_shape(optimizer.init, params)
    # A moment of a scalar parameter is a scalar too. To detect it, initialize with vectors of length 2
    # instead.
    try:
        vector_state = cached_eval_shape(optimizer.init, jax.tree.map(_widen_scalar, params))
    except STRUCTURE_ERRORS:
        vector_state = None
    if jax.tree.structure(vector_state) != jax.tree.structure(state):
        vector_state = jax.tree.map(_widen_scalar, state)

    def is_moment(x: Any, wider: Any) -> bool:
        return jnp.issubdtype(x.dtype, jnp.floating) and (x.ndim > 0 or x.shape != wider.shape)

    return jax.tree.map(is_moment, state, vector_state)


def _widen_scalar(x: Any) -> jax.ShapeDtypeStruct:
    return jax.ShapeDtypeStruct(x.shape or (2,), x.dtype)


def keeps_moments(optimizer: optax.GradientTransformation, params: PyTree) -> bool:
    """Whether the updates of an optimizer depend on earlier gradients.

    >>> optimizers = optax.sgd(0.1), optax.sgd(0.1, momentum=0.9)
    >>> [keeps_moments(optimizer, jnp.zeros(3)) for optimizer in optimizers]
    [False, True]
    """
    return any(jax.tree.leaves(find_moments(optimizer, params)))


def map_substates(
    optimizer: optax.GradientTransformation, params: PyTree, choose: Callable[[Any, bool], bool]
) -> PyTree:
    """Makes a decision for each sub-state of an optimizer, which optax composes of several transformations.

    Args:
      optimizer: an optax optimizer.
      params: its parameters, or their shapes.
      choose: `choose(state, has_moments)` for each NamedTuple in the state, without those inside it.

    Returns:
      A pytree like the state: for every leaf, the decision for the sub-state that it belongs to.

    >>> optimizer = optax.chain(optax.scale_by_adam(), optax.scale_by_schedule(lambda count: 0.1))
    >>> map_substates(optimizer, jnp.zeros(3), lambda state, has_moments: has_moments)
    (ScaleByAdamState(count=True, mu=True, nu=True), ScaleByScheduleState(count=False))
    """
    params_structure = jax.tree.structure(params)

    def is_state(x: Any) -> bool:
        # Parameters may be NamedTuples too, and so are the moments of such parameters.
        is_named_tuple = isinstance(x, tuple) and hasattr(x, "_fields") and not _is_masked(x)
        return is_named_tuple and jax.tree.structure(x, is_leaf=_is_masked) != params_structure

    def decide(state: Any) -> Any:
        parts, structure = jax.tree.flatten(state, is_leaf=lambda x: x is not state and is_state(x))
        decision = choose(state, any(x is True for x in parts))
        return structure.unflatten([decide(x) if is_state(x) else decision for x in parts])

    return decide(find_moments(optimizer, params))


def _is_masked(x: Any) -> bool:
    return isinstance(x, optax.MaskedNode)


def find_raw_keys(optimizer: optax.GradientTransformation, params: PyTree) -> PyTree:
    """Which leaves of the state are raw random keys, `jax.random.PRNGKey`: uint32 that JAX draws from.

    A raw key has no dtype of its own, so the optimizer's update is traced to see which leaves it wraps as
    keys. Other leaves of the same shape, for example pairs of counts, do not count.

    Returns:
      A pytree like the state, of bools.

    >>> def update(grads, state, params=None):
    ...     key, now = jax.random.split(state["key"])
    ...     return grads + jax.random.normal(now, grads.shape), {"key": key, "counts": state["counts"] + 1}
    >>> start = {"key": jax.random.PRNGKey(0), "counts": jnp.zeros(2, jnp.uint32)}
    >>> find_raw_keys(optax.GradientTransformation(lambda params: start, update), jnp.zeros(3))
    {'counts': False, 'key': True}
    """
    like = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), params)
    state = cached_eval_shape(optimizer.init, like)
    no_keys = jax.tree.map(lambda x: False, state)
    if not any(may_be_raw_key(x) for x in jax.tree.leaves(state)):
        return no_keys

    def update(grads: PyTree, state: PyTree, params: PyTree) -> PyTree:
        value = jnp.zeros(())
        objective = jax.tree_util.Partial(lambda value, params: value, value)
        return extra_arguments.update(
            optimizer, grads, state, params, value=value, objective=objective
        )

    # Trace without the worker axis, because JAX caches parts of the jaxpr and reuses them in later traces.
    with jax.sharding.use_abstract_mesh(jax.sharding.AbstractMesh((), ())):
        try:
            program = jax.make_jaxpr(update)(like, state, like)
        except TypeError, Refused:
            return no_keys  # The optimizer needs more arguments, which the first step reports.

    first_state_argument = len(jax.tree.leaves(like))
    leaves = jax.tree.leaves(state)
    sources = [{i - first_state_argument} for i in range(len(program.invars))]
    wrapped: set[int] = set()

    def track_sources(equation: Any, operands: list[set[int]]) -> set[int]:
        if get_primitive_name(equation) == "random_wrap":
            wrapped.update(operands[0])
        return operands[0] if get_primitive_name(equation) in PARTS else set()

    propagate(program, sources, track_sources, empty=set(), join=lambda x: set().union(*x))
    flags = [may_be_raw_key(x) and i in wrapped for i, x in enumerate(leaves)]
    return jax.tree.structure(state).unflatten(flags)
