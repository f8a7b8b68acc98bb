"""Restores a run in which arrays have changed their role, by an upgrade or by another selector.

The state is made from the stored weights by `trainer.init`. Each leaf that the checkpoint also has is then
replaced by the stored one. The checkpoints themselves are not changed.
"""

import json
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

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
from jaxdist.run.export.exported_model import ONCE, read_state, stored_model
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
        if (restored := _migrated(folder, trainer, like, step, heartbeat)) is None:
            raise
    if resumes and coordinator.is_first():
        saved_state.record_migration(folder, step, restored.refused)
    return restored


def _migrated(
    folder: Path, trainer: Trainer, like: State, step: int, heartbeat: Callable[[], None]
) -> Restored | None:
    """The migrated state; None if a change of roles does not explain why the checkpoint differs."""
    flat = flatten(merge(jax.eval_shape(trainer.programs.readout, like)))
    leaves, names = orbax_arrays.leaves_with_paths(like), _spellings(flat)
    stored, wanted = (
        _stored_leaves(folder, step, names),
        role_changes.parse_leaves(orbax_arrays.describe_leaves(leaves), names),
    )
    if (sources := role_changes.match_sources(stored, wanted)) is None:
        return None
    state = jax.tree.leaves(trainer.init(_model(folder, step, flat, stored)))
    shapes = [x for _, x in leaves]
    kept = {i: x for i, x in enumerate(sources) if x and x.field[0] == wanted[i].field[0]}
    frozen = {
        i: x.name.removeprefix(ONCE).lstrip(".") for i, x in kept.items() if x.name.startswith(ONCE)
    }
    changing = {i: x.name for i, x in kept.items() if i not in frozen}

    def restore(subfolder: str, at: int | None, chosen: Mapping[int, str]) -> Restored:
        for i in chosen:
            state[i] = None  # A large model does not fit twice.
        asked = [(name, shapes[i]) for i, name in chosen.items()]
        restored = read_arrays(
            folder / subfolder, asked, step=at, heartbeat=heartbeat, partial=manifest.FORMAT
        )
        assert restored is not None, "a named step is read or rejected"
        seen = set()
        for (i, name), x in zip(chosen.items(), restored.state, strict=True):
            state[i] = jnp.copy(x) if name in seen else x  # A step cannot donate an array twice.
            seen.add(name)
        return restored

    extra = restore(CHECKPOINTS, step, changing).extra
    if frozen:
        restore(FROZEN, saved_state.frozen_step(folder, step), frozen)
    copied = {i: x for i, x in enumerate(sources) if x and i not in kept and not is_key(shapes[i])}
    for i, x in zip(copied, _on_host(folder, step, [*copied.values()]), strict=True):
        copies = np.broadcast_to(x, shapes[i].shape)
        state[i] = jax.make_array_from_callback(
            copies.shape, shapes[i].sharding, copies.__getitem__
        )
    state = jax.device_put(state, [x.sharding for x in shapes])
    message = f"step {step} was migrated: {_summary(flat, stored, wanted, sources)}"
    return Restored(jax.tree.structure(like).unflatten(state), step, extra, (message,))


def _spellings(flat: Flat) -> dict[Name, str]:
    """The paths under which a state may have the arrays of a model, or its numbers that are static now."""
    paths = [path for entry in flat.entries for path in entry.paths]
    paths += [slot.path for slot in flat.structure.slots if isinstance(slot.value, float)]
    names = {to_name(path): format_path(path) for path in paths}
    if flat.structure.is_module:
        pairs = zip(name_module_arrays(flat.entries), flat.entries, strict=True)
        names |= {name: format_path(entry.path) for name, entry in pairs}
    return names


def _stored_leaves(folder: Path, step: int, names: Mapping[Name, str]) -> list[Leaf]:
    """The leaves of a checkpoint, and the frozen arrays that belong to it."""

    def signature(path: Path) -> list[Any]:
        return json.loads(manifest.read_listed(path, "about/metadata"))["leaves"]

    stored = role_changes.parse_leaves(signature(folder / CHECKPOINTS / str(step)), names)
    if (at := saved_state.frozen_step(folder, step)) is None:
        return stored
    frozen = [[f"{ONCE}.{name}", *kind] for name, *kind in signature(folder / FROZEN / str(at))]
    changing = find_roles(stored)
    return stored + [x for x in role_changes.parse_leaves(frozen, names) if x.array not in changing]


def _on_host(folder: Path, step: int, leaves: Sequence[Leaf]) -> list[np.ndarray]:
    if not leaves:
        return []
    wanted = [["step", [], "int32"], *(x[:3] for x in leaves)]
    arrays, _ = read_state(folder, wanted, step, manifest.FORMAT)
    return [np.asarray(arrays[x.name]) for x in leaves]


def _model(folder: Path, step: int, flat: Flat, stored: Sequence[Leaf]) -> Any:
    """The stored model: the arrays that all workers share, and the readout of the others."""
    shapes = {format_path(leaf.path): leaf.value for leaf in flat.leaves}
    values = {path: make_key(x, 0) for path, x in shapes.items() if is_key(x)}  # restored later
    shared = [x for x in stored if x.is_value and x.field[0] == "shared" and x.array not in values]
    host_arrays: dict[Any, Any] = dict(
        zip((x.array for x in shared), _on_host(folder, step, shared), strict=True)
    )
    host_arrays |= values
    if shapes.keys() - host_arrays.keys():
        readout, names = stored_model(folder, step, None), _spellings(flat)
        pairs = zip(readout.names, readout.data, strict=True)
        host_arrays = {names.get(to_name(name)): np.asarray(x) for name, x in pairs} | host_arrays
    for path, x in shapes.items():
        if path not in host_arrays or (host_arrays[path].shape, host_arrays[path].dtype) != (
            x.shape,
            x.dtype,
        ):
            raise Refused(
                f"step {step} has no array {path!r} of {x.dtype}{[*x.shape]}: restore it with the model that "
                "it was saved with"
            )
    return flat.structure.merge([host_arrays[path] for path in shapes])


def _summary(
    flat: Flat, stored: Sequence[Leaf], wanted: Sequence[Leaf], sources: Sequence[Leaf | None]
) -> str:
    """Says which roles have changed, and what starts from scratch."""
    after = {
        format_path(x.path): f"the constant {x.value!r}"
        for x in flat.structure.slots
        if isinstance(x.value, float)
    }
    after |= {
        format_path(path): "tied, with the value at the first path"
        for x in flat.entries
        for path in x.paths[1:]
    }
    after |= find_roles(wanted)
    changes = defaultdict(list)
    for array, role in find_roles(stored).items():
        if after[array] != role:
            changes[f"from {role} to {after[array]}"].append(array)
    # Packed copies of the parameters were made from the stored weights.
    new = [x for x, source in zip(wanted, sources, strict=True) if source is None]
    lost = [x.name for x in new if not x.is_value and "params" not in x.field]
    parts = [f"{_listed(arrays)} changed {change}" for change, arrays in changes.items()]
    but = f", but {_listed(lost)} started from scratch" if lost else ""
    if is_packed := any(x.array is None and x.name in lost for x in new):
        but += ". Such a buffer packs the state of several arrays, also of those that are still trained"
    kept = {x.field for x, source in zip(wanted, sources, strict=True) if source}
    has_count = any(field[-1] == "count" for field in kept)
    if has_count and any({"nu", "dealt", "even"} & {*x.field} for x in new):
        but += (
            ". The optimizer's step count continues, so Adam does not correct the bias of new moments, and "
            "their steps can be several times too long; to avoid that, start a new run from this model"
        )
    averaged = {x.array for x in stored if x.array and "average" in x.field}
    if frozen := sorted(x for x in averaged if after[x] == "frozen"):
        but += f". The EMA of {_listed(frozen)} was dropped"
    what = "" if is_packed else " and the state of what is still trained"
    return f"{'; '.join(parts)}. The weights{what} were kept{but}"


def _listed(names: Sequence[str]) -> str:
    return ", ".join(names[:3]) + (f" and {len(names) - 3} more" if len(names) > 3 else "")
