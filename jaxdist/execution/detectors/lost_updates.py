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

from jaxdist.adapter.leaves import format_path, is_instance
from jaxdist.adapter.linen_collections import STATISTICS, WEIGHTS
from jaxdist.adapter.module_attributes import find_modules, list_attributes
from jaxdist.adapter.split_model import Layout, list_entries
from jaxdist.adapter.structure import Flat, Role, flatten
from jaxdist.execution.detectors.findings import Finding, TracedStep
from jaxdist.execution.detectors.written_statistics import list_needed_shapes, watch_statistics
from jaxdist.execution.loss.loss_trace import Notes
from jaxdist.execution.loss.state_updates import by_path, is_update
from jaxdist.jaxprs.editing import remove_dead_code
from jaxdist.utils.annotations import wraps
from jaxdist.utils.patches import spy_on

UNSEEN = "so the next step does not see it"
# Linen collections with these names hold weights.
ADAPTERS = re.compile("lora|adapter")


def find_lost_updates(step: TracedStep) -> list[Finding]:
    """The first such array or attribute."""
    messages = [*_describe_writes(step), *step.trace.notes.lost_updates]
    return [Finding(message, refusal="model_state") for message in messages[:1]]


def _describe_writes(step: TracedStep) -> Iterator[str]:
    """Finds the writes to weights that the step does not apply; see `WeightChanges`."""
    writes = step.spec.traced.changes.writes
    if not writes:
        return
    layout = step.inputs.layout
    model = step.weights.trained
    if layout is not None:
        model = layout.join(*step.weights, step.inputs.mutable)
    entries = list_entries(model)
    trained = {x.path: y.shape for x, y in entries if x.role in (Role.TRAINED, Role.PERSONAL)}

    for entry, array in entries:
        write = writes.get(entry.path)
        if write is None or entry.role == Role.MUTABLE:
            continue
        # A frozen weight that is only normalized needs no write, because each call repeats that.
        is_copy = any(trained.get(source) == array.shape for source in write.sources)
        if write.reads_inputs or (entry.role == Role.FROZEN and is_copy):
            path = format_path(entry.path)
            yield (
                f"the loss writes to the weight {path!r}, which is {entry.role.value}, {UNSEEN}; if the "
                f"loss is to update it, write mutable={path!r}"
            )


def watch_loss(
    loss_fn: Callable[..., Any], layout: Layout | None, notes: Notes
) -> Callable[..., Any]:
    """Wraps a loss for one trace, and notes what it writes outside of its results."""

    @wraps(loss_fn)
    def loss(model: Any, *args: Any, **options: Any) -> Any:
        flat = flatten(model)
        if layout:
            flat = flat._replace(entries=layout.entries)
        modules = find_modules(model)  # Equinox forbids reading a state once the loss has used it.
        before = list_attributes(modules)
        with _watch_linen() as collections, watch_statistics() as statistics:
            result = loss_fn(model, *args, **options)

        call = functools.partial(loss_fn, **options)
        aux = _get_aux(result)
        after = list_attributes(modules)
        notes.statistics += list_needed_shapes(statistics, call, flat, args)
        notes.lost_updates += _describe_arrays(flat, collections, call, args)
        notes.lost_updates += _describe_returned_weights(flat, aux, call, args)
        notes.lost_updates += _describe_returned_module_state(flat, model, layout, aux)
        notes.lost_updates += _describe_attributes(before, after, flat, model, call, args)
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
def _watch_linen() -> Iterator[list[tuple[str, Any]]]:
    """Collects the arrays that Linen models get, with their collections."""
    collections: list[tuple[str, Any]] = []

    def record_scope(scope: Any, variables: Any = None, *_: Any, **__: Any) -> None:
        for name in variables or ():
            collections.extend((name, x) for x in jax.tree.leaves(variables[name]))

    scope = sys.modules.get("flax.core.scope")
    with spy_on(scope.Scope, "__init__", record_scope) if scope else contextlib.nullcontext():
        yield collections


def _describe_arrays(
    flat: Flat, collections: list[tuple[str, Any]], loss_fn: Callable[..., Any], args: Any
) -> Iterator[str]:
    # If nothing is trained under "params", the other collections are trained on purpose, as with LoRA.
    has_weights = any(WEIGHTS in x.path and x.role != Role.FROZEN for x in flat.entries)
    has_params = any(is_instance(x.box, "flax.nnx", "Param") for x in flat.leaves)
    names = {
        id(x): name
        for name, x in collections
        if has_weights and name != WEIGHTS and not ADAPTERS.search(name)
    }
    collection_names = set(names.values())

    @functools.cache
    def list_read_paths() -> set[str]:
        return _find_sources(lambda *x: jax.tree.leaves(loss_fn(*x))[0], flat, args) or set()

    for entry, leaf in zip(flat.entries, flat.leaves, strict=True):
        path = format_path(entry.path)
        is_plain = entry.module is None and leaf.box is None and leaf.owner is None
        is_sown = is_plain and entry.is_state and STATISTICS not in entry.path
        if is_sown and entry.role == Role.FROZEN and not collections and path in list_read_paths():
            yield (
                f"{path!r} is not trained, because it looks like a value that Linen has sown, but the loss "
                f"reads it and calls no Linen model; if it is a weight, move it under {WEIGHTS!r}"
            )
        if entry.role in (Role.MUTABLE, Role.FROZEN) or entry.is_state:
            continue

        # Inside `jax.jit` a collection has other arrays, so its name in the path counts too.
        name = next((x for x in entry.path if x in collection_names), names.get(id(leaf.value)))
        kind = None
        if name is not None and WEIGHTS not in entry.path:
            kind = f"in the Linen collection {name!r}"
            if name in entry.path:
                path = format_path(entry.path[: entry.path.index(name) + 1])
        as_weight = f"keep it under {WEIGHTS!r}, and take it from there in the loss"
        is_variable = is_instance(leaf.box, "flax.nnx", "Variable")
        if has_params and is_variable and not is_instance(leaf.box, "flax.nnx", "Param"):
            kind = f"a {type(leaf.box).__name__} and not an nnx.Param"
            as_weight = "make it one"
        if kind:
            yield (
                f"{path!r} would be trained, although it is {kind}; if it is constant, write "
                f"frozen={path!r}; if the loss is to update it, mutable={path!r}; and if it is a weight, "
                f"{as_weight}"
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
    original: Flat,
    model: Any,
    loss_fn: Callable[..., Any],
    args: Any,
) -> Iterator[str]:
    changed = {path for path, value in after.items() if before.get(path, value) != value}
    added = {path for path, value in after.items() if value is None and path not in before}
    if changed and _is_settled(loss_fn, original, flatten(model), args):
        changed = set()
    if added:
        # An array that the next step would only overwrite, such as an attention map, is no state.
        sources = _find_sources(loss_fn, flatten(model), args)
        if sources is not None:
            added &= sources

    for path in sorted(changed | added):
        yield (
            f"the loss sets {path!r} of its module, which was not an array at the start, {UNSEEN}; "
            "create it in __init__, as in nnx.Variable(jnp.zeros(shape))"
        )


def _is_settled(loss_fn: Callable[..., Any], original: Flat, changed: Flat, args: Any) -> bool:
    """Whether a second call of a loss would compute the same as the first, and set the same numbers."""

    def trace(flat: Flat) -> tuple[str, dict[str, Any]]:
        attributes = {}

        def call(arrays: list[Any], args: Any) -> Any:
            model = flat.structure.merge(arrays)
            modules = find_modules(model)
            result = loss_fn(model, *args)
            attributes.update(list_attributes(modules))
            return result

        return str(jax.make_jaxpr(call)([leaf.value for leaf in flat.leaves], args)), attributes

    try:
        return trace(original) == trace(changed)
    except Exception:  # A loss may fail in any way for a module that it has changed.
        return False
