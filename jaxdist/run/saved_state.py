"""The state of a run on disk: its checkpoints, and the frozen arrays, which are stored only once."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

import jax

from jaxdist.algorithms.base import State
from jaxdist.checkpoint import async_save, checkpoint, step_folders
from jaxdist.checkpoint.reading import Restored
from jaxdist.errors import Refused
from jaxdist.features.partition import frozen_entries, with_frozen
from jaxdist.run.context import RunContext

# Subfolders of the run folder.
CHECKPOINTS, FROZEN = "checkpoints", "frozen"


def saving(
    context: RunContext,
    subfolder: str = CHECKPOINTS,
    *,
    algorithm: str = "",
    keep: step_folders.Retention = None,
    asynchronously: bool = True,
) -> AbstractContextManager[async_save.Saver]:
    """Opens a folder of checkpoints in a run. Every checkpoint of a run is written through this function."""
    return async_save.saving(
        context.folder / subfolder,
        keep=keep,
        method=algorithm,
        asynchronously=asynchronously,
        assert_lock_held=context.assert_lock_held,
        heartbeat=context.heartbeat,
    )


def write_frozen(context: RunContext, state: State) -> None:
    """Saves the frozen arrays of a state, unless the run has them already."""
    frozen = frozen_entries(state)
    if jax.tree.leaves(frozen):
        with saving(context, FROZEN, asynchronously=False) as saver:
            saver.save(0, frozen)


def read(
    folder: Path,
    like: State,
    *,
    step: int | None = None,
    heartbeat: Callable[[], None] = lambda: None,
) -> Restored | None:
    """Restores the newest intact checkpoint of a run, or that of a step; None if there is none.

    Args:
      folder: the run's folder.
      like: arrays or shapes with shardings, as for `checkpoint.restore`.
      step: the step of the checkpoint.
      heartbeat: called whenever any process makes progress.

    Raises:
      Refused: see `checkpoint.restore`, or the frozen arrays are gone.
    """
    frozen = frozen_entries(like)
    changing = with_frozen(like, {})
    restored = checkpoint.read(folder / CHECKPOINTS, changing, step=step, heartbeat=heartbeat)
    if restored is None or not jax.tree.leaves(frozen):
        return restored
    stored: Any = checkpoint.read(folder / FROZEN, frozen, heartbeat=heartbeat)
    if stored is None:
        raise Refused(f"{folder / FROZEN} is gone, which holds the frozen parameters of this run")
    return restored._replace(state=with_frozen(restored.state, stored.state))
