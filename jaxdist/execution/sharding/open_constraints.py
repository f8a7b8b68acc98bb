"""Keeps JAX from lowering a sharding constraint that says nothing after each operation of a worker.

JAX leaves these constraints out if all axes of a mesh are automatic, or if all are manual. Inside a worker
only the axis of the workers is manual, so they double the size of the program, which XLA then needs half as
long again to compile.
"""

import functools
from collections.abc import Callable
from typing import Any

from jaxdist.utils import compat, patches
from jaxdist.worker import AXIS


@functools.cache
def omit_open_constraints() -> None:
    """Changes how the operations inside a worker are lowered, until this process ends.

    The patch cannot be limited to a block, because all processes must lower the same program, also in their
    other threads and in the user's own `jax.jit`.
    """
    module = compat.lowering()
    if module is not None:
        patches.keep_until_exit(
            patches.replaced(module, "lower_with_sharding_in_types", _constrain_if_typed)
        )


@patches.wrapper
def _constrain_if_typed(
    constrain: Callable[..., Any], context: Any, value: Any, kind: Any, *args: Any, **options: Any
) -> Any:
    sharding = getattr(kind, "sharding", None)  # A token has none.
    if sharding and AXIS in sharding.mesh.manual_axes and not sharding.mesh.explicit_axes:
        return value
    return constrain(context, value, kind, *args, **options)
