"""Moves the reduce-scatter of a scan's stacked output into the scan, to overlap with the next iteration.

The backward pass of a scan over layers computes their gradients one after the other, and returns them
together. XLA overlaps nothing across the end of a loop, so sending the stacked gradients would wait for the
last layer, when nothing is left to compute. Scattering each layer and stacking the shards gives the same
result.
"""

from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
from jax import lax
from jax.sharding import PartitionSpec, get_abstract_mesh

from jaxdist.jaxprs import Literal, jaxpr_as_fun, primitives
from jaxdist.jaxprs.editing import equation_of, scan_of, with_equations
from jaxdist.jaxprs.table import scan_sizes
from jaxdist.jaxprs.traversal import equations


class Message(NamedTuple):
    """The reduce-scatter of a result of a scan or of a jitted call.

    Attributes:
      result: the index of that result.
      steps: the casts and sharding constraints that it passes before it is sent.
      scatter: the equation: a reduce-scatter or, for a worker of several devices, a `shard_map` of one.
    """

    result: int
    steps: tuple[Any, ...]
    scatter: Any

    def of(self, results: Sequence[jax.Array], *, stacked: bool) -> jax.Array:
        """The shard, from the results of the call or, if they will be `stacked`, of one iteration."""

        def spec(equation: Any) -> PartitionSpec:
            return PartitionSpec(*_layout(equation)[int(stacked) :])

        x, scatter = results[self.result], _unwrapped(self.scatter)
        for step in self.steps:
            if step.primitive is primitives.convert_element_type_p:
                x = lax.convert_element_type(x, step.outvars[0].aval.dtype)
            else:
                x = lax.with_sharding_constraint(x, spec(step))
        axis = scatter.params["scatter_dimension"] - stacked
        send = partial(scatter.primitive.bind, **{**scatter.params, "scatter_dimension": axis})
        if scatter is self.scatter:
            return send(x)
        where, axes = spec(self.scatter), {*get_abstract_mesh().auto_axes}
        return jax.shard_map(
            send, axis_names=axes, in_specs=where, out_specs=where, check_vma=False
        )(x)


def hoist_reduce_scatters(equations: Sequence[Any]) -> list[Any]:
    """The equations of a program, with each reduce-scatter inside the scan that computes its operand."""
    scatters = [x for x in equations if _unwrapped(x).primitive.name == "reduce_scatter"]
    if not scatters:
        return [*equations]
    producers = {result: equation for equation in equations for result in equation.outvars}
    messages: dict[int, list[Message]] = {}
    for scatter in scatters:
        x, steps = scatter.invars[0], ()
        while _is_made_by(
            x, producers, primitives.convert_element_type_p, lax.sharding_constraint_p
        ):
            x, steps = producers[x].invars[0], (producers[x], *steps)
        if _is_made_by(x, producers, primitives.scan_p, primitives.jit_p):
            message = Message(producers[x].outvars.index(x), steps, scatter)
            if _can_send(producers[x], message):
                messages.setdefault(id(producers[x]), []).append(message)
    moved = {id(message.scatter) for some in messages.values() for message in some}
    return [
        _with_scatters(x, messages[id(x)]) if id(x) in messages else x
        for x in equations
        if id(x) not in moved
    ]


def _unwrapped(equation: Any) -> Any:
    """The only equation in a `shard_map` of `layout.shard_by_shard`; any other equation itself."""
    if equation.primitive.name != "shard_map" or len(equation.invars) != 1:
        return equation
    options = equation.params
    first, *others = [*equations(options["jaxpr"], None)] or [equation]
    is_between_workers = first.params.get("axis_name") == get_abstract_mesh().manual_axes
    is_plain = not others and options["in_specs"] == options["out_specs"]
    return first if is_between_workers and is_plain else equation


def _layout(equation: Any) -> tuple[Any, ...]:
    """The mesh axes that an equation demands for the dimensions of its operand, if any."""
    if equation.primitive is lax.sharding_constraint_p:
        return (*equation.params["sharding"].spec,)
    return (*equation.params.get("in_specs", [()])[0],)


def _is_made_by(x: Any, producers: dict[Any, Any], *kinds: Any) -> bool:
    return not isinstance(x, Literal) and x in producers and producers[x].primitive in kinds


def _can_send(equation: Any, message: Message) -> bool:
    """Whether the scatter can move into a jitted call (always) or a scan (if it splits no stacked axis)."""
    if equation.primitive is primitives.jit_p:
        return True
    _, carried = scan_sizes(equation.params)
    is_split = any(any(_layout(x)[:1]) for x in (*message.steps, message.scatter))
    axis = _unwrapped(message.scatter).params["scatter_dimension"]
    return message.result >= carried and axis > 0 and not is_split


def _with_scatters(equation: Any, messages: Sequence[Message]) -> Any:
    """A scan or a jitted call that also returns the shards of some of its results."""
    is_scan = equation.primitive is primitives.scan_p

    def body(*args: jax.Array) -> list[jax.Array]:
        results = jaxpr_as_fun(equation.params["jaxpr"])(*args)
        return [*results, *(message.of(results, stacked=is_scan) for message in messages)]

    def call(*operands: jax.Array) -> list[jax.Array]:
        if is_scan:
            return scan_of(equation.params, body, operands)
        inner = jax.make_jaxpr(body)(*operands)
        return jaxpr_as_fun(with_equations(inner, hoist_reduce_scatters))(*operands)

    made = equation_of(jax.jit(call), *(x.aval for x in equation.invars))
    shards = [message.scatter.outvars[0] for message in messages]
    return made.replace(invars=equation.invars, outvars=[*equation.outvars, *shards])
