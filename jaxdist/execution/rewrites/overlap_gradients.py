"""Moves the sum over workers of a scan's stacked output into the scan, to overlap with the next iteration.

The backward pass of a scan over layers computes their gradients one after the other, and returns them
together. XLA overlaps nothing across the end of a loop, so sending the stacked gradients would wait for the
last layer, when nothing is left to compute. Sending each layer and stacking what arrives gives the same
result.

The result of an all-reduce is as large as its operand. It therefore moves only if the worker's own stacked
gradient is then needed no more. A test of whether that gradient is finite moves with it.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
from jax import lax
from jax.sharding import PartitionSpec, get_abstract_mesh

from jaxdist.jaxprs import Atom, JaxprEqn, get_array_type, jaxpr_as_fun, primitives
from jaxdist.jaxprs.editing import replace_equations, run_scan, trace_equation
from jaxdist.jaxprs.table import count_scan_operands
from jaxdist.jaxprs.traversal import is_literal, walk_equations

# The operations that give the same result on each layer as on the stack.
ELEMENTWISE = ("convert_element_type", "sharding_constraint", "is_finite")

# The equations that read each variable.
Readers = dict[Atom, list[JaxprEqn]]


class Reduction(NamedTuple):
    """A reduce-scatter, an all-reduce or a `reduce_and` of a result of a scan or of a jitted call.

    Attributes:
      result: the index of that result.
      steps: the elementwise equations that it passes before it is reduced.
      equation: the reduction; for a worker of several devices, it may be a `shard_map` of a collective.
      constraint: the sharding constraint on its result, if any. XLA may have to gather shards for it.
    """

    result: int
    steps: tuple[JaxprEqn, ...]
    equation: JaxprEqn
    constraint: JaxprEqn | None = None

    @property
    def kind(self) -> str:
        """The name of the primitive that reduces."""
        return _unwrap(self.equation).primitive.name

    def apply(self, results: Sequence[jax.Array], *, stacked: bool) -> jax.Array:
        """Reduces the result of the call or, if the results will be `stacked`, that of one iteration."""

        # One iteration lacks the first dimension of the stack.
        missing_dimensions = 1 if stacked else 0

        def get_spec(equation: JaxprEqn) -> PartitionSpec:
            return PartitionSpec(*_get_layout(equation)[missing_dimensions:])

        x = results[self.result]
        for step in self.steps:
            if step.primitive is lax.sharding_constraint_p:
                x = lax.with_sharding_constraint(x, get_spec(step))
            elif step.primitive is primitives.convert_element_type_p:
                x = lax.convert_element_type(x, get_array_type(step.outvars[0]).dtype)
            else:
                x = lax.is_finite(x)
        if self.kind == "reduce_and":
            return lax.reduce_and(x, range(x.ndim))

        collective = _unwrap(self.equation)
        params = dict(collective.params)
        if self.kind == "reduce_scatter":
            params["scatter_dimension"] -= missing_dimensions
        send = partial(collective.primitive.bind, **params)
        if collective is self.equation:
            return send(x)

        spec = get_spec(self.equation)
        axes = {*get_abstract_mesh().auto_axes}
        send_shards = jax.shard_map(
            send, axis_names=axes, in_specs=spec, out_specs=spec, check_vma=False
        )
        x = send_shards(x)
        if self.constraint is None:
            return x
        return lax.with_sharding_constraint(x, get_spec(self.constraint))


def hoist_reductions(equations: Sequence[JaxprEqn], *, all_reduce: bool) -> list[JaxprEqn]:
    """The equations of a program, with each sum over workers inside the scan that computes its operand.

    Args:
      equations: those of one jaxpr.
      all_reduce: whether all-reduces move too, and not only reduce-scatters.
    """
    collectives = {"reduce_scatter", "psum"} if all_reduce else {"reduce_scatter"}
    if not any(_unwrap(x).primitive.name in collectives for x in equations):
        return [*equations]

    readers = defaultdict(list)
    for equation in equations:
        for operand in equation.invars:
            if not is_literal(operand):
                readers[operand].append(equation)

    moved = set()
    result = []
    for equation in equations:
        if id(equation) in moved:
            continue
        reductions = _choose_reductions(equation, readers, all_reduce=all_reduce)
        if reductions:
            moved.update(id(x.equation) for x in reductions)
            equation = _append_reductions(equation, reductions, all_reduce=all_reduce)
        result.append(equation)
    return result


def _choose_reductions(
    producer: JaxprEqn, readers: Readers, *, all_reduce: bool
) -> list[Reduction]:
    """The reductions that move into an equation."""
    if producer.primitive not in (primitives.scan_p, primitives.jit_p):
        return []

    chosen = []
    for index, variable in enumerate(producer.outvars):
        uses = [Reduction(index, *path) for path in _follow_readers(variable, readers, ())]
        movable = [x for x in uses if _can_move(producer, x)]
        is_sent = any(x.kind != "reduce_and" for x in movable)
        if all_reduce and is_sent and len(movable) == len(uses):
            chosen += [_add_constraint(x, readers) for x in movable]
        else:
            chosen += [x for x in movable if x.kind == "reduce_scatter"]
    return chosen


def _add_constraint(reduction: Reduction, readers: Readers) -> Reduction:
    """Notes the constraint by which `layout.send_in_shares` gathers a sum, so that this overlaps too."""
    for reader in readers.get(reduction.equation.outvars[0], ()):
        if reader.primitive is lax.sharding_constraint_p and not _splits_stack(reader):
            return reduction._replace(constraint=reader)
    return reduction


def _follow_readers(
    variable: Atom, readers: Readers, steps: tuple[JaxprEqn, ...]
) -> Iterator[tuple[tuple[JaxprEqn, ...], JaxprEqn]]:
    """Yields each equation that reads a variable after any elementwise steps, behind those steps."""
    for reader in readers.get(variable, ()):
        if reader.primitive.name in ELEMENTWISE:
            yield from _follow_readers(reader.outvars[0], readers, (*steps, reader))
        else:
            yield steps, reader


def _unwrap(equation: JaxprEqn) -> JaxprEqn:
    """The only equation in a `shard_map` of `layout.shard_by_shard`; any other equation itself."""
    if equation.primitive.name != "shard_map" or len(equation.invars) != 1:
        return equation
    params = equation.params
    first, *others = list(walk_equations(params["jaxpr"], None)) or [equation]
    axes = first.params.get("axis_name", first.params.get("axes"))
    is_between_workers = axes == get_abstract_mesh().manual_axes
    is_plain = not others and params["in_specs"] == params["out_specs"]
    return first if is_between_workers and is_plain else equation


def _get_layout(equation: JaxprEqn) -> tuple[Any, ...]:
    """The mesh axes that an equation demands for the dimensions of its operand, if any."""
    if equation.primitive is lax.sharding_constraint_p:
        return (*equation.params["sharding"].spec,)
    return (*equation.params.get("in_specs", [()])[0],)


def _splits_stack(equation: JaxprEqn) -> bool:
    return any(_get_layout(equation)[:1])


def _can_move(producer: JaxprEqn, reduction: Reduction) -> bool:
    """Whether an equation is a reduction that can move into a jitted call, or into a scan."""
    params = _unwrap(reduction.equation).params
    if reduction.kind == "psum":
        is_supported = all(isinstance(axis, str) for axis in params["axes"])
    elif reduction.kind == "reduce_and":
        is_supported = get_array_type(reduction.equation.outvars[0]).ndim == 0
    else:
        is_supported = reduction.kind == "reduce_scatter"
    if not is_supported or producer.primitive is primitives.jit_p:
        return is_supported

    _, carried = count_scan_operands(producer.params)
    is_stack_split = any(map(_splits_stack, (*reduction.steps, reduction.equation)))
    scatters_stack = params.get("scatter_dimension") == 0
    return reduction.result >= carried and not is_stack_split and not scatters_stack


def _append_reductions(
    producer: JaxprEqn, reductions: Sequence[Reduction], *, all_reduce: bool
) -> JaxprEqn:
    """A scan or a jitted call that also returns the reductions of some of its results."""
    is_scan = producer.primitive is primitives.scan_p

    def body(*args: jax.Array) -> list[jax.Array]:
        results = jaxpr_as_fun(producer.params["jaxpr"])(*args)
        return [*results, *(x.apply(results, stacked=is_scan) for x in reductions)]

    def call(*operands: jax.Array) -> list[jax.Array]:
        if not is_scan:
            inner = jax.make_jaxpr(body)(*operands)
            hoist = partial(hoist_reductions, all_reduce=all_reduce)
            return jaxpr_as_fun(replace_equations(inner, hoist))(*operands)

        results = run_scan(producer.params, body, operands)
        for index, reduction in enumerate(reductions, start=len(producer.outvars)):
            if reduction.kind == "reduce_and":
                results[index] = lax.reduce_and(results[index], (0,))
        return results

    new_equation = trace_equation(jax.jit(call), *(x.aval for x in producer.invars))
    reduced = [x.equation.outvars[0] for x in reductions]
    return new_equation.replace(invars=producer.invars, outvars=[*producer.outvars, *reduced])
