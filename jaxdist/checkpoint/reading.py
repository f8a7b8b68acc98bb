"""Restores the newest checkpoint that is intact for all processes; each reads what its devices need."""

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import jax

from jaxdist.checkpoint import checks, orbax_arrays, step_folders, stored_leaves, verified_files
from jaxdist.checkpoint.stored_leaves import Leaves
from jaxdist.deprecated import keep_arguments
from jaxdist.errors import NothingIntact, Refused
from jaxdist.processes import coordinator, keepalive
from jaxdist.storage import manifest
from jaxdist.type_aliases import PyTree

# A running training may replace its checkpoints faster than they are read. A reader gives up after this many
# have vanished.
MOST_REMOVED = 10
Reader = Callable[[Path, int, dict[str, jax.ShapeDtypeStruct]], dict[str, Any]]


@keep_arguments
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
) -> Restored | None:
    """Restores a state; see `checkpoint.restore`.

    Args:
      directory: see `checkpoint.restore`.
      like: see `checkpoint.restore`.
      step: see `checkpoint.restore`.
      heartbeat: called whenever any process makes progress.
    """
    leaves = orbax_arrays.leaves_with_paths(like)
    restored = read_arrays(directory, leaves, step=step, heartbeat=heartbeat)
    if restored is None:
        return None
    return restored._replace(state=jax.tree.unflatten(jax.tree.structure(like), restored.state))


def read_arrays(
    directory: str | os.PathLike[str],
    leaves: Leaves,
    *,
    step: int | None = None,
    heartbeat: Callable[[], None] = lambda: None,
    partial: int | None = None,
    reader: Reader | None = None,
) -> Restored | None:
    """Restores arrays by their paths in a state, in a list.

    Args:
      directory: see `read`.
      leaves: path and shape of each array, as `orbax_arrays.leaves_with_paths` returns them.
      step: see `read`.
      heartbeat: see `read`.
      partial: the format of the paths (`manifest.FORMAT`), if the state may have other arrays too, which are
        not read. None means that the leaves are a whole state in the newest format.
      reader: reads the verified files in place of `orbax_arrays.read`.
    """
    root = step_folders.root_of(directory)
    others = keepalive.exchange("restore", heartbeat)
    first = coordinator.is_first()
    present = others.announce(_present(root, step) if first else None)
    if step is not None:
        if step not in present:
            raise Refused(f"there is no step {step} in {root}; it holds the steps {present}")
        present = [step]
    if not present:
        return None
    refused: list[str] = []
    removed = 0
    while present:
        number = present.pop()
        with step_folders.local_folder(root) as local:
            restored = _restored(
                root, local, number, leaves, others, partial=partial, reader=reader
            )
        if isinstance(restored, Restored):
            return restored._replace(refused=tuple(refused))
        if manifest.NEWER in restored:
            raise Refused(f"step {number} in {root} cannot be read: {restored}")
        if step is None and removed < MOST_REMOVED:
            now = others.announce(step_folders.steps(root) if first else None)
            if now and number not in now:  # a running training has saved a newer step
                present, refused, removed = now, [], removed + 1
                continue
        refused.append(f"step {number} refused: {restored}")
    raise NothingIntact(
        f"no step in {root} can be restored; all stay as they are. To start from scratch, choose another "
        "folder:\n  " + "\n  ".join(refused)
    )


def _present(root: Path, step: int | None) -> list[int]:
    """The steps to choose from. A given step is checked alone, because each step costs a request."""
    if step is not None and step_folders.has_step(root, step):
        return [step]
    return step_folders.steps(root)


def _restored(
    root: Path,
    local: Path,
    step: int,
    leaves: Leaves,
    others: keepalive.Exchange,
    *,
    partial: int | None,
    reader: Reader | None,
) -> Restored | str:
    """Restores the arrays of a step, or returns a description of the fault that any process found."""

    def of_any(fault: str) -> str:
        return others.announce(next(filter(None, others.collect(fault)), ""))

    stored, fetched = root / str(step), local / str(step)
    about, listed, fault = verified_files.read_about(stored, fetched)
    if fault := of_any(fault):
        return fault
    plan = stored_leaves.plan(step, about, leaves, partial=partial)
    targets = orbax_arrays.targets_of(plan.needed)
    fault = verified_files.read_arrays(stored, fetched, listed, targets, heartbeat=others.tell)
    if fault := of_any(fault):
        return fault
    # The run or the site that has saved the step may remove it at any time. Orbax then raises errors of many
    # types, or reads missing data as zeros. So the files are checked again before the result or the error is
    # trusted.
    data: dict[str, jax.Array] = {}
    try:
        data = (reader or orbax_arrays.read)(local, step, targets)
    except Exception:
        if not (fault := verified_files.change(stored, fetched, listed)):
            raise
    # Only process 0 gets the faults, once all processes have read.
    if faults := others.collect(fault):
        fault = next(filter(None, faults), "") or verified_files.change(stored, fetched, listed)
    if fault := others.announce(fault):
        return fault
    arrays = stored_leaves.made_from(data, plan, leaves)
    read = [(name, x) for (name, _), x in zip(leaves, arrays, strict=True)]
    checks.check_fits(step, orbax_arrays.signature(read), orbax_arrays.signature([*leaves]))
    return Restored(arrays, step, about["extra"], ())
