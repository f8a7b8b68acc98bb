"""Applies rewrites to the jaxpr of a function, also inside its loops, branches and calls.

A rule replaces one equation, and sees only its parameters and the types of its operands. A pass sees all
equations of a jaxpr. `xla_rewrites` chooses the rules of a step.
"""

import warnings
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import jax

from jaxdist.execution.rewrites import newton_schulz
from jaxdist.execution.rewrites.overlap_gradients import hoist_reductions
from jaxdist.jaxprs import Jaxpr, JaxprEqn, Primitive, get_array_type, jaxpr_as_fun
from jaxdist.jaxprs.editing import list_shapes, replace_equations, trace_equation
from jaxdist.jaxprs.table import CALLS, CONTROL_FLOW, find_hidden_body, get_primitive_name
from jaxdist.jaxprs.traversal import call_flat, is_jaxpr, walk_equations
from jaxdist.type_aliases import PyTree

# A function of the operands of an equation, which computes its results in another way.
Replacement = Callable[..., Any]
# `rule(params, *operands)` gets the operands as shapes. It returns None to keep the equation.
Rule = Callable[..., Replacement | None]
Rules = Mapping[Primitive, Rule]
# A pass replaces equations of one jaxpr, where the choice depends on their neighbors.
Pass = Callable[[Sequence[JaxprEqn]], list[JaxprEqn]]

HIDDEN = (
    "jaxdist cannot rewrite the operations inside an upgraded primitive of JAX, so they may be slower or "
    "round differently; switch off jax_custom_vjp3, jax_custom_jvp3 and jax_scan3"
)


def apply_rewrites(
    function: Callable[..., PyTree],
    rules: Rules,
    *,
    passes: Sequence[Pass] = (),
    sums_by_layer: bool = False,
) -> Callable[..., PyTree]:
    """Returns a function whose jaxpr has gone through the passes, and then through the rules.

    With `sums_by_layer`, all-reduces move into the scans that compute their operands.

    >>> import jax.numpy as jnp
    >>> from jaxdist.execution.rewrites.xla_rewrites import choose_rules
    >>> rules = choose_rules(lanes=1, on_cpu=True, spread=False, reproducible=False)
    >>> ones = jnp.ones((64, 64), jnp.bfloat16)
    >>> bias_gradient = jax.grad(lambda bias: jnp.sum(ones + bias))
    >>> float(apply_rewrites(bias_gradient, rules)(jnp.bfloat16(0)))
    4096.0
    """

    def call(*args: PyTree) -> PyTree:
        leaves, structure = jax.tree.flatten(args)
        structures = []

        # Inside one jitted call, the rewritten jaxpr is bound at once instead of equation by equation.
        @jax.jit
        def workers(*leaves: jax.Array) -> list[jax.Array]:
            results, result_structure = jax.tree.flatten(function(*structure.unflatten(leaves)))
            structures.append(result_structure)
            return results

        with newton_schulz.marking():
            program = jax.make_jaxpr(workers)(*leaves)
        rewriter = _Rewriter(rules, passes, sums_by_layer=sums_by_layer)
        return call_flat(rewriter.rewrite_jaxpr(program), structures[0], leaves)

    return call


class _Rewriter:
    """Rewrites one traced function. It remembers its results, because layers have the same operations."""

    def __init__(self, rules: Rules, passes: Sequence[Pass], *, sums_by_layer: bool) -> None:
        self._rules = rules
        self._passes = passes
        self._sums_by_layer = sums_by_layer
        # The original is kept with each result, so that no other jaxpr gets its id.
        self._jaxprs: dict[int, tuple[Jaxpr, Jaxpr]] = {}
        self._replacements: dict[tuple[Any, ...], JaxprEqn | None] = {}

    def rewrite_jaxpr(self, program: Jaxpr) -> Any:
        """The rewritten jaxpr."""
        if id(program) not in self._jaxprs:
            self._jaxprs[id(program)] = (replace_equations(program, self._rewrite_block), program)
        result, _ = self._jaxprs[id(program)]
        return result

    def _rewrite_block(self, equations: Sequence[JaxprEqn]) -> list[JaxprEqn]:
        for apply_pass in self._passes:
            equations = apply_pass(equations)
        apply_rules = partial(apply_rewrites, rules=self._rules)
        equations = newton_schulz.distribute(equations, self._rewrite_equation, apply_rules)
        return hoist_reductions(equations, all_reduce=self._sums_by_layer)

    def _rewrite_equation(self, equation: JaxprEqn) -> JaxprEqn:
        name = get_primitive_name(equation)
        # Kernels and a user's `shard_map` stay as they are.
        if name in CALLS or name in CONTROL_FLOW:
            params = {key: self._rewrite_param(value) for key, value in equation.params.items()}
            equation = equation.replace(params=params)

        replacement = self._find_replacement(equation)
        body = find_hidden_body(equation)
        if body is not None and name == "remat2":
            function = jaxpr_as_fun(self.rewrite_jaxpr(body))
            replacement = trace_equation(jax.jit(function), *list_shapes(equation.invars))
        elif body is not None and any(map(self._find_replacement, walk_equations(body))):
            warnings.warn(HIDDEN, stacklevel=2)

        if replacement is None:
            return equation
        return replacement.replace(invars=equation.invars, outvars=equation.outvars)

    def _rewrite_param(self, value: object) -> object:
        if type(value) is tuple:
            return tuple(map(self._rewrite_param, value))
        return self.rewrite_jaxpr(value) if is_jaxpr(value) else value

    def _find_replacement(self, equation: JaxprEqn) -> JaxprEqn | None:
        """The jitted call by which a rule replaces an equation, with variables of its own; or None."""
        rule = self._rules.get(equation.primitive)
        if rule is None:
            return None

        types = [(x.shape, x.dtype) for x in map(get_array_type, equation.invars)]
        key = (equation.primitive, tuple(equation.params.items()), *types)
        if key not in self._replacements:
            operands = [jax.ShapeDtypeStruct(shape, dtype) for shape, dtype in types]
            function = rule(dict(equation.params), *operands)
            replacement = None if function is None else trace_equation(jax.jit(function), *operands)
            self._replacements[key] = replacement
        return self._replacements[key]
