"""Slices, inlines and rebuilds jaxprs, in a way that works from JAX 0.10.2 to 0.12."""

from collections.abc import Callable, Mapping, Sequence
from itertools import compress
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.extend.core import ClosedJaxpr, Literal, jaxpr_as_fun

from jaxdist import compat

# JAX 0.12 has `eval_jaxpr` in place of `closed_call`.
CALLS = ("jit", "closed_call", "eval_jaxpr", "custom_jvp_call", "custom_vjp_call", "remat2")
CALLED = ("jaxpr", "call_jaxpr")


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


def pruned(program: ClosedJaxpr, wanted: Sequence[bool]) -> tuple[ClosedJaxpr, list[bool]]:
    """Dead code elimination: a jaxpr with only the wanted results, and which arguments it still takes.

    >>> program = jax.make_jaxpr(lambda x, y: (2 * x, x * y))(1.0, 2.0)
    >>> smaller, needed = pruned(program, [True, False])
    >>> len(program.eqns), len(smaller.eqns), needed
    (2, 1, [True, False])
    """
    dce = compat.dce_jaxpr() or _simple_dce
    jaxpr, needed = dce(program.jaxpr, [*wanted])
    return ClosedJaxpr(jaxpr, program.consts), needed


def _simple_dce(jaxpr: Any, wanted: Sequence[bool]) -> tuple[Any, list[bool]]:
    """Dead code elimination that looks inside of `jax.jit`, and keeps or drops other equations whole."""
    results = [*compress(jaxpr.outvars, wanted)]
    live, kept = {x for x in results if not isinstance(x, Literal)}, []
    for equation in reversed(jaxpr.eqns):
        if equation.effects or live.intersection(equation.outvars):
            if equation.primitive.name == "jit":
                equation = _pruned_jit(equation, [x in live for x in equation.outvars])
            kept.append(equation)
            live.update(x for x in equation.invars if not isinstance(x, Literal))
    needed = [x in live for x in jaxpr.invars]
    smaller = jaxpr.replace(
        invars=[*compress(jaxpr.invars, needed)],
        outvars=results,
        eqns=kept[::-1],
        debug_info=jaxpr.debug_info.with_unknown_names(),
    )
    return smaller, needed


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
    places, names = (
        {x: i for i, x in enumerate(jaxpr.invars)},
        jaxpr.debug_info.with_unknown_names(),
    )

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
        some = jaxpr.replace(
            invars=[jaxpr.invars[i] for i in sorted(read)],
            outvars=ends,
            eqns=[jaxpr.eqns[i] for i in sorted(needed)],
            debug_info=names,
        )
        smaller, used = pruned(ClosedJaxpr(some, program.consts), [True] * len(ends))
        return Cut(smaller, [*compress(sorted(read), used)])

    return cut


def called(equation: Any) -> ClosedJaxpr:
    """The jaxpr that an equation calls; its primitive must be one of `CALLS`."""
    inside = next(equation.params[param] for param in CALLED if param in equation.params)
    return inside if isinstance(inside, ClosedJaxpr) else ClosedJaxpr(inside, ())


def inlined(program: ClosedJaxpr, is_chosen: Callable[[Any], bool]) -> ClosedJaxpr:
    """Inlines all calls of a jaxpr, and deduplicates equal operations on scalars.

    Conditionals for which `is_chosen(equation)` is true compute all their branches, and select the results.
    """
    done: dict[tuple[Any, ...], Any] = {}

    def run(program: ClosedJaxpr, *arguments: Any) -> list[Any]:
        jaxpr = program.jaxpr
        values = dict(
            zip([*jaxpr.constvars, *jaxpr.invars], [*program.consts, *arguments], strict=True)
        )

        def read(atoms: Sequence[Any]) -> list[Any]:
            return [x.val if isinstance(x, Literal) else values[x] for x in atoms]

        for equation in jaxpr.eqns:
            values |= zip(equation.outvars, apply(equation, read(equation.invars)), strict=True)
        return read(jaxpr.outvars)

    def apply(equation: Any, operands: list[Any]) -> Sequence[Any]:
        primitive, params = equation.primitive, equation.params
        # `execution/rewrites/newton_schulz.py` finds the iterations of Muon by the name of their call.
        if primitive.name in CALLS and params.get("name") != "newton_schulz":
            return run(called(equation), *operands)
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

    shapes = [
        jax.ShapeDtypeStruct(x.shape, x.dtype, weak_type=x.weak_type) for x in program.in_avals
    ]
    return jax.make_jaxpr(lambda *arguments: run(program, *arguments))(*shapes)


def scan_sizes(options: Mapping[str, Any]) -> tuple[int, int]:
    """The numbers of constant and of carried operands, from the parameters of a scan."""
    if "num_carry" in options:
        return options["num_consts"], options["num_carry"]
    fixed, carried, _ = options["ft_in"].unpack()  # since JAX 0.11
    return len(fixed), len(carried)


def scan_of(
    options: Mapping[str, Any], body: Callable[..., list[Any]], operands: Sequence[Any]
) -> list[Any]:
    """Runs a scan with these parameters and operands, but with another body."""
    fixed, carried = scan_sizes(options)

    def step(carry: list[Any], xs: list[Any]) -> tuple[list[Any], list[Any]]:
        results = body(*operands[:fixed], *carry, *xs)
        return results[:carried], results[carried:]

    carry, stacked = lax.scan(
        step,
        [*operands[fixed : fixed + carried]],
        [*operands[fixed + carried :]],
        length=options["length"],
        reverse=options["reverse"],
        unroll=options["unroll"],
    )
    return [*carry, *stacked]
