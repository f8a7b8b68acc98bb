"""Calls the host with whole arrays, which JAX cannot do by itself inside the `shard_map` over the workers.

A `jax.pure_callback`, as in the error checks of diffrax, runs on each device of a worker. `jax.debug.print`,
`jax.debug.callback` and `io_callback` run on its first device.
"""

from functools import cache, partial
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax
from jax.experimental import io_callback

from jaxdist.execution.rewrites.rewriter import Replacement, Rule
from jaxdist.jaxprs import Primitive
from jaxdist.jaxprs.editing import trace_equation
from jaxdist.worker import layout


@cache
def choose_rules() -> dict[Primitive, Rule]:
    """The rewrites of the primitives that call the host."""
    pure = trace_equation(lambda: jax.pure_callback(tuple, ())).primitive
    rules: dict[Primitive, Rule] = {pure: partial(_call_on_each_device, pure)}
    for call in (
        lambda: jax.debug.print(""),
        lambda: jax.debug.callback(print),
        lambda: io_callback(tuple, ()),
    ):
        primitive = trace_equation(call).primitive
        rules[primitive] = partial(_call_on_first_device, primitive)
    return rules


def _call_on_each_device(
    primitive: Primitive, params: dict[str, Any], *_: jax.ShapeDtypeStruct
) -> Replacement | None:
    if not jax.sharding.get_abstract_mesh().auto_axes:
        return None
    return layout.on_shards(partial(primitive.bind, **params), jax.P(), jax.P())


def _call_on_first_device(
    primitive: Primitive, params: dict[str, Any], *_: jax.ShapeDtypeStruct
) -> Replacement | None:
    if not jax.sharding.get_abstract_mesh().auto_axes:
        return None

    def call_if_first(number: jax.Array, operands: tuple[jax.Array, ...]) -> list[jax.Array]:
        zeros = [jnp.zeros(x.shape, x.dtype) for x in params.get("result_avals", ())]
        is_first = jnp.all(number == 0)
        results = lax.cond(is_first, lambda: primitive.bind(*operands, **params), lambda: zeros)
        return [x[None] for x in results]

    def call(*operands: jax.Array) -> list[jax.Array]:
        on_devices = layout.on_shards(call_if_first, (layout.along(0), jax.P()), layout.along(0))
        return [x[0] for x in on_devices(layout.device_numbers(), operands)]

    return call
