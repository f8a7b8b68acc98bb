"""Turns functions that differ only in their constants into one program, with these constants as an argument.

A jaxpr holds numbers such as a learning rate or a seed as literals. Two runs with other numbers therefore
have two programs, although all equations are the same. `trace` separates the equations from the constants.
Equal equations are then compiled once, and can be mapped over runs by `jax.vmap`.
"""

import hashlib
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist.jaxprs.constants import Program, split_constants
from jaxdist.run.sweeps import run_axis
from jaxdist.type_aliases import PyTree
from jaxdist.utils.keys import as_numpy


class Traced(NamedTuple):
    """A traced function.

    Attributes:
      text: equal for two functions if their programs differ at most in constants.
      program: the equations.
      constants: the constants, by their index.
      structure: the tree structure of the result.
    """

    text: str
    program: Program
    constants: tuple[Any, ...]
    structure: Any


def trace(function: Callable[..., PyTree], *args: PyTree) -> Traced:
    """Traces a function for these arguments, or for their shapes.

    Example:
      >>> halves, thirds = (trace(lambda x, by=by: {"y": x / by}, 1.0) for by in (2.0, 3.0))
      >>> halves.text == thirds.text
      True
      >>> function, constants = merge_traced([halves, thirds])
      >>> jax.vmap(function, (0, None))(constants, 6.0)["y"].tolist()
      [3.0, 2.0]
    """
    closed, shapes = jax.make_jaxpr(function, return_shape=True)(*args)
    constants: list[Any] = []
    lines: list[str] = []
    program = split_constants(closed, constants, lines)
    text = hashlib.sha256("\n".join(lines).encode()).hexdigest()
    return Traced(text, program, tuple(constants), jax.tree.structure(shapes))


def merge_traced(traced: Sequence[Traced]) -> tuple[Callable[..., PyTree], list[jax.Array]]:
    """Merges traced functions of the same `text` into one that takes their constants as an argument.

    Returns:
      `function(constants, *args)`, and the constants in which they differ: leaves `[functions, ...]`. Row `i`
      gives the function number `i`.
    """
    first = traced[0]
    assert all(other.text == first.text for other in traced), "the programs differ"
    columns = [*zip(*(each.constants for each in traced), strict=True)]
    differ = [i for i, column in enumerate(columns) if not _all_equal(column)]

    def function(constants: Sequence[Any], *args: PyTree) -> PyTree:
        values = [*first.constants]
        for place, value in zip(differ, constants, strict=True):
            values[place] = value
        results = first.program(values, *map(jnp.asarray, jax.tree.leaves(args)))
        return jax.tree.unflatten(first.structure, results)

    with jax.ensure_compile_time_eval():  # The caller may itself be traced.
        return function, [run_axis.stack(*columns[i]) for i in differ]


def compiled_once(functions: Sequence[Callable[..., PyTree]]) -> list[Callable[..., PyTree]]:
    """Jits functions so that those whose jaxprs differ only in constants share one compiled program.

    Args:
      functions: functions of pytrees of arrays. All are traced when one of them is called with new shapes.
    """
    known: dict[Any, list[tuple[Any, list[jax.Array]]]] = {}

    def call(place: int, *args: PyTree) -> PyTree:
        leaves, structure = jax.tree.flatten(args)
        shapes = structure, *((jnp.shape(x), jnp.result_type(x)) for x in leaves)
        if shapes not in known:
            known[shapes] = _jitted([trace(function, *args) for function in functions])
        jitted, constants = known[shapes][place]
        return jitted(constants, *args)

    return [lambda *args, place=place: call(place, *args) for place in range(len(functions))]


def _jitted(traced: Sequence[Traced]) -> list[tuple[Any, list[jax.Array]]]:
    """Returns a jitted function and its constants for each traced one.

    Functions with equal equations share the jitted function.
    """
    made = {}
    for text in {each.text for each in traced}:
        places = [i for i, each in enumerate(traced) if each.text == text]
        function, constants = merge_traced([traced[i] for i in places])
        jitted = jax.jit(function)
        with jax.ensure_compile_time_eval():  # The rows outlive the caller's trace.
            for row, place in enumerate(places):
                made[place] = jitted, [x[row] for x in constants]
    return [made[place] for place in range(len(traced))]


def _all_equal(column: Sequence[Any]) -> bool:
    first = column[0]
    return all(x is first or np.array_equal(as_numpy(x), as_numpy(first)) for x in column[1:])
