"""Restores the newest checkpoint that is intact for all processes; each reads what its devices need."""

import os
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import jax

from jaxdist.algorithms.base import State
from jaxdist.algorithms.features.loss_scale import LossScale, with_loss_scale
from jaxdist.checkpoint import checks, orbax_arrays, step_folders, stored_leaves, verified_files
from jaxdist.checkpoint.stored_leaves import Leaves
from jaxdist.errors import NothingIntact, Refused
from jaxdist.processes import coordinator, keepalive
from jaxdist.storage import manifest
from jaxdist.type_aliases import PyTree

# A running training may replace its checkpoints faster than they are read. A reader gives up after this many
# have vanished.
MAX_REMOVED_STEPS = 10
Reader = Callable[[Path, int, dict[str, jax.ShapeDtypeStruct]], dict[str, Any]]


class Restored(NamedTuple):
    """A restored state, and what was saved with it.

    Attributes:
      state: the state, with the tree, the dtypes and the shardings of `like`.
      step: the step at which the state was saved.
      extra: the dict that was saved with it.
      refused: one line for each newer step that is damaged, with the reason. Show them to the user.
    """

    state: PyTree
    step: int
    extra: dict[str, Any]
    refused: tuple[str, ...]


def read(
    directory: str | os.PathLike[str],
    like: PyTree,
    *,
    step: int | None = None,
    heartbeat: Callable[[], None] = lambda: None,
    keeps_scale: bool = False,
) -> Restored | None:
    """Restores a state; see `checkpoint.restore`.

    Args:
      directory: see `checkpoint.restore`.
      like: see `checkpoint.restore`.
      step: see `checkpoint.restore`.
      heartbeat: called whenever any process makes progress.
      keeps_scale: whether a `State` gets a stored loss scale even if `like` has none.
    """
    if like is None:
        return read_arrays(directory, None, step=step, heartbeat=heartbeat)
    leaves = orbax_arrays.leaves_with_paths(like)
    keeps_scale = keeps_scale and isinstance(like, State)
    restored = read_arrays(
        directory, leaves, step=step, heartbeat=heartbeat, keeps_scale=keeps_scale
    )
    if restored is None:
        return None
    state = jax.tree.unflatten(jax.tree.structure(like), restored.state[: len(leaves)])
    scale = restored.state[len(leaves) :]
    return restored._replace(state=with_loss_scale(state, LossScale(*scale)) if scale else state)


def read_arrays(
    directory: str | os.PathLike[str],
    leaves: Leaves | None,
    *,
    step: int | None = None,
    heartbeat: Callable[[], None] = lambda: None,
    partial: int | None = None,
    reader: Reader | None = None,
    keeps_scale: bool = False,
) -> Restored | None:
    """Restores arrays by their paths in a state, in a list.

    Args:
      directory: see `read`.
      leaves: path and shape of each array, as `orbax_arrays.leaves_with_paths` returns them. None means
        all stored arrays, in a dict by their stored paths.
      step: see `read`.
      heartbeat: see `read`.
      partial: the format of the paths (`manifest.FORMAT`), if the state may have other arrays too, which are
        not read. None means that the leaves are a whole state in the newest format.
      reader: reads the verified files in place of `orbax_arrays.read`.
      keeps_scale: whether the list ends with the arrays of a stored loss scale that `leaves` lack.
    """
    root = step_folders.resolve_root(directory)
    exchange = keepalive.begin_exchange("restore", heartbeat)
    is_first = coordinator.is_first()
    candidates = exchange.announce(_list_candidates(root, step) if is_first else None)

    if step is not None:
        if step not in candidates:
            raise Refused(f"there is no step {step} in {root}; it holds the steps {candidates}")
        candidates = [step]
    if not candidates:
        return None

    rejections: list[str] = []
    removed_count = 0
    while candidates:
        candidate = candidates.pop()
        with step_folders.open_local_root(root) as local_root:
            result = _try_restore_step(
                root,
                local_root,
                candidate,
                leaves,
                exchange,
                partial=partial,
                reader=reader,
                keeps_scale=keeps_scale,
            )
        if isinstance(result, Restored):
            return result._replace(refused=tuple(rejections))
        if manifest.NEWER in result:
            raise Refused(f"step {candidate} in {root} cannot be read: {result}")

        if step is None and removed_count < MAX_REMOVED_STEPS:
            current_steps = exchange.announce(step_folders.steps(root) if is_first else None)
            if current_steps and candidate not in current_steps:
                # The step was not damaged: a running training has replaced it with a newer one.
                candidates = current_steps
                rejections = []
                removed_count += 1
                continue
        rejections.append(f"step {candidate} refused: {result}")

    raise NothingIntact(
        f"no step in {root} can be restored; all stay as they are. To start from scratch, choose another "
        "folder:\n  " + "\n  ".join(rejections)
    )


def _list_candidates(root: Path, step: int | None) -> list[int]:
    """The steps to choose from. A given step is checked alone, because each step costs a request."""
    if step is not None and step_folders.has_step(root, step):
        return [step]
    return step_folders.steps(root)


def _try_restore_step(
    root: Path,
    local_root: Path,
    step: int,
    wanted: Leaves | None,
    exchange: keepalive.Exchange,
    *,
    partial: int | None,
    reader: Reader | None,
    keeps_scale: bool,
) -> Restored | str:
    """Restores the arrays of a step, or returns a description of the fault that any process found."""
    step_folder = root / str(step)
    local_folder = local_root / str(step)
    metadata, listing, fault = verified_files.fetch_metadata(step_folder, local_folder)
    fault = _agree_on_fault(exchange, fault)
    if fault:
        return fault

    leaves = wanted
    if leaves is None:
        leaves = stored_leaves.list_stored(metadata)
        partial = metadata["format"]
    elif keeps_scale:
        leaves = [*leaves, *stored_leaves.list_loss_scale(metadata, leaves)]
    plan = stored_leaves.plan_restore(step, metadata, leaves, partial=partial)
    targets = orbax_arrays.make_targets(plan.needed)
    fault = verified_files.fetch_arrays(
        step_folder, local_folder, listing, targets, heartbeat=exchange.report_progress
    )
    fault = _agree_on_fault(exchange, fault)
    if fault:
        return fault

    # The run or the site that has saved the step may remove it at any time. Orbax then raises errors of many
    # types, or reads missing data as zeros. So the files are checked again before the result or the error is
    # trusted.
    data: dict[str, jax.Array] = {}
    reader = reader or orbax_arrays.read
    try:
        data = reader(local_root, step, targets)
    except Exception:
        fault = verified_files.describe_change(step_folder, local_folder, listing)
        if not fault:
            raise

    # Only process 0 gets the faults, once all processes have read.
    faults = exchange.collect(fault)
    if faults:
        fault = _find_first_fault(faults)
        if not fault:
            fault = verified_files.describe_change(step_folder, local_folder, listing)
    fault = exchange.announce(fault)
    if fault:
        return fault

    arrays = stored_leaves.build_leaves(data, plan, leaves)
    restored_leaves = [(name, array) for (name, _), array in zip(leaves, arrays, strict=True)]
    checks.check_fits(
        step, orbax_arrays.describe_leaves(restored_leaves), orbax_arrays.describe_leaves([*leaves])
    )
    state = _index_by_path(restored_leaves) if wanted is None else arrays
    return Restored(state, step, metadata["extra"], ())


def _index_by_path(leaves: Leaves) -> dict[str, jax.Array]:
    """A path that a custom pytree gives to several leaves gets their positions."""
    counts = Counter(path for path, _ in leaves)
    return {path if counts[path] == 1 else f"{path}#{i}": x for i, (path, x) in enumerate(leaves)}


def _agree_on_fault(exchange: keepalive.Exchange, own_fault: str) -> str:
    """Gives all processes the first fault that any of them has found; empty if there is none."""
    faults = exchange.collect(own_fault)
    return exchange.announce(_find_first_fault(faults))


def _find_first_fault(faults: list[str]) -> str:
    return next(filter(None, faults), "")
