"""Slices, inlines and rebuilds jaxprs, in a way that works from JAX 0.10.2 to 0.12."""

from collections.abc import Callable, Mapping, Sequence
from itertools import compress
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.extend.core import ClosedJaxpr, Jaxpr, Literal, jaxpr_as_fun

from jaxdist.jaxprs.table import CALLS, name_of, scan_sizes
from jaxdist.jaxprs.traversal import interpret, nested
from jaxdist.utils import compat


class Cut(NamedTuple):
    """The slice of a jaxpr that computes some of its results.

    Attributes:
      program: the slice, which takes only the arguments that it reads.
      reads: the indices of these among the arguments of the whole jaxpr.
    """

    program: ClosedJaxpr
    reads: list[int]

    def __call__(self, arguments: dict[int, jax.Array]) -> list[jax.Array]:
        """Evaluates the slice on arguments that are keyed by their index in the whole jaxpr."""
        results = jaxpr_as_fun(self.program)(*(arguments[i] for i in self.reads))
        # A result that is a constant comes back as a Python number.
        return [jnp.asarray(x) for x in results]


def rebuilt(program: ClosedJaxpr, **fields: Any) -> ClosedJaxpr:
    """A jaxpr with other arguments, results or equations."""
    names = program.jaxpr.debug_info.with_unknown_names()
    return ClosedJaxpr(program.jaxpr.replace(**fields, debug_info=names), program.consts)


def opened(
    program: ClosedJaxpr, variables: Sequence[Any], results: Sequence[Any] = ()
) -> ClosedJaxpr:
    """A jaxpr that takes some variables last instead of computing them, and returns further results."""
    jaxpr, given = program.jaxpr, {*variables}
    rest = [x for x in jaxpr.eqns if not given.intersection(x.outvars)]
    invars, outvars = [*jaxpr.invars, *variables], [*jaxpr.outvars, *results]
    return rebuilt(program, invars=invars, outvars=outvars, eqns=rest)


def run_equation(program: ClosedJaxpr, equation: Any, operands: Sequence[Any]) -> list[Any]:
    """Evaluates one equation of a jaxpr, in the name scope and the context in which it was traced."""
    given = {
        x: y for x, y in zip(equation.invars, operands, strict=True) if not isinstance(x, Literal)
    }
    names = program.jaxpr.debug_info.with_unknown_names()
    single = Jaxpr([], [*given], equation.outvars, [equation], equation.effects, names)
    return jaxpr_as_fun(ClosedJaxpr(single, []))(*given.values())


def equation_of(function: Callable[..., Any], *operands: Any) -> Any:
    """The equation to which a function is traced, such as a jitted one; None if there are several."""
    first, *others = jax.make_jaxpr(function)(*operands).eqns
    return None if others else first


def shapes_of(variables: Sequence[Any]) -> list[jax.ShapeDtypeStruct]:
    """The types of variables, without their shardings."""
    avals = (x.aval for x in variables)
    return [jax.ShapeDtypeStruct(x.shape, x.dtype, weak_type=x.weak_type) for x in avals]


def pruned(
    program: ClosedJaxpr, wanted: Sequence[bool] | None = None
) -> tuple[ClosedJaxpr, list[bool]]:
    """Dead code elimination: a jaxpr with only the wanted results, and which arguments it still takes.

    >>> program = jax.make_jaxpr(lambda x, y: (2 * x, x * y))(1.0, 2.0)
    >>> smaller, needed = pruned(program, [True, False])
    >>> len(program.eqns), len(smaller.eqns), needed
    (2, 1, [True, False])
    """
    wanted = [True] * len(program.out_avals) if wanted is None else wanted
    if (dce := compat.dce_jaxpr()) is None:
        return _simple_dce(program, wanted)
    jaxpr, needed = dce(program.jaxpr, [*wanted])
    return ClosedJaxpr(jaxpr, program.consts), needed


def _simple_dce(program: ClosedJaxpr, wanted: Sequence[bool]) -> tuple[Any, list[bool]]:
    """Dead code elimination that looks inside of `jax.jit`, and keeps or drops other equations whole."""
    jaxpr = program.jaxpr
    results = [*compress(jaxpr.outvars, wanted)]
    live, kept = {x for x in results if not isinstance(x, Literal)}, []
    for equation in reversed(jaxpr.eqns):
        if equation.effects or live.intersection(equation.outvars):
            if equation.primitive.name == "jit":
                equation = _pruned_jit(equation, [x in live for x in equation.outvars])
            kept.append(equation)
            live.update(x for x in equation.invars if not isinstance(x, Literal))
    needed = [x in live for x in jaxpr.invars]
    given = [*compress(jaxpr.invars, needed)]
    return rebuilt(program, invars=given, outvars=results, eqns=kept[::-1]), needed


def _pruned_jit(equation: Any, wanted: Sequence[bool]) -> Any:
    """A call of `jax.jit` with only these results. optax has calls that span all leaves of a tree."""
    inner, needed = pruned(equation.params["jaxpr"], wanted)
    params = {**equation.params, "jaxpr": inner}
    for name in ("in_shardings", "in_layouts", "donated_invars", "out_shardings", "out_layouts"):
        params[name] = tuple(compress(params[name], wanted if name.startswith("out") else needed))
    operands, results = [*compress(equation.invars, needed)], [*compress(equation.outvars, wanted)]
    return equation.replace(invars=operands, outvars=results, params=params)


def with_equations(program: Any, change: Callable[[Sequence[Any]], list[Any]]) -> Any:
    """Replaces the equations of a jaxpr, closed or not, by `change(equations)`."""
    inner = getattr(program, "jaxpr", program)
    if inner is not program:  # a ClosedJaxpr, which wraps a Jaxpr before JAX 0.11
        return program.replace(jaxpr=with_equations(inner, change))
    return program.replace(eqns=change(program.eqns))


def slicer(program: ClosedJaxpr) -> Callable[[Sequence[int]], Cut]:
    """Returns `cut(results)`, which slices the jaxpr in time proportional to the slice, not to the whole."""
    jaxpr = program.jaxpr
    makers = {x: i for i, equation in enumerate(jaxpr.eqns) for x in equation.outvars}
    places = {x: i for i, x in enumerate(jaxpr.invars)}

    def cut(results: Sequence[int]) -> Cut:
        ends = [jaxpr.outvars[i] for i in sorted(results)]
        needed, read, waiting = set(), set(), [*ends]
        while waiting:
            if isinstance(x := waiting.pop(), Literal):
                continue
            if x in places:
                read.add(places[x])
            elif x in makers and makers[x] not in needed:
                needed.add(makers[x])
                waiting += jaxpr.eqns[makers[x]].invars
        given, kept = (
            [jaxpr.invars[i] for i in sorted(read)],
            [jaxpr.eqns[i] for i in sorted(needed)],
        )
        smaller, used = pruned(rebuilt(program, invars=given, outvars=ends, eqns=kept))
        return Cut(smaller, [*compress(sorted(read), used)])

    return cut


def inlined(program: ClosedJaxpr, is_chosen: Callable[[Any], bool]) -> ClosedJaxpr:
    """Inlines all calls of a jaxpr, and deduplicates equal operations on scalars.

    Conditionals for which `is_chosen(equation)` is true compute all their branches, and select the results.
    """
    done: dict[tuple[Any, ...], Any] = {}

    def run(program: ClosedJaxpr, *arguments: Any) -> list[Any]:
        return interpret(program, arguments, apply, lambda x, _: x)

    def apply(equation: Any, operands: list[Any]) -> Sequence[Any]:
        primitive, params = equation.primitive, equation.params
        # `execution/rewrites/newton_schulz.py` finds the iterations of Muon by the name of their call.
        if name_of(equation) in CALLS and params.get("name") != "newton_schulz":
            return run(nested(equation)[0], *operands)
        if primitive.name == "cond" and is_chosen(equation):
            ends = [run(branch, *operands[1:]) for branch in params["branches"]]
            return [lax.select_n(operands[0], *x) for x in zip(*ends, strict=True)]
        if primitive.multiple_results:
            return primitive.bind(*operands, **params)
        if equation.effects or any(x.aval.shape for x in (*equation.invars, *equation.outvars)):
            return [primitive.bind(*operands, **params)]
        given = [
            (atom.aval, np.asarray(x).tobytes()) if isinstance(atom, Literal) else id(x)
            for atom, x in zip(equation.invars, operands, strict=True)
        ]
        key = primitive, str(params), *given
        if key not in done:  # the operands are kept so that no other object gets their ids
            done[key] = primitive.bind(*operands, **params), operands
        return done[key][:1]

    return jax.make_jaxpr(lambda *given: run(program, *given))(*shapes_of(program.jaxpr.invars))


def scan_of(
    options: Mapping[str, Any], body: Callable[..., list[Any]], operands: Sequence[Any]
) -> list[Any]:
    """Runs a scan with these parameters and operands, but with another body."""
    fixed, carried = scan_sizes(options)

    def step(carry: list[Any], xs: list[Any]) -> tuple[list[Any], list[Any]]:
        results = body(*operands[:fixed], *carry, *xs)
        return results[:carried], results[carried:]

    first, over = [*operands[fixed : fixed + carried]], [*operands[fixed + carried :]]
    how = options["length"], options["reverse"], options.get("unroll", 1)
    carry, stacked = lax.scan(step, first, over, *how)
    return [*carry, *stacked]
