"""Restores a run in which arrays have changed their role, by an upgrade or by another selector.

The state is made from the stored weights by `trainer.init`. Each leaf that the checkpoint also has is then
replaced by the stored one. The checkpoints themselves are not changed.
"""

import json
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist.adapter.filling import make_key
from jaxdist.adapter.leaves import Name, format_path, to_name
from jaxdist.adapter.split_model import merge
from jaxdist.adapter.structure import Flat, flatten
from jaxdist.adapter.views import name_module_arrays
from jaxdist.algorithms.base import State
from jaxdist.checkpoint import orbax_arrays, role_changes, step_folders
from jaxdist.checkpoint.reading import Restored, read_arrays
from jaxdist.checkpoint.role_changes import Leaf, find_roles
from jaxdist.errors import NothingIntact, Refused
from jaxdist.execution.trainer import Trainer
from jaxdist.processes import coordinator
from jaxdist.run.export.loading import read_model
from jaxdist.run.export.stored_readout import FROZEN_PREFIX, read_state
from jaxdist.run.state import saved_state
from jaxdist.run.state.saved_state import CHECKPOINTS, FROZEN
from jaxdist.storage import manifest
from jaxdist.utils.keys import is_key


def read(
    folder: Path,
    trainer: Trainer,
    like: State,
    *,
    step: int | None = None,
    heartbeat: Callable[[], None] = lambda: None,
    resumes: bool = False,
    held: Callable[[], Any] = dict,
) -> Restored | None:
    """`saved_state.read` that migrates the state if need be, and says so in `Restored.refused`.

    With `resumes` the run is going to continue in this folder, which then records the migration.
    """
    try:
        return saved_state.read(folder, like, step=step, heartbeat=heartbeat, held=held)
    except NothingIntact:
        raise
    except Refused:
        if step is None:
            newest = step_folders.latest(folder / CHECKPOINTS) if coordinator.is_first() else None
            step = coordinator.broadcast_json("migrated step", newest)
        if step is None or not step_folders.has_step(folder / CHECKPOINTS, step):
            raise
        restored = _migrate(folder, trainer, like, step, heartbeat)
        if restored is None:
            raise
    if resumes and coordinator.is_first():
        saved_state.record_migration(folder, step, restored.refused)
    return restored


def _migrate(
    folder: Path, trainer: Trainer, like: State, step: int, heartbeat: Callable[[], None]
) -> Restored | None:
    """The migrated state; None unless the checkpoint differs in roles, or has a needless outer momentum."""
    flat = flatten(merge(jax.eval_shape(trainer.programs.readout, like)))
    leaves = orbax_arrays.leaves_with_paths(like)
    spellings = _list_spellings(flat)
    stored = _list_stored_leaves(folder, step, spellings)
    wanted = role_changes.parse_leaves(orbax_arrays.describe_leaves(leaves), spellings)
    same_leaves = role_changes.match_without_momentum(stored, wanted)
    sources = same_leaves or role_changes.match_sources(stored, wanted)
    if sources is None:
        return None

    state = jax.tree.leaves(trainer.init(_assemble_model(folder, step, flat, stored)))
    shapes = [shape for _, shape in leaves]
    plan = _plan_reads(wanted, sources, shapes)

    def restore(subfolder: str, number: int | None, names: Mapping[int, str]) -> Restored:
        for i in names:
            state[i] = None  # A large model does not fit twice.
        targets = [(name, shapes[i]) for i, name in names.items()]
        restored = read_arrays(
            folder / subfolder, targets, step=number, heartbeat=heartbeat, partial=manifest.FORMAT
        )
        assert restored is not None, "a named step is read or rejected"
        seen = set()
        for (i, name), x in zip(names.items(), restored.state, strict=True):
            state[i] = jnp.copy(x) if name in seen else x  # A step cannot donate an array twice.
            seen.add(name)
        return restored

    extra = restore(CHECKPOINTS, step, plan.changing).extra
    if plan.frozen:
        restore(FROZEN, saved_state.find_frozen_step(folder, step), plan.frozen)
    host_arrays = _read_to_host(folder, step, list(plan.copied.values()))
    for i, array in zip(plan.copied, host_arrays, strict=True):
        copies = np.broadcast_to(array, shapes[i].shape)
        state[i] = jax.make_array_from_callback(
            copies.shape, shapes[i].sharding, copies.__getitem__
        )

    state = jax.device_put(state, [x.sharding for x in shapes])
    change = "the outer optimizer has no momentum now, so the stored one was left out"
    if not same_leaves:
        change = _describe_migration(flat, stored, wanted, sources)
    message = f"step {step} was migrated: {change}"
    return Restored(jax.tree.structure(like).unflatten(state), step, extra, (message,))


class _ReadPlan(NamedTuple):
    """Where the leaves of a migrated state come from, by their indices in that state.

    Attributes:
      changing: the names of those in the checkpoint.
      frozen: the names of those among the frozen arrays.
      copied: the stored leaves that move between the shared and the local state, through the host.
    """

    changing: dict[int, str]
    frozen: dict[int, str]
    copied: dict[int, Leaf]


def _plan_reads(
    wanted: Sequence[Leaf], sources: Sequence[Leaf | None], shapes: Sequence[jax.ShapeDtypeStruct]
) -> _ReadPlan:
    plan = _ReadPlan(changing={}, frozen={}, copied={})
    for i, source in enumerate(sources):
        if source is None:
            continue
        if source.field[0] != wanted[i].field[0]:
            if not is_key(shapes[i]):
                plan.copied[i] = source
        elif source.name.startswith(FROZEN_PREFIX):
            plan.frozen[i] = source.name.removeprefix(FROZEN_PREFIX).lstrip(".")
        else:
            plan.changing[i] = source.name
    return plan


def _list_spellings(flat: Flat) -> dict[Name, str]:
    """The paths under which a state may have the arrays of a model, or its numbers that are static now."""
    paths = [path for entry in flat.entries for path in entry.paths]
    paths += [slot.path for slot in flat.structure.slots if isinstance(slot.value, float)]
    names = {to_name(path): format_path(path) for path in paths}
    if flat.structure.is_module:
        pairs = zip(name_module_arrays(flat.entries), flat.entries, strict=True)
        names |= {name: format_path(entry.path) for name, entry in pairs}
    return names


def _list_stored_leaves(folder: Path, step: int, names: Mapping[Name, str]) -> list[Leaf]:
    """The leaves of a checkpoint, and the frozen arrays that belong to it."""

    def read_signature(path: Path) -> list[Any]:
        return json.loads(manifest.read_listed(path, "about/metadata"))["leaves"]

    leaves = role_changes.parse_leaves(read_signature(folder / CHECKPOINTS / str(step)), names)
    frozen_step = saved_state.find_frozen_step(folder, step)
    if frozen_step is None:
        return leaves

    signature = read_signature(folder / FROZEN / str(frozen_step))
    signature = [[f"{FROZEN_PREFIX}.{name}", *array_type] for name, *array_type in signature]
    changing = find_roles(leaves)
    return leaves + [
        x for x in role_changes.parse_leaves(signature, names) if x.array not in changing
    ]


def _read_to_host(folder: Path, step: int, leaves: Sequence[Leaf]) -> list[np.ndarray]:
    if not leaves:
        return []
    wanted = [["step", [], "int32"], *((x.name, x.shape, x.dtype) for x in leaves)]
    arrays, _ = read_state(folder, wanted, step, manifest.FORMAT)
    return [np.asarray(arrays[x.name]) for x in leaves]


def _assemble_model(folder: Path, step: int, flat: Flat, stored: Sequence[Leaf]) -> Any:
    """The stored model: the arrays that all workers share, and the readout of the others."""
    shapes = {format_path(leaf.path): leaf.value for leaf in flat.leaves}
    # These stand in for the random keys, which are restored later.
    keys = {path: make_key(x, 0) for path, x in shapes.items() if is_key(x)}
    shared = [x for x in stored if x.is_value and x.field[0] == "shared" and x.array not in keys]
    shared_arrays = _read_to_host(folder, step, shared)
    arrays: dict[str | None, Any] = {
        leaf.array: array for leaf, array in zip(shared, shared_arrays, strict=True)
    }
    arrays.update(keys.items())

    if shapes.keys() - arrays.keys():
        readout = read_model(folder, step, None)
        spellings = _list_spellings(flat)
        pairs = zip(readout.names, readout.data, strict=True)
        arrays = {spellings.get(to_name(name)): np.asarray(x) for name, x in pairs} | arrays

    for path, expected in shapes.items():
        array = arrays.get(path)
        if array is None or array.shape != expected.shape or array.dtype != expected.dtype:
            raise Refused(
                f"step {step} has no array {path!r} of {expected.dtype}{[*expected.shape]}: restore it with "
                "the model that it was saved with"
            )
    return flat.structure.merge([arrays[path] for path in shapes])


def _describe_migration(
    flat: Flat, stored: Sequence[Leaf], wanted: Sequence[Leaf], sources: Sequence[Leaf | None]
) -> str:
    """Says which roles have changed, and what starts from scratch."""
    new_roles = _describe_new_roles(flat, wanted)
    arrays_by_change = defaultdict(list)
    for array, old_role in find_roles(stored).items():
        if new_roles[array] != old_role:
            arrays_by_change[f"from {old_role} to {new_roles[array]}"].append(array)
    changes = [
        f"{_join_names(arrays)} changed {change}" for change, arrays in arrays_by_change.items()
    ]

    new_leaves = [leaf for leaf, source in zip(wanted, sources, strict=True) if source is None]
    kept_leaves = [leaf for leaf, source in zip(wanted, sources, strict=True) if source is not None]
    # Packed copies of the parameters were made from the stored weights.
    lost = [x.name for x in new_leaves if not x.is_value and "params" not in x.field]
    has_lost_buffer = any(x.array is None and x.name in lost for x in new_leaves)
    if has_lost_buffer:
        outcome = "The weights were kept"
    else:
        outcome = "The weights and the state of what is still trained were kept"
    if lost:
        outcome += f", but {_join_names(lost)} started from scratch"

    sentences = ["; ".join(changes), outcome]
    if has_lost_buffer:
        sentences.append(
            "Such a buffer packs the state of several arrays, also of those that are still trained"
        )
    keeps_count = any(x.field[-1] == "count" for x in kept_leaves)
    if keeps_count and any({"nu", "dealt", "even"} & set(x.field) for x in new_leaves):
        sentences.append(
            "The optimizer's step count continues, so Adam does not correct the bias of new moments, and "
            "their steps can be several times too long; to avoid that, start a new run from this model"
        )
    averaged = {x.array for x in stored if x.array and "average" in x.field}
    now_frozen = sorted(array for array in averaged if new_roles[array] == "frozen")
    if now_frozen:
        sentences.append(f"The EMA of {_join_names(now_frozen)} was dropped")
    return ". ".join(sentences)


def _describe_new_roles(flat: Flat, wanted: Sequence[Leaf]) -> dict[str, str]:
    """What each path of the model is now: an array with a role, a constant, or tied to another path."""
    roles = {}
    for slot in flat.structure.slots:
        if isinstance(slot.value, float):
            roles[format_path(slot.path)] = f"the constant {slot.value!r}"
    for entry in flat.entries:
        for path in entry.paths[1:]:
            roles[format_path(path)] = "tied, with the value at the first path"
    return roles | find_roles(wanted)


def _join_names(names: Sequence[str]) -> str:
    text = ", ".join(names[:3])
    return f"{text} and {len(names) - 3} more" if len(names) > 3 else text
