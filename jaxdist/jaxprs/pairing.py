"""Pairs the equations of two traces of one function, which were made for different shapes."""

from collections import defaultdict
from collections.abc import Hashable, Sequence
from typing import NamedTuple

from jax.extend import source_info_util

from jaxdist.jaxprs import Jaxpr, JaxprEqn
from jaxdist.jaxprs.table import REARRANGEMENTS, get_primitive_name

# The name of a call that takes the place of another equation begins with this; see `shrinking.py`.
STAND_IN = "stand-in for "


class Partner(NamedTuple):
    """The equation of the other trace that comes from the same code.

    Attributes:
      equation: that equation.
      position: its index; None if the code has run more often in one trace, as a loop in Python may.
    """

    equation: JaxprEqn
    position: int | None


def pair_equations(program: Jaxpr, other: Jaxpr | None) -> list[tuple[JaxprEqn, Partner | None]]:
    """Each equation of a jaxpr with its partner in the other one, if it has any.

    JAX leaves out broadcasts and reshapes that change nothing, so these may be in one trace only. If the
    traces differ in more, the lines of code decide.

    >>> import jax, jax.numpy as jnp
    >>> function = lambda x: jnp.broadcast_to(x[:1], x.shape).sum()
    >>> long, short = (jax.make_jaxpr(function)(jnp.ones(n)) for n in (4, 1))
    >>> [x and x.position for _, x in pair_equations(long, short)]
    [None, None, 0]
    """
    equations = program.eqns
    others = [] if other is None else other.eqns
    is_alike = _list_operations(equations) == _list_operations(others)
    make_keys = _number_by_order if is_alike else _name_by_line
    positions = defaultdict(list)
    for position, key in enumerate(make_keys(others)):
        positions[key].append(position)
    groups = defaultdict(list)
    for position, key in enumerate(make_keys(equations)):
        groups[key].append(position)

    partners: list[Partner | None] = [None] * len(equations)
    for key, group in groups.items():
        candidates = positions[key]
        for number, position in enumerate(group if candidates else ()):
            if len(candidates) == len(group):
                partners[position] = Partner(others[candidates[number]], candidates[number])
            else:
                partners[position] = Partner(others[candidates[0]], None)
    return [*zip(equations, partners, strict=True)]


def is_stand_in(equation: JaxprEqn) -> bool:
    """Whether an equation only takes the place of another one."""
    return str(equation.params.get("name")).startswith(STAND_IN)


def name_operation(equation: JaxprEqn) -> str:
    """The names of an equation's primitive and of the function that it calls, which a stand-in keeps."""
    name = equation.params.get("name")
    if is_stand_in(equation):
        return str(name).removeprefix(STAND_IN)
    primitive = get_primitive_name(equation)
    return primitive if name is None else f"{primitive} {name}"


def _describe(equation: JaxprEqn) -> tuple[Hashable, ...]:
    return name_operation(equation), len(equation.invars), len(equation.outvars)


def _list_operations(equations: Sequence[JaxprEqn]) -> list[Hashable]:
    return [_describe(x) for x in equations if name_operation(x) not in REARRANGEMENTS]


def _number_by_order(equations: Sequence[JaxprEqn]) -> list[Hashable]:
    keys: list[Hashable] = []
    operations = 0
    for equation in equations:
        keys.append((operations, _describe(equation)))
        operations += name_operation(equation) not in REARRANGEMENTS
    return keys


def _name_by_line(equations: Sequence[JaxprEqn]) -> list[Hashable]:
    return [(source_info_util.summarize(x.source_info), _describe(x)) for x in equations]
