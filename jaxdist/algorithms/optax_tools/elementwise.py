"""Checks that an optax rule is elementwise, by analysis of its jaxpr.

No values are computed. The jaxprs of `init` and `update` are read twice: for the whole parameters, and for
one worker's shard of them. For every intermediate array the analysis tracks which leaf its elements come
from, and which expression computes them, regardless of shapes. It finds rules that combine elements, and
rules that depend on shapes, because their program for a shard is a different one.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.core import Tracer
from jax.extend.core import ClosedJaxpr, Literal

from jaxdist.algorithms.optax_tools import extra_arguments
from jaxdist.algorithms.optax_tools.jaxprs import CALLS, called
from jaxdist.errors import Refused
from jaxdist.type_aliases import PyTree

Term = int
# Returns the number of an expression; equal expressions have equal numbers.
Named = Callable[..., Term]

# The usual elementwise primitives. `is_elementwise` examines all others, which takes a few milliseconds.
OPERATIONS = """
    abs add add_any and clamp convert_element_type copy div eq exp ge gt integer_pow is_finite le log lt
    max min mul ne neg not or pow rsqrt select_n sign sqrt square sub
"""
ELEMENTWISE = frozenset(OPERATIONS.split())
# Applied to an array of equal elements, these return equal elements. The first two keep the array as it is if
# its shape does not change.
MOVES = ("broadcast_in_dim", "reshape", "squeeze", "transpose", "slice", "rev")
STILL = MOVES[:2]
# The exceptions that a rule raises when it gets a pytree of another structure than it was made for.
UNFIT = (TypeError, ValueError, KeyError, AttributeError, IndexError)
SHAPES = ("shape", "broadcast_dimensions", "sharding", "out_sharding", "weak_type")


class Numbers(NamedTuple):
    """What the analysis knows of the elements of an array.

    Attributes:
      term: the expression that computes them.
      leaf: the leaf on whose element at the same position they depend, besides values that all workers know;
        None: they depend on such values only.
      uneven: whether elements that depend on no leaf may differ from each other.
      mixed: the operation that made them depend on anything else; empty: none.
    """

    term: Term
    leaf: int | None = None
    uneven: bool = False
    mixed: str = ""


class TracedRule(NamedTuple):
    """The program of an optax rule for parameters of certain shapes.

    Attributes:
      shapes: of the leaves.
      dtypes: of the leaves.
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
    """Refuses a rule whose result on a shard may differ from that on the whole parameters.

    A norm, a trust ratio or a line search over one shard is not that over all parameters. A shard is also
    flat, so rules for matrices treat it differently. And one element that is not finite must not affect the
    others.

    Args:
      inner: the rule.
      like: arrays or shapes of the parameters. None: not known yet; the check uses a vector, and accepts a
        rule that can not run on one.
      part: shapes of the shard on which one worker runs the rule.
      of: for every leaf of `like`, the index of the leaf of `part` that holds a part of it.
      where: the method that runs the rule on shards, for the message.
      instead: what to write instead of that method, for the message.
      value: a loss, if the rule gets one, the same on every worker.

    Raises:
      Refused: the rule is not elementwise; the message names the operation.
    """
    unknown = like is None
    if unknown:
        like, part = ([jax.ShapeDtypeStruct((n,), jnp.float32)] for n in (4, 2))
    with jax.numpy_dtype_promotion("standard"):
        try:
            whole = traced(inner, like, with_loss=value is not None)
        except UNFIT as error:
            if unknown:
                return
            if isinstance(error, Refused):  # it needs more than gradients
                raise _refused(str(error.__cause__), where, instead) from error
            raise
        try:
            parts = traced(inner, part, with_loss=value is not None)
        except UNFIT as error:
            reason = f"it needs their pytree structure ({' '.join(str(error).split())[:100]})"
            raise _refused(reason, where, instead) from error
    if reason := difference(whole, parts, like, of):
        raise _refused(reason, where, instead)


def difference(whole: TracedRule, parts: TracedRule, like: PyTree, of: Sequence[int]) -> str | None:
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


def is_same_on_shards(whole: TracedRule, part: TracedRule, leaves: Sequence[int]) -> bool:
    """Whether all results of `update` for a shard of each leaf are those elements of the whole results.

    Args:
      whole: the program for the parameters.
      part: the program for the shards.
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
) -> TracedRule:
    """The program of a rule for these shapes of the parameters and, if given, of the state."""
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
    return TracedRule(
        tuple(x.shape for x in leaves),
        tuple(x.dtype for x in leaves),
        init,
        jax.make_jaxpr(update)(like, like, jnp.zeros(()), state),
        state,
    )


def _results(programs: Sequence[TracedRule]) -> list[list[Numbers]]:
    """The results of each program's `update`, with equal terms for equal expressions.

    States are compared by induction, as a fixed point: leaves of the state that start with equal expressions
    are assumed to be equal, and separated if the next step computes different expressions for them. This is
    repeated until a step separates no more leaves.
    """
    terms: dict[tuple[Any, ...], Term] = {}

    def named(*what: Any) -> Term:
        return terms.setdefault(what, len(terms))

    def numbers(program: TracedRule, name: str) -> list[Numbers]:
        return [Numbers(named(name, x), leaf) for leaf, x in enumerate(program.dtypes)]

    memories = [_read(p.init, numbers(p, "x"), p.shapes, named) for p in programs]
    while True:
        ends, after = [], []
        for program, memory in zip(programs, memories, strict=True):
            known = [x._replace(term=named("memory", x.term)) for x in memory]
            g, x = numbers(program, "g"), numbers(program, "x")
            count = len(program.update.jaxpr.invars) - len(g) - len(known) - len(x)
            loss, *totals = (Numbers(named("given", i)) for i in range(count))
            out = _read(program.update, [*x, *g, loss, *known, *totals], program.shapes, named)
            ends.append(out)
            both = zip(memory, out[len(g) : len(g) + len(memory)], strict=True)
            after.append([_joined([old, now], named, "and then") for old, now in both])
        if _distinct(after) == _distinct(memories):
            return ends
        memories = after


def _distinct(memories: list[list[Numbers]]) -> tuple[int, list[Any]]:
    """The number of different terms in the states, and everything else that is known of their leaves."""
    every = [x for memory in memories for x in memory]
    return len({x.term for x in every}), [(x.leaf, x.uneven, bool(x.mixed)) for x in every]


def _joined(parts: Sequence[Numbers], named: Named, *how: Any) -> Numbers:
    """What is known of elements that are computed from all `parts`."""
    term = named(*how, *[x.term for x in parts])
    leaves = {x.leaf for x in parts} - {None}
    mixed = next((x.mixed for x in parts if x.mixed), "")
    uneven = any(x.uneven for x in parts)
    if len(leaves) > 1 or (leaves and uneven):
        mixed = mixed or "an array that is not sharded"
    return Numbers(term, next(iter(leaves), None), uneven, mixed)


def _read(
    program: ClosedJaxpr,
    given: Sequence[Numbers],
    shapes: Sequence[tuple[int, ...]],
    named: Named,
) -> list[Numbers]:
    """What is known of the results of a program, given what is known of its arguments."""
    jaxpr = program.jaxpr
    known = dict(zip(jaxpr.constvars, (_constant(x, named) for x in program.consts), strict=True))
    known |= dict(zip(jaxpr.invars, given, strict=True))

    def of(atom: Any) -> Numbers:
        return _constant(atom.val, named) if isinstance(atom, Literal) else known[atom]

    for eqn in jaxpr.eqns:
        made = _made(eqn, [of(atom) for atom in eqn.invars], shapes, named)
        known |= dict(zip(eqn.outvars, made, strict=True))
    return [of(atom) for atom in jaxpr.outvars]


def _constant(value: Any, named: Named) -> Numbers:
    if _is_key(jnp.result_type(value)):
        return Numbers(named("key"), mixed="noise")
    if isinstance(value, Tracer):  # a learning rate under `jax.vmap`
        return Numbers(named("traced", id(value)), uneven=bool(value.shape))
    array = np.asarray(value)
    bits = array.tobytes()
    element = bits[: array.itemsize]
    if bits == element * max(array.size, 1):
        return Numbers(named("constant", array.dtype, element))
    return Numbers(named("array", array.dtype, array.shape, bits), uneven=True)


def _is_key(dtype: Any) -> bool:
    """Whether a dtype is that of random keys, whose draws differ between elements and workers."""
    return jnp.issubdtype(dtype, jax.dtypes.prng_key)


def _made(
    eqn: Any, given: list[Numbers], shapes: Sequence[tuple[int, ...]], named: Named
) -> list[Numbers]:
    """What is known of the results of one operation."""
    name, outs = eqn.primitive.name, [x.aval for x in eqn.outvars]
    if name == "cond":
        return _branched(eqn, given, shapes, named)
    if name in CALLS:
        return _read(called(eqn), given, shapes, named)
    if name == "reshard":  # it changes no value; `jnp.where` applies it to a Python number
        return given
    if name == "convert_element_type" and outs[0].dtype == eqn.invars[0].aval.dtype:
        return given
    if any(_is_key(x.dtype) for x in outs):
        return [Numbers(named("key"), mixed="noise") for _ in outs]
    params = [(k, str(v)) for k, v in sorted(eqn.params.items()) if k not in SHAPES]
    ones = _joined(given, named, name, *params, *[x.dtype for x in outs])
    still = name in STILL and not ones.uneven and eqn.params.get("dimensions") is None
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
        ones._replace(term=named(ones.term, shapes_too, i), uneven=bool(x.shape))
        for i, x in enumerate(outs)
    ]


def is_elementwise(eqn: Any) -> bool:
    """Whether each element of an equation's result depends only on the same elements of its operands.

    JAX adds primitives in most releases, so a list of them would soon reject valid optimizers. But `jax.vmap`
    knows them all: a primitive is elementwise if mapping it over any axis leaves it as it is.

    >>> functions = jax.lax.atanh, jax.lax.cumsum
    >>> [is_elementwise(jax.make_jaxpr(f)(jnp.eye(2)).eqns[-1]) for f in functions]
    [True, False]
    """
    if eqn.primitive.name in ELEMENTWISE:
        return True
    if len(eqn.outvars) != 1 or not eqn.invars or eqn.effects:
        return False
    dtypes = tuple(x.aval.dtype for x in eqn.invars)
    return _commutes_with_vmap(eqn.primitive, tuple(eqn.params.items()), dtypes)


@functools.lru_cache(maxsize=256)
def _commutes_with_vmap(primitive: Any, params: tuple[Any, ...], dtypes: tuple[Any, ...]) -> bool:
    shape, apply = (2, 2, 2), functools.partial(primitive.bind, **dict(params))
    operands = [jax.ShapeDtypeStruct(shape, dtype) for dtype in dtypes]
    for axis in range(len(shape)):
        try:
            (mapped,) = jax.make_jaxpr(jax.vmap(apply, axis, axis))(*operands).eqns
        except (
            Exception
        ):  # it has become several equations, or its parameters do not fit this shape
            return False
        same = mapped.primitive is primitive and mapped.params == dict(params)
        if not same or mapped.outvars[0].aval.shape != shape:
            return False
    return True


def _branched(
    eqn: Any, given: list[Numbers], shapes: Sequence[tuple[int, ...]], named: Named
) -> list[Numbers]:
    which, *rest = given
    ends = [_read(branch, rest, shapes, named) for branch in eqn.params["branches"]]
    made = [_joined([which, *ones], named, "cond", len(ones)) for ones in zip(*ends, strict=True)]
    if which.leaf is not None:
        made = [x._replace(mixed=x.mixed or "cond") for x in made]
    return made
