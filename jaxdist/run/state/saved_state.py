"""The state of a run on disk: its checkpoints, and the frozen arrays, which are stored only once."""

import re
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path

import jax

from jaxdist.algorithms.base import State
from jaxdist.algorithms.features.partition import get_frozen_arrays, with_frozen
from jaxdist.checkpoint import async_save, checkpoint, orbax_arrays, step_folders, stored_chunks
from jaxdist.checkpoint.reading import Restored, read_arrays
from jaxdist.errors import Refused
from jaxdist.processes import coordinator
from jaxdist.processes.context import RunContext
from jaxdist.run.record.run_folder import CHECKPOINTS as CHECKPOINTS
from jaxdist.storage import paths
from jaxdist.type_aliases import PyTree

# Subfolders of the run folder.
FROZEN = "frozen"
MODEL = "model"
# Keys of a checkpoint's `extra`: its metrics, and the name and the direction of `Keep.best`.
EVALUATION = "evaluation"
BEST = "best"
# The same for what the sites of `jd.Joint` have decided: the best step, and the length of the training that
# they have stopped early. Both are 0 until then.
BEST_STEP = "best_step"
STOPPED_EARLY = "stopped_early"
# After a change of roles at step N, model/until_N/ describes the checkpoints up to N, and has this file.
MIGRATION = "migration.txt"


def saving(
    context: RunContext,
    subfolder: str = CHECKPOINTS,
    *,
    algorithm: str = "",
    keep: step_folders.Retention = None,
    asynchronously: bool = True,
) -> AbstractContextManager[async_save.Saver]:
    """Opens a folder of checkpoints in a run. Every checkpoint of a run is written through this function."""
    return async_save.open_saver(
        context.folder / subfolder,
        keep=keep,
        method=algorithm,
        asynchronously=asynchronously,
        assert_lock_held=context.assert_lock_held,
        heartbeat=context.heartbeat,
    )


def write_frozen(context: RunContext, state: State) -> None:
    """Saves the frozen arrays of a state, unless the run has them already."""
    frozen = get_frozen_arrays(state)
    if not jax.tree.leaves(frozen):
        return

    step = int(state.step)
    first_step = _prepare_frozen_folder(context.folder, step) if coordinator.is_first() else 0
    first_step = coordinator.broadcast_json("frozen step", first_step)
    with saving(context, FROZEN, asynchronously=False) as saver:
        saver.save(first_step, frozen)


def _prepare_frozen_folder(folder: Path, step: int) -> int:
    """Clears away outdated frozen arrays, and returns the number under which to store those of a step."""
    if not step_folders.steps(folder / CHECKPOINTS):
        # A start that has saved no step may have had other frozen arrays.
        for stale in step_folders.steps(folder / FROZEN):
            step_folders.discard(step_folders.resolve_root(folder / FROZEN) / str(stale))

    earlier_migrations = [x for x in list_migrations(folder) if x <= step]
    if not earlier_migrations:
        return 0
    step_folders.set_aside(folder / FROZEN, after=step)  # They may be for other roles.
    return earlier_migrations[-1] + 1


def find_frozen_step(folder: Path, step: int) -> int | None:
    """The number under which the frozen arrays of a checkpoint are stored: the first step that has them."""
    return max((x for x in step_folders.steps(folder / FROZEN) if x <= step), default=None)


def list_migrations(folder: Path) -> list[int]:
    """The steps after which arrays of a run have changed their role, in order."""
    steps = []
    for child in paths.children(folder / MODEL):
        match = re.fullmatch(r"until_(\d+)", child.name)
        if match and paths.exists(child / MIGRATION):
            steps.append(int(match[1]))
    return sorted(steps)


def find_model_folder(folder: Path, step: int | None) -> Path:
    """The folder that says how a model follows from a checkpoint; None means the newest intact one."""
    migrations = list_migrations(folder)
    if migrations and step is None:
        step = step_folders.latest(folder / CHECKPOINTS)
    later_migrations = [x for x in migrations if x >= (step or 0)]
    if later_migrations:
        return folder / MODEL / f"until_{later_migrations[0]}"
    return folder / MODEL


def record_migration(folder: Path, step: int, lines: Sequence[str]) -> None:
    """Keeps the description of the checkpoints up to a step, which the next save would replace."""
    source = find_model_folder(folder, step)
    target = folder / MODEL / f"until_{step}"
    paths.make(target)
    for file, is_folder in paths.entries(source).items():
        if source != target and not is_folder() and file.name != MIGRATION:
            paths.write(target / file.name, paths.read(file))
    paths.write(target / MIGRATION, "\n".join([*lines, ""]))  # This completes the folder.
    for later in list_migrations(folder):
        if later > step:  # The run has fallen back to an earlier checkpoint.
            paths.unlink(folder / MODEL / f"until_{later}" / MIGRATION)


def read(
    folder: Path,
    like: State,
    *,
    step: int | None = None,
    heartbeat: Callable[[], None] = lambda: None,
    held: Callable[[], PyTree] = dict,
) -> Restored | None:
    """Restores the newest intact checkpoint of a run, or that of a step; None if there is none.

    Args:
      folder: the run's folder.
      like: arrays or shapes with shardings, as for `checkpoint.restore`.
      step: the step of the checkpoint.
      heartbeat: called whenever any process makes progress.
      held: returns frozen arrays that are on the devices already. The state shares those that equal the
        stored ones.

    Raises:
      Refused: see `checkpoint.restore`, or the frozen arrays are gone.
    """
    frozen = get_frozen_arrays(like)
    changing = with_frozen(like, {})
    restored = checkpoint.read(folder / CHECKPOINTS, changing, step=step, heartbeat=heartbeat)
    if restored is None or not jax.tree.leaves(frozen):
        return restored

    held_arrays = {str(index): x for index, x in enumerate(jax.tree.leaves(held()))}
    reader = (
        partial(stored_chunks.read_unless_held, held_arrays) if held_arrays else orbax_arrays.read
    )
    stored = read_arrays(
        folder / FROZEN,
        orbax_arrays.leaves_with_paths(frozen),
        step=find_frozen_step(folder, restored.step),
        heartbeat=heartbeat,
        reader=reader,
    )
    if stored is None:
        raise Refused(f"{folder / FROZEN} is gone, which holds the frozen parameters of this run")
    frozen = jax.tree.structure(frozen).unflatten(stored.state)
    return restored._replace(state=with_frozen(restored.state, frozen))
