"""Applies one function to the hundreds of arrays of a model, without tracing or compiling it for each."""

from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist.type_aliases import PyTree

# Copying an array of this size takes as long as starting a kernel for it.
SMALL_BYTES = 2**18
# This bounds the memory of a copy.
MOST_STACKED = 64


def trace_once_per_shape(function: Callable[..., Any], *, static: int = 0) -> Callable[..., Any]:
    """A function that JAX traces and lowers once for all arguments of equal types.

    Make a new one for each loop, because it remembers what it has read from outside. Its first `static`
    arguments are not arrays.
    """
    return jax.jit(lambda *args: function(*args), static_argnums=range(static))


def summarize_each(summarize: Callable[..., Any], *lists: Sequence[jax.typing.ArrayLike]) -> Any:
    """The stacked results of `summarize(*arrays)` for the arrays at each position of some lists.

    Small arrays of one type are stacked first, so that XLA compiles a single reduction for them.

    >>> summarize_each(jnp.sum, [jnp.ones(2), jnp.ones(3), jnp.zeros(2)])
    Array([2., 3., 0.], dtype=float32)
    """

    @jax.jit
    def summarize_group(*columns: list[jax.Array]) -> Any:
        if len(columns[0]) == 1:
            return jax.tree.map(lambda x: x[None], summarize(*(x for (x,) in columns)))
        return jax.vmap(summarize)(*map(_stack, columns))

    groups = group_small_arrays(*lists)
    results = [
        summarize_group(*([arrays[i] for i in group] for arrays in lists)) for group in groups
    ]
    order = np.argsort(np.concatenate(groups))
    return jax.tree.map(lambda *parts: jnp.concatenate(parts)[order], *results)


def _stack(arrays: Sequence[jax.Array]) -> jax.Array:
    # Without the barrier, XLA would compile the copy of each array into every kernel that reads the stack.
    return jax.lax.optimization_barrier(jnp.stack(arrays))


def _unstack(tree: PyTree, count: int) -> list[PyTree]:
    leaves, structure = jax.tree.flatten(tree)
    columns = [jnp.unstack(x) for x in leaves]
    return [structure.unflatten(column[i] for column in columns) for i in range(count)]


def group_small_arrays(*lists: Sequence[Any]) -> list[list[int]]:
    """The positions in some lists whose arrays are worth stacking. A large array is a group by itself.

    >>> group_small_arrays([jnp.ones(2), jnp.ones(3), jnp.zeros(2)])
    [[0, 2], [1]]
    """
    positions_by_type = defaultdict(list)
    for position, arrays in enumerate(zip(*lists, strict=True)):
        positions_by_type[tuple(map(jax.typeof, arrays))].append(position)

    groups = []
    for types, positions in positions_by_type.items():
        is_small = all(x.size * x.dtype.itemsize <= SMALL_BYTES for x in types)
        size = MOST_STACKED if is_small else 1
        groups += [positions[start : start + size] for start in range(0, len(positions), size)]
    return groups


class Stacks:
    """Groups arrays as `group_small_arrays` does; unless that `is_allowed`, each is a group by itself.

    The *stack* of a group has one more axis than its arrays, unless it has a single one.

    >>> arrays = [jnp.ones(2), jnp.ones(3), jnp.zeros(2)]
    >>> stacks = Stacks(arrays)
    >>> sums = stacks.map(lambda like, x: x.sum() + like.size, stacks.stack(arrays))
    >>> [float(x) for x in stacks.unstack(sums)]
    [4.0, 6.0, 2.0]
    """

    def __init__(self, arrays: Sequence[Any], *, is_allowed: bool = True) -> None:
        self._shapes = [jax.ShapeDtypeStruct(x.shape, x.dtype) for x in arrays]
        self._is_allowed = is_allowed
        self._groups = [[i] for i in range(len(arrays))]
        if is_allowed:
            self._groups = group_small_arrays(self._shapes)

    def map_positions(self, function: Callable[[Any], jax.Array]) -> list[jax.Array]:
        """The stacks of `function(position)`, such as a key for each array; a position is a uint32."""
        if not self._is_allowed or not self._groups:
            traced = trace_once_per_shape(function)
            return [traced(np.uint32(i)) for (i,) in self._groups]

        results = jax.vmap(function)(np.concatenate(self._groups).astype(np.uint32))
        stacks = jax.lax.split(results, [*map(len, self._groups)])
        return [x if len(x) > 1 else x[0] for x in stacks]

    def stack(self, trees: Sequence[PyTree]) -> list[PyTree]:
        """The stacks of these arrays or pytrees, which have the positions of the grouped arrays."""
        members = ([trees[i] for i in group] for group in self._groups)
        return [jax.tree.map(lambda *xs: _stack(xs), *x) if len(x) > 1 else x[0] for x in members]

    def unstack(self, stacks: Sequence[PyTree]) -> list[PyTree]:
        """The inverse of `stack`."""
        trees = {}
        for group, stack in zip(self._groups, stacks, strict=True):
            members = _unstack(stack, len(group)) if len(group) > 1 else [stack]
            trees.update(zip(group, members, strict=True))
        return [trees[i] for i in range(len(trees))]

    def replace_singles(self, stacks: Sequence[PyTree], trees: Sequence[PyTree]) -> list[PyTree]:
        """The stacks, in which each group of a single array has that of `trees` instead."""
        pairs = zip(self._groups, stacks, strict=True)
        return [stack if len(group) > 1 else trees[group[0]] for group, stack in pairs]

    def map(
        self,
        function: Callable[..., Any],
        *lists: Sequence[Any],
        in_axis: int = 0,
        out_axis: int = 0,
    ) -> list[Any]:
        """Calls `function(like, *arguments)` for each array, whose shape is `like`, on lists of stacks."""

        def call(like: Any, is_stack: bool, *arguments: Any) -> Any:
            of_one = partial(function, like)
            return (
                jax.vmap(of_one, in_axis, out_axis)(*arguments) if is_stack else of_one(*arguments)
            )

        traced = trace_once_per_shape(call, static=2)
        rows = zip(self._groups, *lists, strict=True)
        return [
            traced(self._shapes[group[0]], len(group) > 1, *arguments) for group, *arguments in rows
        ]
