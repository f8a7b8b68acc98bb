"""Applies one function to the hundreds of arrays of a model, without tracing or compiling it for each."""

from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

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


def summarize_each(summarize: Callable[..., Any], *lists: Sequence[jax.Array]) -> Any:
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


def group_small_arrays(*lists: Sequence[jax.Array]) -> list[list[int]]:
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

    def __init__(self, arrays: Sequence[jax.Array], *, is_allowed: bool = True) -> None:
        self._shapes = [jax.ShapeDtypeStruct(x.shape, x.dtype) for x in arrays]
        self._groups = (
            group_small_arrays(arrays) if is_allowed else [[i] for i in range(len(arrays))]
        )

    @property
    def positions(self) -> list[Any]:
        """The stacks of the positions of the arrays, as uint32."""
        return [np.array(group, np.uint32).squeeze() for group in self._groups]

    def stack(self, arrays: Sequence[jax.Array]) -> list[jax.Array]:
        """The stacks of these arrays, which have the positions of the grouped ones."""
        members = ([arrays[i] for i in group] for group in self._groups)
        return [_stack(x) if len(x) > 1 else x[0] for x in members]

    def unstack(self, stacks: Sequence[jax.Array]) -> list[jax.Array]:
        """The inverse of `stack`."""
        arrays = {}
        for group, stack in zip(self._groups, stacks, strict=True):
            arrays.update(
                zip(group, jnp.unstack(stack) if len(group) > 1 else [stack], strict=True)
            )
        return [arrays[i] for i in range(len(arrays))]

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
