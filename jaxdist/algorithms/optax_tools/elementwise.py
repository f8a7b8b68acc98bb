"""Checks that an optax optimizer is elementwise, by analysis of its jaxpr.

No values are computed. The jaxprs of `init` and `update` are read twice: for the whole parameters, and for
one worker's shard of them. For every intermediate array the analysis tracks which leaf its elements come
from, and which expression computes them, regardless of shapes. It finds optimizers that combine elements, and
optimizers that depend on shapes, because their program for a shard is a different one.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.core import Tracer

from jaxdist.algorithms.optax_tools import extra_arguments
from jaxdist.errors import Refused
from jaxdist.jaxprs import ClosedJaxpr
from jaxdist.jaxprs.table import CALLS, MOVES, is_elementwise, name_of
from jaxdist.jaxprs.traversal import interpret, nested
from jaxdist.type_aliases import PyTree
from jaxdist.utils.keys import is_key

Term = int
# Interns an expression: returns its number, which is the same for equal expressions.
Intern = Callable[..., Term]

# These do nothing if the shape does not change.
NO_OPS = "broadcast_in_dim", "reshape"
# The exceptions that an optimizer raises when it gets a pytree of another structure than it was made for.
STRUCTURE_ERRORS = (TypeError, ValueError, KeyError, AttributeError, IndexError)
SHAPES = ("shape", "broadcast_dimensions", "sharding", "out_sharding", "weak_type")


class Dependence(NamedTuple):
    """What the analysis knows of the elements of an array.

    Attributes:
      term: the expression that computes them.
      leaf: the leaf on whose element at the same position they depend, besides values that all workers know;
        None if they depend on such values only.
      uneven: whether elements that depend on no leaf may differ from each other.
      mixed: the operation that made them depend on anything else; empty if there is none.
    """

    term: Term
    leaf: int | None = None
    uneven: bool = False
    mixed: str = ""


class TracedOptimizer(NamedTuple):
    """The jaxprs of an optax optimizer for parameters of certain shapes.

    Attributes:
      shapes: the shapes of the parameter leaves.
      dtypes: their dtypes.
      init: parameters -> state.
      update: parameters, gradients, loss, state -> updates, state.
      state: the shapes of the state.
    """

    shapes: tuple[tuple[int, ...], ...]
    dtypes: tuple[Any, ...]
    init: ClosedJaxpr
    update: ClosedJaxpr
    state: PyTree


def check_elementwise(
    inner: optax.GradientTransformation,
    like: PyTree = None,
    part: PyTree = None,
    *,
    of: Sequence[int] = (0,),
    where: str,
    instead: str,
    value: jax.Array | None = None,
) -> None:
    """Rejects an optimizer whose result on a shard may differ from that on the whole parameters.

    A norm, a trust ratio or a line search over one shard is not that over all parameters. A shard is also
    flat, so optimizers for matrices treat it differently. And one element that is not finite must not affect
    the others.

    Args:
      inner: the optimizer.
      like: arrays or shapes of the parameters. None: not known yet; the check uses a vector, and accepts a
        optimizer that cannot run on one.
      part: shapes of the shard on which one worker runs the optimizer.
      of: for every leaf of `like`, the index of the leaf of `part` that holds a part of it.
      where: the algorithm that runs the optimizer on shards, for the message.
      instead: the alternative to suggest in the message.
      value: the loss if the optimizer gets one; it is the same on every worker.

    Raises:
      Refused: the optimizer is not elementwise; the message names the operation.
    """
    unknown = like is None
    if unknown:
        like, part = ([jax.ShapeDtypeStruct((n,), jnp.float32)] for n in (4, 2))
    with jax.numpy_dtype_promotion("standard"):
        try:
            whole = traced(inner, like, with_loss=value is not None)
        except STRUCTURE_ERRORS as error:
            if unknown:
                return
            if isinstance(error, Refused):  # it needs more than gradients
                raise _refused(str(error.__cause__), where, instead) from error
            raise
        try:
            parts = traced(inner, part, with_loss=value is not None)
        except STRUCTURE_ERRORS as error:
            reason = f"it needs their pytree structure ({' '.join(str(error).split())[:100]})"
            raise _refused(reason, where, instead) from error
    if reason := difference(whole, parts, like, of):
        raise _refused(reason, where, instead)


def difference(
    whole: TracedOptimizer, parts: TracedOptimizer, like: PyTree, of: Sequence[int]
) -> str | None:
    """Why the updates of a shard may differ from those of the parameters; see `check_elementwise`."""
    moves, of_parts = _results([whole, parts])
    for i, (path, _) in enumerate(jax.tree_util.tree_leaves_with_path(like)):
        if 0 in whole.shapes[i]:
            continue  # JAX drops operations on empty arrays, so the jaxpr shows nothing
        leaf = f"params{jax.tree_util.keystr(path)}, {whole.dtypes[i]}{list(whole.shapes[i])},"
        piece = of_parts[of[i]]
        if mixed := moves[i].mixed or piece.mixed:
            return f"in {leaf} the update of an element depends on other elements ({mixed})"
        if moves[i].term != piece.term or moves[i].uneven or piece.uneven:
            return f"it treats {leaf} differently from a flat shard of it"
    return None


def _refused(reason: str, where: str, instead: str) -> Refused:
    return Refused(
        f"{where} runs inner on each worker's shard of the parameters, and this optimizer needs all of "
        f"them: {reason}; write an elementwise optimizer, for example optax.adam(0.1), with optax.clip "
        f"instead of clipping by a norm, or {instead}"
    )


def is_same_on_shards(whole: TracedOptimizer, part: TracedOptimizer, leaves: Sequence[int]) -> bool:
    """Whether running `update` on a shard of each leaf gives the same elements as running it on the whole.

    Args:
      whole: the optimizer traced for the whole parameters.
      part: the optimizer traced for the shards.
      leaves: for each result after the state, the leaf whose shape it must have.
    """
    ends, of_part = _results([whole, part])
    if len(ends) != len(of_part):
        return False
    for program in (whole, part):
        last = program.update.out_avals[len(ends) - len(leaves) :]
        if [x.shape for x in last] != [program.shapes[i] for i in leaves]:
            return False
    return ends == of_part and not any(x.mixed or x.uneven for x in ends)


def traced(
    inner: optax.GradientTransformation,
    like: PyTree,
    state: PyTree = None,
    *,
    with_loss: bool = True,
) -> TracedOptimizer:
    """Traces an optimizer for these shapes of the parameters and, if given, of the state."""
    like = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), like)

    def update(x: PyTree, g: PyTree, value: jax.Array, state: PyTree) -> PyTree:
        loss = value if with_loss else None
        return extra_arguments.update(inner, g, state, x, value=loss, objective=None)

    init, first = jax.make_jaxpr(inner.init, return_shape=True)(like)
    state = jax.tree.map(
        lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, weak_type=x.weak_type),
        first if state is None else jax.eval_shape(lambda: state),
    )
    leaves = jax.tree.leaves(like)
    return TracedOptimizer(
        tuple(x.shape for x in leaves),
        tuple(x.dtype for x in leaves),
        init,
        jax.make_jaxpr(update)(like, like, jnp.zeros(()), state),
        state,
    )


def _results(programs: Sequence[TracedOptimizer]) -> list[list[Dependence]]:
    """The results of each program's `update`, with equal terms for equal expressions.

    States are compared by induction, as a fixed point: leaves of the state that start with equal expressions
    are assumed to be equal, and separated if the next step computes different expressions for them. This is
    repeated until a step separates no more leaves.
    """
    terms: dict[tuple[Any, ...], Term] = {}

    def intern(*what: Any) -> Term:
        return terms.setdefault(what, len(terms))

    def inputs(program: TracedOptimizer, name: str) -> list[Dependence]:
        return [Dependence(intern(name, x), leaf) for leaf, x in enumerate(program.dtypes)]

    memories = [_analyze_jaxpr(p.init, inputs(p, "x"), p.shapes, intern) for p in programs]
    while True:
        ends, after = [], []
        for program, memory in zip(programs, memories, strict=True):
            known = [x._replace(term=intern("memory", x.term)) for x in memory]
            g, x = inputs(program, "g"), inputs(program, "x")
            count = len(program.update.jaxpr.invars) - len(g) - len(known) - len(x)
            loss, *totals = (Dependence(intern("given", i)) for i in range(count))
            out = _analyze_jaxpr(
                program.update, [*x, *g, loss, *known, *totals], program.shapes, intern
            )
            ends.append(out)
            both = zip(memory, out[len(g) : len(g) + len(memory)], strict=True)
            after.append([_combine([old, now], intern, "and then") for old, now in both])
        if _distinct(after) == _distinct(memories):
            return ends
        memories = after


def _distinct(memories: list[list[Dependence]]) -> tuple[int, list[Any]]:
    """The number of different terms in the states, and everything else that is known of their leaves."""
    every = [x for memory in memories for x in memory]
    return len({x.term for x in every}), [(x.leaf, x.uneven, bool(x.mixed)) for x in every]


def _combine(parts: Sequence[Dependence], intern: Intern, *how: Any) -> Dependence:
    """What is known of elements that are computed from all `parts`."""
    term = intern(*how, *[x.term for x in parts])
    leaves = {x.leaf for x in parts} - {None}
    mixed = next((x.mixed for x in parts if x.mixed), "")
    uneven = any(x.uneven for x in parts)
    if len(leaves) > 1 or (leaves and uneven):
        mixed = mixed or "an array that is not sharded"
    return Dependence(term, next(iter(leaves), None), uneven, mixed)


def _analyze_jaxpr(
    program: ClosedJaxpr,
    given: Sequence[Dependence],
    shapes: Sequence[tuple[int, ...]],
    intern: Intern,
) -> list[Dependence]:
    """What is known of the results of a program, given what is known of its arguments."""
    apply = functools.partial(_analyze_equation, shapes=shapes, intern=intern)
    return interpret(program, given, apply, lambda x, _: _constant(x, intern))


def _constant(value: Any, intern: Intern) -> Dependence:
    if isinstance(value, jax.Array) and is_key(value):  # draws differ between elements and workers
        return Dependence(intern("key"), mixed="noise")
    if isinstance(value, Tracer):  # a learning rate under `jax.vmap`
        return Dependence(intern("traced", id(value)), uneven=bool(value.shape))
    array = np.asarray(value)
    bits = array.tobytes()
    element = bits[: array.itemsize]
    if bits == element * max(array.size, 1):
        return Dependence(intern("constant", array.dtype, element))
    return Dependence(intern("array", array.dtype, array.shape, bits), uneven=True)


def _analyze_equation(
    eqn: Any, given: list[Dependence], shapes: Sequence[tuple[int, ...]], intern: Intern
) -> list[Dependence]:
    """What is known of the results of one operation."""
    name, outs = name_of(eqn), [x.aval for x in eqn.outvars]
    if name == "cond":
        return _analyze_cond(eqn, given, shapes, intern)
    if name in CALLS:
        return _analyze_jaxpr(nested(eqn)[0], given, shapes, intern)
    if name == "reshard":  # it changes no value; `jnp.where` applies it to a Python number
        return given
    if name == "convert_element_type" and outs[0].dtype == eqn.invars[0].aval.dtype:
        return given
    if any(is_key(x) for x in outs):
        return [Dependence(intern("key"), mixed="noise") for _ in outs]
    params = [(k, str(v)) for k, v in sorted(eqn.params.items()) if k not in SHAPES]
    ones = _combine(given, intern, name, *params, *[x.dtype for x in outs])
    still = name in NO_OPS and not ones.uneven and eqn.params.get("dimensions") is None
    if still or is_elementwise(eqn):
        # A result of another shape than its leaf was broadcast: its elements depend on other positions.
        if ones.leaf is not None and outs[0].shape != shapes[ones.leaf]:
            ones = ones._replace(mixed=ones.mixed or name)
        return [ones._replace(term=given[0].term) if still else ones]
    if ones.leaf is not None:
        return [ones._replace(mixed=ones.mixed or name) for _ in outs]
    if name in MOVES and not ones.uneven:
        return [ones._replace(term=given[0].term)]
    # These depend only on values that all workers know, so the results are equal if the shapes are.
    shapes_too = str([eqn.params, *[atom.aval for atom in eqn.invars]])
    return [
        ones._replace(term=intern(ones.term, shapes_too, i), uneven=bool(x.shape))
        for i, x in enumerate(outs)
    ]


def _analyze_cond(
    eqn: Any, given: list[Dependence], shapes: Sequence[tuple[int, ...]], intern: Intern
) -> list[Dependence]:
    which, *rest = given
    ends = [_analyze_jaxpr(branch, rest, shapes, intern) for branch in eqn.params["branches"]]
    made = [_combine([which, *ones], intern, "cond", len(ones)) for ones in zip(*ends, strict=True)]
    if which.leaf is not None:
        made = [x._replace(mixed=x.mixed or "cond") for x in made]
    return made
