"""Resizes a large state on its devices, part by part, so that no process holds more of it than its share."""

import itertools
import warnings
from collections.abc import Callable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
from jax.core import Tracer
from jax.extend.core import ClosedJaxpr, jaxpr_as_fun
from jax.sharding import NamedSharding, PartitionSpec

from jaxdist.algorithms.base import State
from jaxdist.algorithms.optax_tools.jaxprs import pruned
from jaxdist.errors import Refused
from jaxdist.execution.trainer import Trainer

# Resize functions use NumPy for arrays on the host. Only floating-point leaves of at least this size stay on
# the devices, and the function is traced for them.
HOST_BYTES = 1 << 20
# Each part is compiled separately. More parts need less memory and more compile time.
PARTS = 8


def resized_in_place(
    state: State,
    before: Trainer,
    after: Trainer,
    convert: Callable[[State, State], State],
    on_host: Callable[[Any], Any],
    *,
    donate: bool = False,
) -> State | None:
    """The state for the trainer `after`, made by programs on the devices.

    Args:
      state: a state of `before`.
      before: the trainer that made the state.
      after: the trainer to continue with.
      convert: the algorithm's resize function, see `jaxdist.algorithms.base.Resize`.
      on_host: copies an array of all processes to each of them.
      donate: whether to delete each leaf of `state` as soon as no further part needs it.

    Returns:
      The state; None if it is small, the trainers have different devices, or `convert` cannot be traced.

    Raises:
      Refused: `convert` rejects the state.
    """
    large = [*map(_is_large, jax.tree.leaves(state))]
    if [*before.mesh.devices.flat] != [*after.mesh.devices.flat] or not any(large):
        return None
    like = after.abstract_state(jax.eval_shape(before.programs.readout, state))
    where = jax.tree.map(lambda x: x.sharding, like)
    new_large = [*map(_is_large, jax.tree.leaves(like))]

    def fresh_of(state: State) -> State:
        return after.programs.start(
            tuple(jax.tree.leaves(where)), before.programs.restart_at(state)
        )

    replicated = NamedSharding(after.mesh, PartitionSpec())
    small = jax.jit(
        lambda state: [x for x, big in _leaves(fresh_of(state), new_large) if not big],
        out_shardings=replicated,
    )(state)
    held = [None if big else on_host(x) for x, big in _leaves(state, large)]
    new_held = iter(map(on_host, small))
    fresh_held = [None if big else next(new_held) for big in new_large]

    def program(state: State) -> State:
        made = convert(
            _with_host_leaves(state, held), _with_host_leaves(fresh_of(state), fresh_held)
        )
        # A leaf that is returned as it came would share its memory with the old state.
        return jax.tree.map(lambda x: jnp.copy(x) if isinstance(x, Tracer) else x, made)

    try:
        with warnings.catch_warnings(action="error"):  # a float64 computation would be truncated
            traced = jax.make_jaxpr(program)(state)
    except Refused:
        raise
    except Exception:  # A library that gets a tracer may raise any exception.
        return None
    made = _in_parts(traced, jax.tree.leaves(state), jax.tree.leaves(like), donate=donate)
    return jax.tree.unflatten(jax.tree.structure(like), made)


def _in_parts(
    program: ClosedJaxpr, given: list[jax.Array], like: list[Any], *, donate: bool
) -> Iterator[jax.Array]:
    """Runs a jaxpr in up to `PARTS` parts, each of which computes some of its results.

    Args:
      program: the jaxpr.
      given: its arguments.
      like: shape, dtype and sharding of its results.
      donate: see `resized_in_place`.
    """
    parts = _parts([x.size * x.dtype.itemsize for x in like])
    cut = [pruned(program, [i in part for i in range(len(like))]) for part in parts]
    for number, (part, (smaller, needed)) in enumerate(zip(parts, cut, strict=True)):
        run = jaxpr_as_fun(smaller)
        where = [like[i].sharding for i in part]
        made = jax.jit(run, out_shardings=where)(*itertools.compress(given, needed))
        if donate:
            jax.block_until_ready(made)
            for i, x in enumerate(given):
                if not any(used[i] for _, used in cut[number + 1 :]):
                    x.delete()
        yield from made


def _parts(sizes: list[int]) -> list[range]:
    """Splits a list into neighboring parts of nearly equal sums.

    >>> _parts([0, 80, 10, 10, 10, 10, 0])
    [range(0, 2), range(2, 4), range(4, 7)]
    """
    most, ends, held = sum(sizes) / PARTS, [], 0
    for i, size in enumerate(sizes):
        held += size
        if held >= most:
            ends.append(i + 1)
            held = 0
    ends = [*ends[:-1], len(sizes)]
    return [*itertools.starmap(range, itertools.pairwise([0, *ends]))]


def _is_large(x: Any) -> bool:
    return jnp.issubdtype(x.dtype, jnp.floating) and x.size * x.dtype.itemsize >= HOST_BYTES


def _leaves(tree: Any, large: list[bool]) -> list[tuple[Any, bool]]:
    return [*zip(jax.tree.leaves(tree), large, strict=True)]


def _with_host_leaves(tree: State, held: list[Any]) -> State:
    """Replaces the traced leaves of a tree by their copies on the host, where these exist."""
    leaves, structure = jax.tree.flatten(tree)
    mixed = [x if kept is None else kept for x, kept in zip(leaves, held, strict=True)]
    return jax.tree.unflatten(structure, mixed)
