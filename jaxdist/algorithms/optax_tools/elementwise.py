"""Checks that an optax optimizer is elementwise, by analysis of its jaxpr.

No values are computed. The jaxprs of `init` and `update` are read twice: for the whole parameters, and for
one worker's shard of them. For every intermediate array the analysis tracks which leaf its elements come
from, and which expression computes them, regardless of shapes. It finds optimizers that combine elements, and
optimizers that depend on shapes, because their program for a shard is a different one.
"""

import functools
import itertools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.core import Tracer

from jaxdist.algorithms.optax_tools import extra_arguments
from jaxdist.errors import Refused
from jaxdist.jaxprs import Jaxpr, list_output_types
from jaxdist.jaxprs.table import CALLS, MOVES, get_primitive_name, is_elementwise
from jaxdist.jaxprs.traversal import interpret, list_nested_jaxprs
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
    init: Jaxpr
    update: Jaxpr
    state: PyTree


def check_elementwise(
    inner: optax.GradientTransformation,
    like: PyTree = None,
    part: PyTree = None,
    *,
    shard_indices: Sequence[int] = (0,),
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
      shard_indices: for every leaf of `like`, the index of the leaf of `part` that holds a part of it.
      where: the algorithm that runs the optimizer on shards, for the message.
      instead: the alternative to suggest in the message.
      value: the loss if the optimizer gets one; it is the same on every worker.

    Raises:
      Refused: the optimizer is not elementwise; the message names the operation.
    """
    is_probe = like is None
    if is_probe:
        like = [jax.ShapeDtypeStruct((4,), jnp.float32)]
        part = [jax.ShapeDtypeStruct((2,), jnp.float32)]

    with jax.numpy_dtype_promotion("standard"):
        try:
            whole = trace_optimizer(inner, like, with_loss=value is not None)
        except STRUCTURE_ERRORS as error:
            if is_probe:
                return
            if isinstance(error, Refused):  # it needs more than gradients
                raise _make_error(str(error.__cause__), where, instead) from error
            raise
        try:
            on_shard = trace_optimizer(inner, part, with_loss=value is not None)
        except STRUCTURE_ERRORS as error:
            cause = " ".join(str(error).split())[:100]
            reason = f"it needs their pytree structure ({cause})"
            raise _make_error(reason, where, instead) from error

    reason = explain_difference(whole, on_shard, like, shard_indices)
    if reason:
        raise _make_error(reason, where, instead)


def explain_difference(
    whole: TracedOptimizer, on_shard: TracedOptimizer, like: PyTree, shard_indices: Sequence[int]
) -> str | None:
    """Why the updates of a shard may differ from those of the parameters; see `check_elementwise`."""
    whole_results, shard_results = _analyze_updates([whole, on_shard])
    for i, (path, _) in enumerate(jax.tree_util.tree_leaves_with_path(like)):
        if 0 in whole.shapes[i]:
            continue  # JAX drops operations on empty arrays, so the jaxpr shows nothing
        leaf = f"params{jax.tree_util.keystr(path)}, {whole.dtypes[i]}{list(whole.shapes[i])},"
        piece = shard_results[shard_indices[i]]
        mixed = whole_results[i].mixed or piece.mixed
        if mixed:
            return f"in {leaf} the update of an element depends on other elements ({mixed})"
        if whole_results[i].term != piece.term or whole_results[i].uneven or piece.uneven:
            return f"it treats {leaf} differently from a flat shard of it"
    return None


def _make_error(reason: str, where: str, instead: str) -> Refused:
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
    whole_results, shard_results = _analyze_updates([whole, part])
    if len(whole_results) != len(shard_results):
        return False
    for program in (whole, part):
        extra_results = list_output_types(program.update)[len(whole_results) - len(leaves) :]
        if [x.shape for x in extra_results] != [program.shapes[i] for i in leaves]:
            return False
    return whole_results == shard_results and not any(x.mixed or x.uneven for x in whole_results)


def trace_optimizer(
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

    init, initial_state = jax.make_jaxpr(inner.init, return_shape=True)(like)
    shapes = initial_state if state is None else jax.eval_shape(lambda: state)
    state = jax.tree.map(
        lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, weak_type=x.weak_type), shapes
    )

    leaves = jax.tree.leaves(like)
    return TracedOptimizer(
        tuple(x.shape for x in leaves),
        tuple(x.dtype for x in leaves),
        init,
        jax.make_jaxpr(update)(like, like, jnp.zeros(()), state),
        state,
    )


def _analyze_updates(programs: Sequence[TracedOptimizer]) -> list[list[Dependence]]:
    """The results of each program's `update`, with equal terms for equal expressions.

    States are compared by induction, as a fixed point: leaves of the state that start with equal expressions
    are assumed to be equal, and separated if the next step computes different expressions for them. This is
    repeated until a step separates no more leaves.
    """
    terms: dict[tuple[Any, ...], Term] = {}

    def intern(*expression: Any) -> Term:
        return terms.setdefault(expression, len(terms))

    def make_inputs(program: TracedOptimizer, name: str) -> list[Dependence]:
        return [Dependence(intern(name, dtype), leaf) for leaf, dtype in enumerate(program.dtypes)]

    def analyze_step(program: TracedOptimizer, state: list[Dependence]) -> list[Dependence]:
        state = [leaf._replace(term=intern("state", leaf.term)) for leaf in state]
        g = make_inputs(program, "g")
        x = make_inputs(program, "x")
        scalar_count = len(program.update.invars) - len(g) - len(state) - len(x)
        loss, *totals = (Dependence(intern("scalar", i)) for i in range(scalar_count))
        arguments = [*x, *g, loss, *state, *totals]
        return _analyze_jaxpr(program.update, arguments, program.shapes, intern)

    states = [_analyze_jaxpr(p.init, make_inputs(p, "x"), p.shapes, intern) for p in programs]
    while True:
        all_results = []
        next_states = []
        for program, state in zip(programs, states, strict=True):
            results = analyze_step(program, state)
            all_results.append(results)

            first_state = len(program.shapes)  # The updates precede the new state.
            pairs = zip(state, results[first_state : first_state + len(state)], strict=True)
            next_states.append([_combine(pair, intern, "and then") for pair in pairs])

        if _summarize(next_states) == _summarize(states):
            return all_results
        states = next_states


def _summarize(states: list[list[Dependence]]) -> tuple[int, list[Any]]:
    """The number of different terms in the states, and everything else that is known of their leaves."""
    leaves = list(itertools.chain(*states))
    term_count = len({x.term for x in leaves})
    return term_count, [(x.leaf, x.uneven, bool(x.mixed)) for x in leaves]


def _combine(parts: Sequence[Dependence], intern: Intern, *operation: Any) -> Dependence:
    """What is known of elements that are computed from all `parts`."""
    term = intern(*operation, *[x.term for x in parts])
    leaves = {x.leaf for x in parts} - {None}
    mixed = next((x.mixed for x in parts if x.mixed), "")
    uneven = any(x.uneven for x in parts)
    if len(leaves) > 1 or (leaves and uneven):
        mixed = mixed or "an array that is not sharded"
    return Dependence(term, next(iter(leaves), None), uneven, mixed)


def _analyze_jaxpr(
    program: Jaxpr,
    operands: Sequence[Dependence],
    shapes: Sequence[tuple[int, ...]],
    intern: Intern,
) -> list[Dependence]:
    """What is known of the results of a program, given what is known of its arguments."""
    apply = functools.partial(_analyze_equation, shapes=shapes, intern=intern)
    return interpret(program, operands, apply, lambda x, _: _analyze_constant(x, intern))


def _analyze_constant(value: Any, intern: Intern) -> Dependence:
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
    eqn: Any, operands: list[Dependence], shapes: Sequence[tuple[int, ...]], intern: Intern
) -> list[Dependence]:
    """What is known of the results of one operation."""
    name = get_primitive_name(eqn)
    outputs = [x.aval for x in eqn.outvars]
    if name == "cond":
        return _analyze_cond(eqn, operands, shapes, intern)
    if name in CALLS:
        return _analyze_jaxpr(list_nested_jaxprs(eqn)[0], operands, shapes, intern)
    if name == "reshard":  # it changes no value; `jnp.where` applies it to a Python number
        return operands
    if name == "convert_element_type" and outputs[0].dtype == eqn.invars[0].aval.dtype:
        return operands
    if any(is_key(x) for x in outputs):
        return [Dependence(intern("key"), mixed="noise") for _ in outputs]

    params = [(k, str(v)) for k, v in sorted(eqn.params.items()) if k not in SHAPES]
    result = _combine(operands, intern, name, *params, *[x.dtype for x in outputs])
    is_no_op = name in NO_OPS and not result.uneven and eqn.params.get("dimensions") is None
    if is_no_op or is_elementwise(eqn):
        # A result of another shape than its leaf was broadcast: its elements depend on other positions.
        if result.leaf is not None and outputs[0].shape != shapes[result.leaf]:
            result = result._replace(mixed=result.mixed or name)
        return [result._replace(term=operands[0].term) if is_no_op else result]

    if result.leaf is not None:
        return [result._replace(mixed=result.mixed or name) for _ in outputs]
    if name in MOVES and not result.uneven:
        return [result._replace(term=operands[0].term)]

    # These depend only on values that all workers know, so the results are equal if the shapes are.
    signature = str([eqn.params, *[atom.aval for atom in eqn.invars]])
    return [
        result._replace(term=intern(result.term, signature, i), uneven=bool(x.shape))
        for i, x in enumerate(outputs)
    ]


def _analyze_cond(
    eqn: Any, operands: list[Dependence], shapes: Sequence[tuple[int, ...]], intern: Intern
) -> list[Dependence]:
    index, *arguments = operands
    branch_results = [
        _analyze_jaxpr(branch, arguments, shapes, intern) for branch in eqn.params["branches"]
    ]
    results = [
        _combine([index, *alternatives], intern, "cond", len(alternatives))
        for alternatives in zip(*branch_results, strict=True)
    ]
    if index.leaf is not None:
        results = [x._replace(mixed=x.mixed or "cond") for x in results]
    return results
