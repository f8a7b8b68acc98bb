"""Reads and edits jaxprs. No other package imports `jax.extend` or has a traversal of its own."""

from typing import cast

from jax.core import ShapedArray
from jax.extend.core import Jaxpr as Jaxpr
from jax.extend.core import JaxprEqn as JaxprEqn
from jax.extend.core import Literal as Literal
from jax.extend.core import Primitive as Primitive
from jax.extend.core import Var as Var
from jax.extend.core import jaxpr_as_fun as jaxpr_as_fun
from jax.extend.core import primitives as primitives

# An operand of an equation, or a result of a jaxpr.
Atom = Var | Literal


def get_array_type(atom: Atom) -> ShapedArray:
    """The abstract value of a variable or a literal that is known to be an array."""
    return cast(ShapedArray, atom.aval)


def list_input_types(program: Jaxpr) -> list[ShapedArray]:
    """The abstract values of the arguments of a jaxpr that takes only arrays."""
    return cast(list[ShapedArray], program.in_avals)


def list_output_types(program: Jaxpr) -> list[ShapedArray]:
    """The abstract values of the results of a jaxpr that returns only arrays."""
    return cast(list[ShapedArray], program.out_avals)
