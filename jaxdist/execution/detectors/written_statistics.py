"""Notes the running statistics that a loss writes in Flax, and that an evaluation may read."""

import contextlib
import sys
from collections import Counter
from collections.abc import Callable, Hashable, Iterator
from itertools import permutations
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.core import Tracer

from jaxdist.adapter.linen_collections import STATISTICS, WEIGHTS
from jaxdist.adapter.structure import Flat
from jaxdist.jaxprs.editing import make_slicer
from jaxdist.utils.patches import spy_on


class Statistic(NamedTuple):
    """One write of a running statistic; all writes of a variable have the same name."""

    name: Hashable
    value: Any


@contextlib.contextmanager
def watch_statistics() -> Iterator[list[Statistic]]:
    """Collects the writes of a block, except those of a Linen network that has no statistics to keep."""
    written: list[Statistic] = []
    variables: list[Any] = []  # They are kept, so that no other object gets their ids.
    created: set[Hashable] = set()

    def record_in_nnx(variable: Any, value: Any, **_: Any) -> None:
        variables.append(variable)
        written.extend(Statistic(id(variable), x) for x in jax.tree.leaves(value))

    def record_in_linen(scope: Any, collection: str, name: str, value: Any) -> None:
        if collection != STATISTICS:
            return
        variables.append(scope.root)
        place = id(scope.root), scope.path, name
        if not scope.has_variable(collection, name):  # The loss has passed no statistics.
            created.add(place)

        weights = jax.tree.leaves(scope.root.variables().get(WEIGHTS))
        is_constant = weights and not any(isinstance(x, Tracer) for x in weights)
        if place not in created and not is_constant:
            for keys, x in jax.tree.leaves_with_path(value):
                written.append(Statistic((scope.path, name, keys, jnp.shape(x)), x))

    with contextlib.ExitStack() as stack:
        # A library that is not imported cannot be in use. Flax's own hooks for this are deprecated.
        nnx = sys.modules.get("flax.nnx")
        if nnx:
            stack.enter_context(spy_on(nnx.BatchStat, "set_value", record_in_nnx))
        scope = sys.modules.get("flax.core.scope")
        if scope:
            stack.enter_context(spy_on(scope.Scope, "put_variable", record_in_linen))
        yield written


def list_needed_shapes(
    written: list[Statistic], loss_fn: Callable[..., Any], flat: Flat, args: Any
) -> list[tuple[int, ...]]:
    """The shapes of the written statistics, without those of discriminators."""
    if max(Counter(x.name for x in written).values(), default=0) > 1:
        mixed = _find_discriminators(loss_fn, flat, args)
        if len(mixed) == len(written):
            written = [x for x, is_mixed in zip(written, mixed, strict=True) if not is_mixed]
    return [jnp.shape(x.value) for x in written]


def _find_discriminators(loss_fn: Callable[..., Any], flat: Flat, args: Any) -> list[bool]:
    """For each write, whether its variable gets the statistics of both real and generated examples.

    A mean over the two describes neither, so no evaluation can use it.
    """
    names: list[Hashable] = []

    def list_values(arrays: list[Any], args: Any) -> list[Any]:
        with watch_statistics() as written:
            loss_fn(flat.structure.merge(arrays), *args)
        names.extend(x.name for x in written)
        return [x.value for x in written]

    try:
        program = jax.make_jaxpr(list_values)([leaf.value for leaf in flat.leaves], args)
    except Exception:  # A value that is written inside a transformation cannot leave it.
        return []

    cut = make_slicer(program)
    model = set(range(len(flat.leaves)))
    batch = set(range(len(model), len(model) + len(jax.tree.leaves(args[0]))))
    reads = [set(cut([i]).reads) for i in range(len(names))]

    mixed = set()
    for (name, real), (other, generated) in permutations(zip(names, reads, strict=True), 2):
        if name == other and real & batch:
            has_generator = real & model < generated & model
            if has_generator or not generated & batch:
                mixed.add(name)
    return [name in mixed for name in names]
