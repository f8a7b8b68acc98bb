"""Finds a loss that changes something which the next step does not see, or has state among its weights."""

import contextlib
import functools
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from itertools import compress
from typing import Any

import jax
import jax.numpy as jnp

from jaxdist.adapter.leaves import format_path, is_instance, list_leaves, to_name
from jaxdist.adapter.linen_collections import STATISTICS, WEIGHTS
from jaxdist.adapter.module_attributes import find_modules, list_attributes
from jaxdist.adapter.split_model import Layout
from jaxdist.adapter.structure import Flat, Role, flatten
from jaxdist.execution.detectors.findings import Finding, TracedStep
from jaxdist.execution.loss.loss_trace import Notes
from jaxdist.execution.loss.state_updates import by_path, is_update
from jaxdist.jaxprs.editing import remove_dead_code
from jaxdist.utils.patches import spy_on

UNSEEN = "so the next step does not see it"
# Linen collections with these names hold weights.
ADAPTERS = re.compile("lora|adapter")


def find_lost_updates(step: TracedStep) -> list[Finding]:
    """The first such array or attribute."""
    return [Finding(message) for message in step.trace.notes.lost_updates[:1]]


def watch_loss(
    loss_fn: Callable[..., Any], layout: Layout | None, notes: Notes
) -> Callable[..., Any]:
    """Wraps a loss for one trace, and notes what it writes outside of its results."""

    @functools.wraps(loss_fn)
    def loss(model: Any, *args: Any, **options: Any) -> Any:
        flat = flatten(model)
        if layout:
            flat = flat._replace(entries=layout.entries)
        modules = find_modules(model)  # Equinox forbids reading a state once the loss has used it.
        before = list_attributes(modules)
        with _watch_flax(notes) as (written, collections):
            result = loss_fn(model, *args, **options)

        call = functools.partial(loss_fn, **options)
        aux = _get_aux(result)
        after = list_attributes(modules)
        notes.lost_updates += _describe_arrays(flat, written, collections)
        notes.lost_updates += _describe_returned_weights(flat, aux, call, args)
        notes.lost_updates += _describe_returned_module_state(flat, model, layout, aux)
        notes.lost_updates += _describe_attributes(before, after, model, call, args)
        return result

    return loss


def _get_aux(result: Any) -> Mapping[Any, Any]:
    aux = result[-1] if isinstance(result, tuple) and result else None
    return aux if isinstance(aux, Mapping) else {}


def _find_sources(function: Callable[..., Any], flat: Flat, args: Any) -> set[str] | None:
    """The paths of the arrays on which `function(model, *args)` depends, and "" for any of the `args`.

    This traces the function again, so it only confirms a suspicion. The result is None if that fails.
    """

    def call(arrays: list[Any], args: Any) -> Any:
        return function(flat.structure.merge(arrays), *args)

    try:
        program = jax.make_jaxpr(call)([leaf.value for leaf in flat.leaves], args)
    except Exception:  # A loss may fail in any way for a module that it has changed.
        return None
    _, is_needed = remove_dead_code(program)
    paths = [format_path(entry.path) for entry in flat.entries] + [""] * len(jax.tree.leaves(args))
    return set(compress(paths, is_needed))


@contextlib.contextmanager
def _watch_flax(notes: Notes) -> Iterator[tuple[set[int], list[tuple[str, Any]]]]:
    """Collects the ids of assigned NNX weights, and the arrays that Linen models get, with their collections.

    The shapes of the running statistics that either library writes go into the notes.
    """
    written: set[int] = set()
    collections: list[tuple[str, Any]] = []

    def record_write(variable: Any, *_: Any, **__: Any) -> None:
        written.add(id(variable))

    def record_update(node: Any, *states: Any) -> None:
        names = {to_name(leaf.path) for state in states for leaf in list_leaves(state)}
        written.update(
            id(x.box)
            for x in flatten(node).leaves
            if x.box is not None and to_name(x.path) in names
        )

    def record_scope(scope: Any, variables: Any = None, *_: Any, **__: Any) -> None:
        for name in variables or ():
            collections.extend((name, x) for x in jax.tree.leaves(variables[name]))

    def record_statistic(variable: Any, value: Any, **_: Any) -> None:
        notes.statistics.extend(map(jnp.shape, jax.tree.leaves(value)))

    def record_variable(scope: Any, collection: str, name: str, value: Any) -> None:
        if collection == STATISTICS:
            record_statistic(None, value)

    with contextlib.ExitStack() as stack:
        # A library that is not imported cannot be in use. Flax's own hooks for this are deprecated.
        nnx = sys.modules.get("flax.nnx")
        if nnx:
            stack.enter_context(spy_on(nnx.Param, "set_value", record_write))
            stack.enter_context(spy_on(nnx, "update", record_update))
            stack.enter_context(spy_on(nnx.BatchStat, "set_value", record_statistic))
        scope = sys.modules.get("flax.core.scope")
        if scope:
            stack.enter_context(spy_on(scope.Scope, "__init__", record_scope))
            stack.enter_context(spy_on(scope.Scope, "put_variable", record_variable))
        yield written, collections


def _describe_arrays(
    flat: Flat, written: set[int], collections: list[tuple[str, Any]]
) -> Iterator[str]:
    # If nothing is trained under "params", the other collections are trained on purpose, as with LoRA.
    has_weights = any(WEIGHTS in x.path and x.role != Role.FROZEN for x in flat.entries)
    kinds = {
        id(x): f"in the Linen collection {name!r}"
        for name, x in collections
        if has_weights and name != WEIGHTS and not ADAPTERS.search(name)
    }

    for entry, leaf in zip(flat.entries, flat.leaves, strict=True):
        path = format_path(entry.path)
        is_plain = entry.module is None and leaf.box is None and leaf.owner is None
        is_sown = is_plain and entry.is_state and STATISTICS not in entry.path
        if is_sown and entry.role == Role.FROZEN and not collections:
            yield (
                f"{path!r} is not trained, because it looks like a value that Linen has sown, but the loss "
                f"calls no Linen model; if it is a weight, move it under {WEIGHTS!r}"
            )
        if entry.role == Role.MUTABLE or entry.is_state:
            continue

        fix = f"if the loss is to update it, write mutable={path!r}"
        # After `nnx.split`, `nnx.update` writes the whole state back, with the weights as they were.
        if id(leaf.box) in written and all(x is not leaf.value for x in jax.tree.leaves(leaf.box)):
            yield f"the loss writes to the weight {path!r}, which is {entry.role.value}, {UNSEEN}; {fix}"
        if entry.role == Role.FROZEN:
            continue

        kind = None if WEIGHTS in entry.path else kinds.get(id(leaf.value))
        as_weight = f"keep it under {WEIGHTS!r}, and take it from there in the loss"
        is_variable = is_instance(leaf.box, "flax.nnx", "Variable")
        if is_variable and not is_instance(leaf.box, "flax.nnx", "Param"):
            kind = f"a {type(leaf.box).__name__} and not an nnx.Param"
            as_weight = "make it one"
        if kind:
            yield (
                f"{path!r} is trained, although it is {kind}; if it is a weight, {as_weight}; {fix}, and if "
                f"it is constant, frozen={path!r}"
            )


def _describe_returned_weights(
    flat: Flat, aux: Mapping[Any, Any], loss_fn: Callable[..., Any], args: Any
) -> Iterator[str]:
    """Finds the trained arrays for which the loss seems to return an update."""

    def compute_metric(path: str, *arguments: Any) -> Any:
        return by_path(_get_aux(loss_fn(*arguments)))[path]

    returned = by_path(aux)
    for entry, leaf in zip(flat.entries, flat.leaves, strict=True):
        path = format_path(entry.path)
        new = returned.get(path, leaf.value)
        if new is leaf.value or entry.role in (Role.MUTABLE, Role.FROZEN) or entry.is_state:
            continue
        # A scalar is a metric, and so is a function of the weight alone, such as its softmax.
        has_its_shape = getattr(new, "shape", ()) == jnp.shape(leaf.value) != ()
        if has_its_shape and _find_sources(functools.partial(compute_metric, path), flat, args) != {
            path
        }:
            yield (
                f"the loss returns a value for {path!r}, which is trained, {UNSEEN}; if the loss is to "
                f"update it, write mutable={path!r}, and if it is a metric, give it another name"
            )
            return


def _describe_returned_module_state(
    before: Flat, model: Any, layout: Layout | None, aux: Mapping[Any, Any]
) -> Iterator[str]:
    """Finds the mutable arrays of NNX modules that the loss leaves unchanged, and returns as metrics."""
    if layout is None:
        return
    metrics = by_path({name: x for name, x in aux.items() if not is_update(layout, name, x)})
    candidates = []
    for entry, leaf in zip(before.entries, before.leaves, strict=True):
        if entry.module is None or entry.role != Role.MUTABLE or entry.is_optional:
            continue
        path = format_path(entry.path)
        new = metrics.get(path, leaf.value)
        if new is leaf.value or getattr(new, "shape", None) != leaf.value.shape:
            continue
        # A scalar is usually a metric, unless the user has asked for its updates.
        if leaf.value.shape or any(f"{path}/".startswith(f"{name}/") for name in layout.named):
            candidates.append(leaf)

    if not candidates:
        return
    after = {leaf.path: leaf.value for leaf in flatten(model).leaves}
    for leaf in candidates:
        if after.get(leaf.path) is leaf.value:
            yield (
                f"the loss returns a value for {format_path(leaf.path)!r}, which is in an NNX module and so "
                f"becomes a metric, {UNSEEN}; update the module in place, as in "
                "nnx.update(model.target, nnx.state(source)) or model.count[...] = value"
            )


def _describe_attributes(
    before: Mapping[str, Any],
    after: Mapping[str, Any],
    model: Any,
    loss_fn: Callable[..., Any],
    args: Any,
) -> Iterator[str]:
    changed = {path for path, value in after.items() if before.get(path, value) != value}
    added = {path for path, value in after.items() if value is None and path not in before}
    if added:
        # An array that the next step would only overwrite, such as an attention map, is no state.
        flat = flatten(model)
        sources = _find_sources(loss_fn, flat, args)
        if sources is not None:
            added -= {format_path(leaf.path) for leaf in flat.leaves if leaf.box is None} - sources

    for path in sorted(changed | added):
        yield (
            f"the loss sets {path!r} of its module, which was not an array at the start, {UNSEEN}; "
            "create it in __init__, as in nnx.Variable(jnp.zeros(shape))"
        )
