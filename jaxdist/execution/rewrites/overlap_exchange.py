"""Pairs each phase of an exchange that does not depend on the gradient with one loop of that gradient.

XLA's scheduler for GPUs takes a loop to cost no time. It therefore hides a message behind the optimizer's
update, and not behind the far longer scans over layers. Here an optimization barrier makes the collectives
of a phase end together with a scan, so that the scan is what hides them.

A compressed mean has two phases, an all-to-all and then an all-gather. They get the forward and the backward
pass. The results stay the same, because only the order of independent equations changes.
"""

import heapq
from collections.abc import Iterator, Sequence
from graphlib import TopologicalSorter

import jax.numpy as jnp
from jax import lax
from jax.core import ShapedArray

from jaxdist.jaxprs import JaxprEqn, Literal, Var, get_array_type, jaxpr_flops
from jaxdist.jaxprs.editing import trace_equation
from jaxdist.jaxprs.traversal import list_nested_jaxprs, walk_equations

COLLECTIVES = {"psum", "reduce_scatter", "all_to_all", "all_gather", "ppermute"}


def pair_with_loops(block: Sequence[JaxprEqn]) -> list[JaxprEqn]:
    """The equations of one jaxpr, with a barrier after each phase of its exchange and the loop for it."""
    if not any(map(_is_collective, block)) or any(map(_uses_reference, block)):
        return [*block]

    phases, loops = _find_phases_and_loops(block)
    if not phases:
        return [*block]

    # If there are fewer loops than phases, XLA places the last phases.
    loops.sort(key=lambda index: jaxpr_flops.count_equation_flops(block[index]), reverse=True)
    longest_loops = sorted(loops[: len(phases)])
    used = {x for equation in block for x in _get_operands(equation)}

    result = [*block]
    for phase, loop in zip(phases, longest_loops, strict=False):
        messages = [x for index in phase for x in block[index].outvars]
        # A barrier would keep a result alive that nothing reads.
        computed = [x for x in block[loop].outvars if x in used and _is_floating(x)]
        tied = [*messages, *computed]

        barrier = trace_equation(lax.optimization_barrier, [x.aval for x in tied])
        new_names = dict(zip(tied, barrier.invars, strict=True))
        for index in (*phase, loop):
            outvars = [new_names.get(x, x) for x in block[index].outvars]
            result[index] = block[index].replace(outvars=outvars)
        result.append(barrier.replace(outvars=tied))
    return [*_sort_topologically(result)]


def _find_phases_and_loops(block: Sequence[JaxprEqn]) -> tuple[list[list[int]], list[int]]:
    """The indices of the collectives that wait for no loop, and of the loops that wait for none of these.

    The collectives of one phase have the same number of others before them.
    """
    phases: dict[int, list[int]] = {}
    loops = []
    after_loop = set()
    earlier_phases: dict[Var, int] = {}
    for index, equation in enumerate(block):
        operands = _get_operands(equation)
        phase = max((earlier_phases.get(x, 0) for x in operands), default=0)
        is_loop = _is_loop_of_products(equation)
        if is_loop and phase == 0:
            loops.append(index)

        if is_loop or not after_loop.isdisjoint(operands):
            after_loop.update(equation.outvars)
        elif _is_collective(equation):
            phases.setdefault(phase, []).append(index)
            phase += 1
        earlier_phases |= dict.fromkeys(equation.outvars, phase)
    return [*phases.values()], loops


def _sort_topologically(block: Sequence[JaxprEqn]) -> Iterator[JaxprEqn]:
    """Yields the equations in their order, except that each waits for its operands."""
    producers = {x: index for index, equation in enumerate(block) for x in equation.outvars}
    sorter: TopologicalSorter[int] = TopologicalSorter()
    for index, equation in enumerate(block):
        sorter.add(index, *(producers[x] for x in _get_operands(equation) if x in producers))
    sorter.prepare()

    ready: list[int] = []
    while sorter.is_active():
        for index in sorter.get_ready():
            heapq.heappush(ready, index)
        first = heapq.heappop(ready)
        yield block[first]
        sorter.done(first)


def _is_collective(equation: JaxprEqn) -> bool:
    """Whether an equation is a collective, or the `shard_map` that calls one shard by shard."""
    if equation.primitive.name == "shard_map":
        return not COLLECTIVES.isdisjoint(_list_primitives(equation))
    return equation.primitive.name in COLLECTIVES


def _is_loop_of_products(equation: JaxprEqn) -> bool:
    """Whether an equation is or calls a scan, and has matrix products or convolutions."""
    return "scan" in _list_primitives(equation) and jaxpr_flops.count_equation_flops(equation) > 0


def _list_primitives(equation: JaxprEqn) -> set[str]:
    inner_equations = (x for body in list_nested_jaxprs(equation) for x in walk_equations(body))
    return {x.primitive.name for x in (equation, *inner_equations)}


def _uses_reference(equation: JaxprEqn) -> bool:
    """Whether an equation may read or write a `jax.Ref`, whose order the operands do not show."""
    return not all(isinstance(x.aval, ShapedArray) for x in equation.invars)


def _is_floating(variable: Var) -> bool:
    return jnp.issubdtype(get_array_type(variable).dtype, jnp.floating)


def _get_operands(equation: JaxprEqn) -> list[Var]:
    return [x for x in equation.invars if not isinstance(x, Literal)]
