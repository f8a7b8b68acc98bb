"""Compares functions by what they compute, so that a lambda defined in a loop compiles once.

`jax.jit` compiles again for every new function object. Here a function compares equal to functions with the
same jaxpr and the same constants. For an MLP of six layers that trace takes 3 ms, and compiling it 120 ms.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import jax
import numpy as np

from jaxdist.execution.loss.model_calls import on_split_model
from jaxdist.execution.sharding.worker_axes import WorkerAxes
from jaxdist.jaxprs.traversal import walk_constants


@dataclass(frozen=True)
class SameFunction:
    """A function that compares equal to functions that compute the same.

    Attributes:
      key: the value that is compared.
      function: the function to call.
      constants: the arrays that the function reads. Their addresses in `key` are valid while they exist.
    """

    key: Any
    function: Callable[..., Any] = field(compare=False)
    constants: tuple[Any, ...] = field(compare=False, repr=False)

    def __call__(self, *arguments: Any) -> Any:
        """Calls the function."""
        return self.function(*arguments)


def as_static_function(
    function: Callable[..., Any], *args: Any, axes: WorkerAxes | None = None
) -> SameFunction:
    """Wraps a function as a static argument of `jax.jit`, which then compiles once for equal functions.

    Args:
      function: a function of pytrees of arrays.
      args: its arguments, or their shapes.
      axes: if given, the function takes a model, and the first argument is the split model; see
        `on_split_model`.

    >>> halves = [as_static_function(lambda x: x / 2, 1.0) for _ in range(2)]
    >>> halves[0] == halves[1], halves[0] == as_static_function(lambda x: x / 3, 1.0)
    (True, False)
    >>> by = [2.0]
    >>> before = as_static_function(lambda x: x / by[0], 1.0)
    >>> by[0] = 3.0
    >>> before == as_static_function(lambda x: x / by[0], 1.0)
    False
    """
    args = jax.tree.map(_without_explicit_type, args)
    if axes:
        function = on_split_model(function, axes)

    # A new lambda each time, because JAX caches traces by function.
    traced, shapes = jax.make_jaxpr(lambda *args: function(*args), return_shape=True)(*args)
    # The text of a jaxpr omits the values of its constants.
    constants = tuple(walk_constants(traced))
    key = str(traced), jax.tree.structure(shapes), tuple(map(_constant_key, constants))
    return SameFunction(key, function, constants)


def _without_explicit_type(x: Any) -> Any:
    is_typed = isinstance(x, jax.Array) and jax.typeof(x).sharding.mesh.explicit_axes
    return jax.ShapeDtypeStruct(x.shape, x.dtype) if is_typed else x


def _constant_key(x: Any) -> Any:
    """The identity of a JAX array, which is immutable; the content of any other constant."""
    if isinstance(x, jax.Array):
        return id(x)
    array = np.asarray(x)
    return array.dtype, array.shape, array.tobytes()
