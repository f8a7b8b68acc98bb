"""Tells whether an optax optimizer accumulates the gradients of several steps before it applies them."""

import inspect
from collections.abc import Iterator
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax.core import eval_context

from jaxdist.algorithms.optax_tools import extra_arguments
from jaxdist.errors import Refused
from jaxdist.jaxprs import jaxpr_as_fun
from jaxdist.jaxprs.editing import remove_dead_code
from jaxdist.type_aliases import Params, PyTree
from jaxdist.worker.shapes import cached_eval_shape


def pending_counts(state: PyTree) -> list[Any]:
    """How many gradients each `optax.MultiSteps` and `optax.apply_every` in a state has not applied yet."""
    accumulators = optax.MultiStepsState | optax.ApplyEvery
    counts = []
    for node in jax.tree.leaves(state, is_leaf=lambda x: isinstance(x, accumulators)):
        if isinstance(node, optax.MultiStepsState):
            counts.append(node.mini_step)
        elif isinstance(node, optax.ApplyEvery):
            counts.append(node.count)
    return counts


def find_interval(optimizer: optax.GradientTransformation) -> int | None:
    """The constant number of steps between the updates of all weights; None if it is not known.

    The state of an optimizer does not hold that number, so this reads it from the closures of optax.

    >>> find_interval(optax.chain(optax.clip(1.0), optax.MultiSteps(optax.sgd(0.1), 4)))
    4
    """
    intervals = list(_list_intervals(optimizer.update))
    return intervals[0] if len(intervals) == 1 and isinstance(intervals[0], int) else None


def _list_intervals(value: object) -> Iterator[Any]:
    """Goes through the transformations inside an update function that get all weights."""
    owner = getattr(value, "__self__", value)
    if isinstance(owner, optax.MultiSteps):
        schedule = vars(owner).get("_every_k_schedule")
        is_constant = getattr(schedule, "__module__", None) == optax.MultiSteps.__module__
        yield _read_closure(schedule).get("every_k_schedule") if is_constant else None
    elif isinstance(value, optax.GradientTransformation):
        yield from _list_intervals(value.update)
    elif isinstance(value, tuple):
        for item in value:
            yield from _list_intervals(item)
    elif inspect.isfunction(value) and value.__module__.startswith(("optax.", "jaxdist.")):
        factory = value.__qualname__.split(".")[0]
        if factory == "apply_every":
            yield _read_closure(value).get("k")
        elif factory != "masked" and "update" in value.__name__:
            yield from _list_intervals(tuple(_read_closure(value).values()))


def _read_closure(function: Any) -> dict[str, Any]:
    return dict(inspect.getclosurevars(function).nonlocals)


def accumulates_gradients(optimizer: optax.GradientTransformation, params: Params) -> bool:
    """Whether the first gradient is still pending after the first step. Only the counts are computed.

    >>> [accumulates_gradients(optax.apply_every(k), jnp.zeros(3)) for k in (1, 4)]
    [False, True]
    """
    shapes = jax.tree.map(lambda x: jax.ShapeDtypeStruct(jnp.shape(x), jnp.result_type(x)), params)
    if not pending_counts(cached_eval_shape(optimizer.init, shapes)):
        return False

    def count_after_step(params: Params) -> list[jax.Array]:
        value = jnp.zeros(())
        objective = jax.tree_util.Partial(lambda value, params: value, value)
        _, state = extra_arguments.update(
            optimizer, params, optimizer.init(params), params, value=value, objective=objective
        )
        return pending_counts(state)

    # Trace without the worker axis, because JAX caches parts of the jaxpr and reuses them in later traces.
    with jax.sharding.use_abstract_mesh(jax.sharding.AbstractMesh((), ())):
        try:
            program, is_read = remove_dead_code(jax.make_jaxpr(count_after_step)(shapes))
        except TypeError, Refused:
            return True  # The optimizer needs more arguments, so its interval stays unknown.
        if any(is_read) or program.effects:  # A guard decides by the gradient.
            return True
        with eval_context():
            return any(map(bool, jaxpr_as_fun(program)()))
