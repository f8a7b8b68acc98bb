"""The state of a run on disk: its checkpoints, and beside them once what never changes."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax

from jaxdist.algorithms.base import State
from jaxdist.checkpoint import checkpoint, step_folders
from jaxdist.checkpoint.reading import Restored
from jaxdist.errors import Refused
from jaxdist.features.partition import frozen_entries, with_frozen

# In the run's folder.
CHECKPOINTS, FROZEN = "checkpoints", "frozen"


def write_frozen(
    folder: Path, state: State, *, check: Callable[[], None], moved: Callable[[], None]
) -> None:
    """Saves the frozen entries of a state, unless the run has them already."""
    frozen = frozen_entries(state)
    if jax.tree.leaves(frozen) and not step_folders.steps(folder / FROZEN):
        ready = checkpoint.ready(frozen)
        checkpoint.write(folder / FROZEN, 0, ready, check=check, moved=moved)


def read(
    folder: Path, like: State, *, step: int | None = None, moved: Callable[[], None] = lambda: None
) -> Restored | None:
    """Restores the newest intact checkpoint of a run, or that of a step; None if there is none.

    Args:
      folder: the run's folder.
      like: arrays or shapes with shardings, as for `checkpoint.restore`.
      step: the step of the checkpoint.
      moved: called whenever any process gets on.

    Raises:
      Refused: see `checkpoint.restore`, or the frozen entries are gone.
    """
    frozen = frozen_entries(like)
    changing = with_frozen(like, {})
    restored = checkpoint.read(folder / CHECKPOINTS, changing, step=step, moved=moved)
    if restored is None or not jax.tree.leaves(frozen):
        return restored
    stored: Any = checkpoint.read(folder / FROZEN, frozen, moved=moved)
    if stored is None:
        raise Refused(f"{folder / FROZEN} is gone, which holds the frozen parameters of this run")
    return restored._replace(state=with_frozen(restored.state, stored.state))
