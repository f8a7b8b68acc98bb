"""Lets a kernel run under `jax.vmap` by folding the mapped axis into its batch axis."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax.custom_batching import custom_vmap
from jax.tree_util import Partial


def fold_vmap(kernel: Callable[..., jax.Array]) -> Callable[..., jax.Array]:
    """Wraps a kernel so that neither it nor its gradient is ever batched by JAX.

    Args:
      kernel: a function of independent rows. Its arguments, its result and the residuals of its gradient have
        the rows as their first axis; `jax.checkpoint` can remove other residuals.

    Example:
      >>> times_rows = fold_vmap(lambda x: len(x) * x)
      >>> jax.vmap(times_rows)(jnp.ones((2, 3), int)).tolist()
      [[6, 6, 6], [6, 6, 6]]
    """

    def linearized(*arrays: jax.Array) -> tuple[jax.Array, list[Any], Partial]:
        """The result, the residuals, and a function that makes the pullback from arguments and residuals."""
        result, pullback = jax.vjp(kernel, *arrays)
        leaves, structure = jax.tree.flatten(pullback)
        # The arguments are saved anyway, and would be held twice.
        saved = [x for x in leaves if not any(x is given for given in arrays)]
        places = [[*map(id, (*arrays, *saved))].index(id(x)) for x in leaves]
        return result, saved, Partial(lambda *kept: structure.unflatten([kept[i] for i in places]))

    def gradients(arrays: tuple[jax.Array, ...], saved: list[Any], cotangent: jax.Array) -> Any:
        # The pullback depends on the number of rows, so it is traced again.
        *_, pullback_of = jax.eval_shape(linearized, *arrays)
        results = pullback_of(*arrays, *saved)(cotangent)
        return tuple(None if x.dtype == jax.dtypes.float0 else x for x in results)

    def forward(*arrays: jax.Array) -> Any:
        result, saved = fold_forward(lambda *rows: linearized(*rows)[:2])(*arrays)
        return result, (arrays, saved)

    # `custom_vmap` has no reverse mode, so each pass gets its own.
    folded = jax.custom_vjp(lambda *arrays: fold_forward(kernel)(*arrays))
    folded.defvjp(forward, lambda kept, cotangent: fold_forward(gradients)(*kept, cotangent))
    return folded


def fold_forward(function: Callable[..., Any]) -> Callable[..., Any]:
    """Like `fold_vmap`, for a function of pytrees whose gradient is not needed."""
    folding = custom_vmap(lambda *args: function(*args))

    @folding.def_vmap
    def _(size: int, batched: list[Any], *args: Any) -> Any:
        def fold(x: jax.Array, is_batched: bool) -> jax.Array:
            return jax.lax.collapse(
                x if is_batched else jnp.broadcast_to(x, (size, *x.shape)), 0, 2
            )

        results = folding(*jax.tree.map(fold, args, tuple(batched)))
        unfolded = jax.tree.map(lambda x: x.reshape(size, len(x) // size, *x.shape[1:]), results)
        return unfolded, jax.tree.map(lambda _: True, results)

    return folding
