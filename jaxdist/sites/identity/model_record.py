"""Describes the shapes, the initial parameters and the frozen arrays of a site."""

import math
from collections.abc import Mapping
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jaxdist.adapter.leaves import format_path, to_path
from jaxdist.algorithms.base import State
from jaxdist.algorithms.features import partition
from jaxdist.execution.loss.worker_traces import without_axes
from jaxdist.processes.global_arrays import whole_array
from jaxdist.sites.exchange import sketches
from jaxdist.sites.exchange.site_workers import SiteWorkers
from jaxdist.type_aliases import PyTree
from jaxdist.utils.per_array import summarize_each
from jaxdist.utils.policies import FIXED, INITIAL, MODEL, NORM, SHAPES


def describe(workers: SiteWorkers, state: State, *, is_initial: bool) -> dict[str, Any]:
    """The entries of the record; all processes call this function."""
    facts = describe_shapes(workers, state)
    facts[FIXED] = sketches.sketch_untrained(state, is_initial=is_initial)
    if is_initial:
        facts |= describe_initial_params(workers, state)
    return facts


def describe_shapes(workers: SiteWorkers, state: State) -> dict[str, Any]:
    """The entry with the names and types of the parameters and the statistics that the sites exchange."""
    types = _describe_types(without_axes(jax.eval_shape(workers.read_params, state), 1))
    if isinstance(state.shared, partition.SharedEntries):
        layout = state.shared.layout
        for mutable, leading in (state.shared.mutable, 0), (state.local.mutable, 1):
            for name, x in partition.named_floats(layout, mutable).items():
                types[name] = f"{x.dtype}{[*x.shape[leading:]]}"
    return {SHAPES: types}


def has_names(recorded: Mapping[str, Any], params: PyTree) -> bool:
    """Whether a record has the parameters under the same paths, or has no paths."""
    return SHAPES not in recorded or _describe_types(params).keys() <= recorded[SHAPES].keys()


def _describe_types(params: PyTree) -> dict[str, str]:
    return {
        f"model{jax.tree_util.keystr(path)}": f"{jnp.result_type(x)}{[*getattr(x, 'shape', ())]}"
        for path, x in jax.tree.leaves_with_path(params)
    }


def describe_initial_params(workers: SiteWorkers, state: State) -> dict[str, Any]:
    """The norm of the trained parameters of all workers, and sketches of the arrays of all and of one."""
    names: list[str] = []

    def sketch_rows(rows: jax.Array) -> tuple[jax.Array, ...]:
        mean = jax.vmap(sketches.sketch_trained)(rows).mean(0)
        return optax.tree.norm(rows, squared=True), sketches.sketch_trained(rows), mean

    @jax.jit  # One program, because a large model has no room for a copy of its parameters.
    def numbers(state: State) -> tuple[jax.Array, ...]:
        params = workers.read_params(state)
        leaves = jax.tree.leaves_with_path(params)
        names[:] = [format_path(to_path(path)) or "the only array" for path, _ in leaves]
        return summarize_each(sketch_rows, [x for _, x in leaves])

    squares, stacked, mean = map(whole_array, numbers(state))
    return {
        NORM: math.sqrt(squares.sum()),
        INITIAL: dict(zip(names, stacked.tolist(), strict=True)),
        MODEL: dict(zip(names, mean.tolist(), strict=True)),
    }


def omit_worker_facts(facts: Mapping[str, Any]) -> dict[str, Any]:
    """The result of `describe` without what depends on the number of workers."""
    return {name: value for name, value in facts.items() if name not in (NORM, INITIAL)}
