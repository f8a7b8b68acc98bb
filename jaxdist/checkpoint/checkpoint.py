"""Checkpoints written by Orbax, with a manifest of checksums that is verified before restoring.

A step is a directory `<directory>/<step>`. Each process writes its own shards into it, with Orbax. At the end
`manifest.json` is added, with the size and the SHA-256 of every file. A step is *intact* if it has a manifest
and all files match it. Only intact steps are restored, and an intact step is never overwritten. A state that
contains NaN is not saved.

The directory may be a URL (`jaxdist/storage/paths.py`). Then each process writes to a temporary directory on
its host, and uploads its files; the manifest is the last object. To restore, each process downloads the files
that its devices need.
"""

import os
from typing import Any

from jaxdist.checkpoint import step_folders
from jaxdist.checkpoint.reading import Restored as Restored
from jaxdist.checkpoint.reading import read as read
from jaxdist.checkpoint.writing import PreparedState as PreparedState
from jaxdist.checkpoint.writing import prepare_state as prepare_state
from jaxdist.checkpoint.writing import write as write
from jaxdist.errors import NothingIntact as NothingIntact
from jaxdist.errors import Refused
from jaxdist.processes import coordinator
from jaxdist.storage import paths
from jaxdist.type_aliases import PyTree
from jaxdist.utils.any_mesh import under_any_mesh
from jaxdist.utils.arguments import check_period


@under_any_mesh
def save(
    directory: str | os.PathLike[str],
    step: int,
    state: PyTree,
    *,
    extra: dict[str, Any] | None = None,
    keep: int | None = None,
    rolled_back: bool = False,
) -> None:
    """Saves a state, and returns when it is on disk and verifiable.

    With several processes, all must call this function, with a `directory` that all hosts share. The remains
    of interrupted saves are removed first. If the step exists but is damaged, its directory is renamed to
    `<step>.refused-<n>`.

    Args:
      directory: holds one directory per step; created if missing. A path, or a URL such as `gs://bucket/run`.
      step: the step number.
      state: a `State` or any pytree of JAX arrays, including keys made by `jax.random.key`.
      extra: a dict to store with the state; it must survive a round trip through JSON.
      keep: how many of the newest steps to keep, including this one; None keeps all.
      rolled_back: whether the loop has gone back to an earlier checkpoint. The saved steps from this one on
        are then renamed like damaged ones, so that `restore` takes this one.

    Raises:
      NotFinite: a leaf contains NaN; the message names the leaf and the worker. Nothing was changed.
      Refused: a leaf is not a JAX array, JSON would change `extra`, or an intact step of this or a higher
        number exists. Nothing was changed.
      NoRoom: the step could not be written, usually because the disk is full. Its files are removed; earlier
        steps are unchanged.

    Example:
      >>> import tempfile, jax.numpy as jnp, jaxdist as jd
      >>> folder = tempfile.TemporaryDirectory()
      >>> jd.checkpoint.save(folder.name, 100, {"w": jnp.ones(3)}, extra={"epoch": 2})
      >>> jd.checkpoint.steps(folder.name)
      [100]
      >>> folder.cleanup()
    """
    coordinator.check_connected("jd.checkpoint.save")
    step = check_period("step", step, least=0)
    if keep is not None:
        keep = check_period("keep", keep)
    paths.check_for_checkpoints(paths.folder(directory))
    prepared = prepare_state(state, extra=extra)
    if rolled_back:
        step_folders.set_aside(directory, after=step - 1)
    else:
        _check_no_later_step(directory, step)
    write(directory, step, prepared, keep=keep)


def _check_no_later_step(directory: str | os.PathLike[str], step: int) -> None:
    """Rejects a step that `restore` would pass over. A damaged one, from which a loop falls back, is none."""
    newest = None
    if coordinator.is_first() and max(step_folders.steps(directory), default=step) > step:
        newest = step_folders.latest(directory)
    newest = coordinator.broadcast_json("newest step", newest)
    if newest is not None and newest > step:
        raise Refused(
            f"{directory} already holds step {newest}, which a restore would take in place of step {step}: "
            "save a new training in another folder, or write rolled_back=True if the loop has gone back"
        )


@under_any_mesh
def restore(
    directory: str | os.PathLike[str],
    like: PyTree = None,
    *,
    step: int | None = None,
) -> Restored | None:
    """Restores the newest intact step, bit for bit, onto the devices of `like`.

    With several processes, all restore the same step: the newest that is intact for all of them.

    Args:
      directory: the directory given to `save`.
      like: a state of arrays or of `jax.ShapeDtypeStruct`s with the expected tree, shapes and dtypes. Its
        shardings may differ from those of the saved state. Leaves without a sharding go to the first device.
        Without `like`, the state is a dict of all arrays by their stored paths, in the memory of the host.
        A `State` also gets a stored loss scale that `like` lacks.
      step: the step to restore; None restores the newest intact one.

    Returns:
      A `Restored`; None if the directory holds no step.

    Raises:
      NothingIntact: no step is intact; the message lists the reasons. It is a `Refused`.
      Refused: the newest intact step does not match the tree, shapes or dtypes of `like`. Arrays are only
        cast to master weights, and no older step is tried.

    Example:
      >>> import tempfile, jax.numpy as jnp, jaxdist as jd
      >>> folder = tempfile.TemporaryDirectory()
      >>> jd.checkpoint.save(folder.name, 100, {"w": jnp.ones(3)}, extra={"epoch": 2})
      >>> found = jd.checkpoint.restore(folder.name, {"w": jnp.zeros(3)})
      >>> found.step, found.state["w"].tolist(), found.extra
      (100, [1.0, 1.0, 1.0], {'epoch': 2})
      >>> jd.checkpoint.restore(folder.name).state
      {"['w']": Array([1., 1., 1.], dtype=float32)}
      >>> folder.cleanup()
    """
    return read(directory, like, step=step, keeps_scale=True)
