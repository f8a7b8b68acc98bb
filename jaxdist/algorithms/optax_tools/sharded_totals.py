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
from jaxdist.jaxprs import Literal, get_array_type
from jaxdist.jaxprs.editing import expose_variables, inline_calls, remove_dead_code, replace_fields
from jaxdist.jaxprs.traversal import propagate, walk_equations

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
            lowest = -np.inf
            highest = np.inf
            if jnp.issubdtype(wide, jnp.integer):
                lowest = jnp.iinfo(wide).min
                highest = jnp.iinfo(wide).max
            identity = highest if self.primitive == "reduce_min" else lowest
            options["initial"] = np.asarray(identity, wide)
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
    >>> from jaxdist.algorithms.optax_tools.elementwise import trace_optimizer
    >>> optimizer = optax.chain(optax.clip_by_global_norm(1.0), optax.clip_by_block_rms(1.0))
    >>> optimizer = trace_optimizer(optimizer, [jnp.ones(3)] * 2)
    >>> [[x.stage for x in separate_totals(optimizer, every=every).totals] for every in (False, True)]
    [[0, 0], [0, 0, 1, 1]]
    """
    program = inline_calls(optimizer.update, lambda _: every)
    while True:
        live_program, _ = remove_dead_code(program)
        program = replace_fields(live_program, invars=program.invars)
        total_leaves, origins, conditional = _locate_totals(
            optimizer._replace(update=program), every
        )
        if conditional is None:
            break
        program = inline_calls(program, lambda equation, cond=conditional: equation is cond)

    totals = []
    scalars = []
    reductions = []
    stages: dict[Any, int] = {}  # the number of all-reduces before a variable is known
    for i, equation in enumerate(walk_equations(program, None)):
        stage = max((stages.get(x, 0) for x in _variables(equation.invars)), default=0)
        if i in total_leaves:
            dtype = get_array_type(equation.outvars[0]).dtype
            totals.append(Total(equation.primitive.name, dtype, total_leaves[i], stage))
            reductions.append(equation)
            stage += 1
        elif stage and len(equation.outvars) == 1:
            (result,) = equation.outvars
            origin = origins[result]
            is_common_scalar = not origin.leaves and not get_array_type(result).shape
            if is_common_scalar and origin.reductions <= total_leaves.keys():
                scalars.append(result)
        stages |= dict.fromkeys(equation.outvars, stage)

    results = [equation.outvars[0] for equation in reductions]
    operands = [equation.invars[0] for equation in reductions]
    program = expose_variables(program, results, operands)
    return Separated(optimizer._replace(update=program), totals, scalars)


def _variables(atoms: Sequence[Any]) -> list[Any]:
    return [x for x in atoms if not isinstance(x, Literal)]


def _locate_totals(
    optimizer: TracedOptimizer, every: bool
) -> tuple[dict[int, int], dict[Any, _Origin], Any]:
    """The leaf of each total by the index of its equation, and the origins of all variables.

    The third result is a conditional that spans several leaves, if one has to be inlined first.
    """
    jaxpr = optimizer.update
    n = len(optimizer.shapes)
    param_origins = [_Origin(frozenset({i})) for i in range(n)]
    initial_state = _trace_initial_origins(optimizer)

    total_leaves: dict[int, int] = {}
    state = initial_state
    while True:
        origins = dict(
            zip(jaxpr.invars, [*param_origins, *param_origins, _Origin(), *state], strict=True)
        )
        previous_count = len(total_leaves)
        reduced_leaves = {}
        for i, equation in enumerate(walk_equations(jaxpr, None)):
            operands = [origins.get(x, _Origin()) for x in _variables(equation.invars)]
            leaves = frozenset().union(*(x.leaves for x in operands))
            reductions = frozenset().union(*(x.reductions for x in operands))

            # A reduction becomes a total when its result meets another leaf.
            pending = {k for k in reductions if k not in total_leaves}
            if len(leaves.union(reduced_leaves[k] for k in pending)) > 1:
                total_leaves |= {k: reduced_leaves[k] for k in pending}
                pending = set()
            if len(leaves) > 1 and equation.primitive.name == "cond":
                return total_leaves, origins, equation

            origin = _Origin(leaves) if leaves else _Origin(reductions=frozenset(pending))
            is_reduction = (
                equation.primitive.name in REDUCTIONS
                and not get_array_type(equation.outvars[0]).shape
            )
            if is_reduction and len(leaves) == 1:
                (reduced_leaves[i],) = leaves
                origin = _Origin(reductions=frozenset({i}))
                if every:
                    total_leaves[i] = reduced_leaves[i]
            origins |= dict.fromkeys(equation.outvars, origin)

        next_state = []
        for old, x in zip(state, jaxpr.outvars[n:], strict=True):
            new = _Origin() if isinstance(x, Literal) else origins.get(x, _Origin())
            pending = {reduced_leaves[k] for k in new.reductions if k not in total_leaves}
            next_state.append(_Origin(old.leaves | new.leaves | pending))

        if len(total_leaves) == previous_count and next_state == state:
            return total_leaves, origins, None
        # State that holds a newly found total no longer belongs to a leaf, so start over.
        state = next_state if len(total_leaves) == previous_count else initial_state


def _trace_initial_origins(optimizer: TracedOptimizer) -> list[_Origin]:
    """The parameter leaves from which `init` computes each leaf of the state."""

    def unite(equation: Any, operands: list[frozenset[int]]) -> frozenset[int]:
        return frozenset().union(*operands)

    init = inline_calls(optimizer.init, lambda _: False)
    sources = [frozenset({i}) for i in range(len(optimizer.shapes))]
    return [_Origin(leaves) for leaves in propagate(init, sources, unite, empty=frozenset())]


def all_reduce_totals(
    totals: Sequence[Total], reduce_locally: Callable[[list[int], list[jax.Array]], list[jax.Array]]
) -> list[jax.Array]:
    """Computes the totals over all workers, with one all-reduce for each stage.

    Args:
      totals: the reductions to compute.
      reduce_locally: `reduce_locally(indices, values)` -> the `Total.of` this worker's elements, for the
        totals of one stage. `values` has all totals, with zeros for those of this stage and later ones.
    """
    values = [jnp.zeros((), x.dtype) for x in totals]
    for stage in sorted({x.stage for x in totals}):
        indices = [i for i, x in enumerate(totals) if x.stage == stage]
        by_dtype: dict[str, dict[int, jax.Array]] = {}
        for i, x in zip(indices, reduce_locally(indices, values), strict=True):
            term = _encode(totals[i], x)
            by_dtype.setdefault(str(term.dtype), {})[i] = term

        sums = worker.sum({name: jnp.concatenate([*x.values()]) for name, x in by_dtype.items()})
        for name, terms in by_dtype.items():
            ends = np.cumsum([len(x) for x in terms.values()])[:-1].tolist()
            for i, x in zip(terms, jnp.split(sums[name], ends), strict=True):
                values[i] = _decode(totals[i], x)
    return values


def _encode(total: Total, x: jax.Array) -> jax.Array:
    """Encodes a worker's partial result as a vector that an all-reduce can sum."""
    if total.primitive == "reduce_sum":
        return x[None]
    if total.dtype == bool:  # counts the workers with True for `any`, or with False for `all`
        return (x != (total.primitive == "reduce_and")).astype(jnp.float32)[None]
    # A sum cannot compute the other reductions, so each worker fills its own entry.
    is_own_entry = jnp.arange(worker.count(), dtype=jnp.int32) == worker.index()
    return jnp.where(is_own_entry, x, jnp.zeros_like(x))


def _decode(total: Total, summed: jax.Array) -> jax.Array:
    if total.dtype == bool:
        return (summed[0] > 0) != (total.primitive == "reduce_and")
    result = total.of(summed) if len(summed) > 1 else summed[0]
    return result.astype(total.dtype)


def sent_bytes(totals: Sequence[Total], workers: int) -> int:
    """The bytes that a worker sends in `all_reduce_totals`."""

    def size(total: Total) -> int:
        if total.dtype == bool:
            return 4
        length = 1 if total.primitive == "reduce_sum" else workers
        return length * jnp.dtype(total.wide).itemsize

    return sum(map(size, totals))
