"""Takes traced programs apart and builds them again, alike in JAX 0.10.2 and 0.12."""

from collections.abc import Callable, Mapping, Sequence
from itertools import compress
from typing import Any

from jax import lax
from jax.extend.core import ClosedJaxpr, Literal

from jaxdist import compat


def pruned(program: ClosedJaxpr, wanted: Sequence[bool]) -> tuple[ClosedJaxpr, list[bool]]:
    """A program with these results, and which arguments it still takes.

    >>> import jax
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
    """A program, closed or not, whose equations are `change(equations)`."""
    inner = getattr(program, "jaxpr", program)
    if inner is not program:  # before JAX 0.11, a closed one
        return program.replace(jaxpr=with_equations(inner, change))
    return program.replace(eqns=change(program.eqns))


def scan_sizes(options: Mapping[str, Any]) -> tuple[int, int]:
    """The numbers of constant and of carried operands, from the parameters of a scan."""
    if "num_carry" in options:
        return options["num_consts"], options["num_carry"]
    fixed, carried, _ = options["ft_in"].unpack()  # since JAX 0.11
    return len(fixed), len(carried)


def scan_of(
    options: Mapping[str, Any], body: Callable[..., list[Any]], operands: Sequence[Any]
) -> list[Any]:
    """The results of the scan with these parameters and operands, but another body."""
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
