"""Lets an optimizer on shards use totals of whole leaves, such as the sums of squares in a global norm.

A total is the reduction of a leaf to a scalar. Totals are cut out of the jaxpr of `update`, which then
returns their operands and takes their results as arguments. Each worker reduces its part of the operands, and
one all-reduce completes all totals that do not depend on each other. So no collective is inside a
conditional.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist import worker
from jaxdist.algorithms.optax_tools.elementwise import TracedOptimizer
from jaxdist.jaxprs import Literal
from jaxdist.jaxprs.editing import inlined, opened, pruned, rebuilt
from jaxdist.jaxprs.traversal import equations, propagate

REDUCTIONS: dict[str, Callable[..., jax.Array]] = {
    "reduce_sum": jnp.sum,
    "reduce_prod": jnp.prod,
    "reduce_max": jnp.max,
    "reduce_min": jnp.min,
    "reduce_and": jnp.all,
    "reduce_or": jnp.any,
}


class Total(NamedTuple):
    """The reduction of an array that belongs to one leaf.

    Attributes:
      primitive: one of `REDUCTIONS`.
      dtype: the dtype of its operand and its result.
      leaf: the index of that leaf.
      stage: how many all-reduces have to end before its operand is known.
    """

    primitive: str
    dtype: Any
    leaf: int
    stage: int

    @property
    def wide(self) -> Any:
        """The dtype of a worker's partial result, in which numbers have at least 32 bits."""
        if jnp.issubdtype(self.dtype, jnp.inexact):
            return worker.accumulation_dtype(self.dtype)
        is_small = self.dtype != bool and self.dtype.itemsize < 4
        return jnp.dtype(jnp.int32) if is_small else self.dtype

    def of(self, x: jax.Array, where: jax.Array | None = None) -> jax.Array:
        """Reduces an array; `where` selects rows along its leading axis."""
        wide = self.wide
        options: dict[str, Any] = {}
        if where is not None:
            options["where"] = jnp.expand_dims(where, range(1, x.ndim))
        if self.primitive in ("reduce_max", "reduce_min"):
            integer = jnp.issubdtype(wide, jnp.integer)
            ends = (jnp.iinfo(wide).min, jnp.iinfo(wide).max) if integer else (-np.inf, np.inf)
            options["initial"] = np.asarray(ends[self.primitive == "reduce_min"], wide)
        return REDUCTIONS[self.primitive](x.astype(wide), **options).astype(wide)


class Separated(NamedTuple):
    """An optimizer whose totals are cut out of its jaxpr.

    Attributes:
      optimizer: the traced optimizer. Its `update` takes the totals as additional last arguments, and returns
        their operands as additional last results.
      totals: the totals, in the order of these arguments.
      scalars: the variables of `update` that depend on totals and on no leaf otherwise, such as a norm.
    """

    optimizer: TracedOptimizer
    totals: list[Total]
    scalars: list[Any]


class _Origin(NamedTuple):
    """The leaves that a variable depends on directly, or else its reductions, by equation index."""

    leaves: frozenset[int] = frozenset()
    reductions: frozenset[int] = frozenset()


def separate_totals(optimizer: TracedOptimizer, *, every: bool) -> Separated:
    """Cuts the totals out of an optimizer.

    Args:
      optimizer: the traced optimizer.
      every: whether to cut out all totals, or only those that affect another leaf (not a trust ratio).

    >>> import optax
    >>> from jaxdist.algorithms.optax_tools.elementwise import traced
    >>> optimizer = optax.chain(optax.clip_by_global_norm(1.0), optax.clip_by_block_rms(1.0))
    >>> optimizer = traced(optimizer, [jnp.ones(3)] * 2)
    >>> [[x.stage for x in separate_totals(optimizer, every=every).totals] for every in (False, True)]
    [[0, 0], [0, 0, 1, 1]]
    """
    program = inlined(optimizer.update, lambda _: every)
    while True:
        program = rebuilt(pruned(program)[0], invars=program.jaxpr.invars)
        leaf_of, origins, branching = _locate_totals(optimizer._replace(update=program), every)
        if branching is None:
            break
        program = inlined(program, lambda equation, cond=branching: equation is cond)
    jaxpr, totals, scalars, cut = program.jaxpr, [], [], []
    waits: dict[Any, int] = {}  # the number of all-reduces before a variable is known
    for i, equation in enumerate(equations(jaxpr, None)):
        stage = max((waits.get(x, 0) for x in _variables(equation.invars)), default=0)
        if i in leaf_of:
            dtype = equation.outvars[0].aval.dtype
            totals.append(Total(equation.primitive.name, dtype, leaf_of[i], stage))
            cut.append(equation)
        elif stage:
            shared = [x for x in equation.outvars if not origins[x].leaves and not x.aval.shape]
            if len(equation.outvars) == 1:
                scalars += [x for x in shared if origins[x].reductions <= leaf_of.keys()]
        waits |= dict.fromkeys(equation.outvars, stage + (i in leaf_of))
    program = opened(program, [x.outvars[0] for x in cut], [x.invars[0] for x in cut])
    return Separated(optimizer._replace(update=program), totals, scalars)


def _variables(atoms: Sequence[Any]) -> list[Any]:
    return [x for x in atoms if not isinstance(x, Literal)]


def _locate_totals(
    optimizer: TracedOptimizer, every: bool
) -> tuple[dict[int, int], dict[Any, _Origin], Any]:
    """The leaf of each total by the index of its equation, and the origins of all variables.

    The third result is a conditional that spans several leaves, if one has to be inlined first.
    """
    jaxpr, n = optimizer.update.jaxpr, len(optimizer.shapes)
    of_params = [_Origin(frozenset({i})) for i in range(n)]
    init, none = inlined(optimizer.init, lambda _: False), frozenset()
    first = propagate(init, [x.leaves for x in of_params], lambda _, x: none.union(*x), empty=none)
    start = [*map(_Origin, first)]
    leaf_of: dict[int, int] = {}
    state = start
    while True:
        origins = dict(zip(jaxpr.invars, [*of_params, *of_params, _Origin(), *state], strict=True))
        count, local = len(leaf_of), {}
        for i, equation in enumerate(equations(jaxpr, None)):
            given = [origins.get(x, _Origin()) for x in _variables(equation.invars)]
            leaves = frozenset().union(*(x.leaves for x in given))
            pending = {k for x in given for k in x.reductions if k not in leaf_of}
            if len(leaves.union(local[k] for k in pending)) > 1:
                leaf_of |= {k: local[k] for k in pending}
                pending = set()
            if len(leaves) > 1 and equation.primitive.name == "cond":
                return leaf_of, origins, equation
            made = _Origin(leaves) if leaves else _Origin(reductions=frozenset(pending))
            reduces = equation.primitive.name in REDUCTIONS and not equation.outvars[0].aval.shape
            if reduces and len(leaves) == 1:
                (local[i],) = leaves
                made = _Origin(reductions=frozenset({i}))
                if every:
                    leaf_of[i] = local[i]
            origins |= dict.fromkeys(equation.outvars, made)
        after = []
        for old, x in zip(state, jaxpr.outvars[n:], strict=True):
            new = _Origin() if isinstance(x, Literal) else origins.get(x, _Origin())
            pending = {local[k] for k in new.reductions if k not in leaf_of}
            after.append(_Origin(old.leaves | new.leaves | pending))
        if len(leaf_of) == count and after == state:
            return leaf_of, origins, None
        # State that holds a newly found total no longer belongs to a leaf, so start over.
        state = after if len(leaf_of) == count else start


def all_reduce_totals(
    totals: Sequence[Total], parts: Callable[[list[int], list[jax.Array]], list[jax.Array]]
) -> list[jax.Array]:
    """Computes the totals over all workers, with one all-reduce for each stage.

    Args:
      totals: the reductions to compute.
      parts: `parts(indices, known)` -> the `Total.of` this worker's elements, for the totals of one stage.
        `known` has all totals, with zeros for those of this stage and later ones.
    """
    known = [jnp.zeros((), x.dtype) for x in totals]
    for stage in sorted({x.stage for x in totals}):
        indices = [i for i, x in enumerate(totals) if x.stage == stage]
        by_dtype: dict[str, dict[int, jax.Array]] = {}
        for i, x in zip(indices, parts(indices, known), strict=True):
            term = _term(totals[i], x)
            by_dtype.setdefault(str(term.dtype), {})[i] = term
        sums = worker.sum({name: jnp.concatenate([*x.values()]) for name, x in by_dtype.items()})
        for name, terms in by_dtype.items():
            ends = np.cumsum([len(x) for x in terms.values()])[:-1].tolist()
            for i, x in zip(terms, jnp.split(sums[name], ends), strict=True):
                known[i] = _result(totals[i], x)
    return known


def _term(total: Total, x: jax.Array) -> jax.Array:
    """Encodes a worker's partial result as a vector that an all-reduce can sum."""
    if total.primitive == "reduce_sum":
        return x[None]
    if total.dtype == bool:  # counts the workers with True for `any`, or with False for `all`
        return (x != (total.primitive == "reduce_and")).astype(jnp.float32)[None]
    return jnp.where(
        jnp.arange(worker.count(), dtype=jnp.int32) == worker.index(), x, jnp.zeros_like(x)
    )


def _result(total: Total, summed: jax.Array) -> jax.Array:
    if total.dtype == bool:
        return (summed[0] > 0) != (total.primitive == "reduce_and")
    return (
        total.of(summed).astype(total.dtype) if len(summed) > 1 else summed[0].astype(total.dtype)
    )


def sent_bytes(totals: Sequence[Total], workers: int) -> int:
    """The bytes that a worker sends in `all_reduce_totals`."""

    def size(total: Total) -> int:
        if total.dtype == bool:
            return 4
        length = 1 if total.primitive == "reduce_sum" else workers
        return length * jnp.dtype(total.wide).itemsize

    return sum(map(size, totals))
