"""The folders of saved steps: lists, prunes and renames them, and cleans up interrupted saves."""

import contextlib
import os
from collections.abc import Callable, Collection, Iterator
from pathlib import Path

from jaxdist.errors import Refused
from jaxdist.processes import coordinator
from jaxdist.storage import manifest, paths, scratch

# Part of the folder name of steps that are not committed yet, and of steps that are being deleted.
UNFINISHED = ".orbax-checkpoint-tmp"
# In object storage, a file with the number of the step that is being saved. It exists from before the first
# upload until the manifest is written, so a step of that number without a manifest is an interrupted save.
# The first releases wrote it on a disk as well.
SAVING = "saving"

# How many of the newest steps to keep; or a function from all saved steps to those to keep; None keeps all.
Retention = int | Callable[[list[int]], Collection[int]] | None


def steps(directory: str | os.PathLike[str]) -> list[int]:
    """The committed steps in a directory, oldest first, intact or not.

    Args:
      directory: see `save`; it may be missing.

    Example:
      >>> import tempfile, jax.numpy as jnp, jaxdist as jd
      >>> folder = tempfile.TemporaryDirectory()
      >>> for step in (10, 20):
      ...     jd.checkpoint.save(folder.name, step, {"w": jnp.ones(3)})
      >>> jd.checkpoint.steps(folder.name)
      [10, 20]
      >>> folder.cleanup()
    """
    root = resolve_root(directory)
    interrupted_save = find_interrupted_save(root)
    committed_steps = []
    for path, is_folder in paths.entries(root).items():
        if _is_number(path.name) and path != interrupted_save and is_folder():
            committed_steps.append(int(path.name))
    return sorted(committed_steps)


def has_step(root: Path, step: int) -> bool:
    """Whether `steps` would list a step, which is more than an emptied folder of an object store."""
    path = root / str(step)
    # This is one request to an object store if there is no such step.
    is_folder = paths.entries(root).get(path)
    if not (is_folder and is_folder()) or path == find_interrupted_save(root):
        return False
    return not paths.is_remote(root) or bool(paths.files_below(path))


def _is_number(name: str) -> bool:
    return name.isascii() and name.isdecimal() and name == str(int(name))


def latest(directory: str | os.PathLike[str]) -> int | None:
    """The newest intact step; damaged steps are skipped.

    All files of a step are read to verify their checksums, also in object storage. Processes do not
    synchronize here, so their results may differ while a step is being saved.

    Args:
      directory: see `save`.

    Returns:
      The step, or None if no step is intact.

    Example:
      >>> import tempfile, jax.numpy as jnp, jaxdist as jd
      >>> folder = tempfile.TemporaryDirectory()
      >>> jd.checkpoint.latest(folder.name) is None
      True
      >>> jd.checkpoint.save(folder.name, 10, {"w": jnp.ones(3)})
      >>> jd.checkpoint.latest(folder.name)
      10
      >>> folder.cleanup()
    """
    root = paths.folder(directory)
    for step in reversed(steps(root)):
        if not manifest.find_fault(root / str(step)):
            return step
    return None


def set_aside(directory: str | os.PathLike[str], *, after: int) -> list[str]:
    """Renames all steps after the restored one to `<step>.refused-<n>`.

    These steps are damaged, otherwise the newest of them would have been restored. Under its old name, a
    damaged step would be skipped when the run saves that step again.

    Args:
      directory: see `restore`. With several processes all call this function, and the first one renames.
      after: the restored step.

    Returns:
      A message for the user for each renamed step, on the first process.
    """
    root = resolve_root(directory)
    if not coordinator.is_first():
        return []

    messages = []
    for step in steps(root):
        if step > after:
            new_path = find_unused_name(root / str(step))
            paths.move(root / str(step), new_path)
            messages.append(f"step {step} is set aside as {new_path.name}")
    return messages


def resolve_root(directory: str | os.PathLike[str]) -> Path:
    """The folder of all steps; absolute and without `..`, as Orbax and TensorStore require."""
    root = paths.folder(directory)
    if paths.is_remote(root):
        return root
    return root.resolve() if ".." in root.parts else root.absolute()


@contextlib.contextmanager
def open_local_root(root: Path) -> Iterator[Path]:
    """The folder of all steps for Orbax: `root` itself, or a temporary local folder if `root` is a URL."""
    if not paths.is_remote(root):
        yield root
        return
    with scratch.create_folder() as folder:
        yield folder


def begin_save(root: Path, step: int, *, assert_lock_held: Callable[[], None]) -> None:
    """Prepares the folder of all steps for a new one; see `checkpoint.write`.

    Raises:
      Refused: there is an intact step of this number.
      OSError: the folder cannot be written.
    """
    path = root / str(step)
    entries = paths.children(root)
    exists = path in entries and path != find_interrupted_save(root)
    if exists and not manifest.find_fault(path):
        raise Refused(f"{root} already holds an intact step {step}, which is not overwritten")

    assert_lock_held()
    paths.make(root)
    clean(root, entries)
    if exists:
        paths.move(path, find_unused_name(path))
    if paths.is_remote(root):
        paths.write(root / SAVING, str(step))
    else:
        (root / name_unfinished_folder(step)).mkdir()


def name_unfinished_folder(step: int) -> str:
    """The name of the local folder of a step until it is committed."""
    return f"{step}{UNFINISHED}"


def find_interrupted_save(root: Path) -> Path | None:
    """The folder of an interrupted save that Orbax had committed, but that has no manifest."""
    try:
        name = paths.read(root / SAVING).decode("utf-8", "replace")
    except OSError:
        return None
    if not (name.isascii() and name.isdecimal()):
        return None

    step_folder = root / name
    if paths.is_folder(step_folder) and not paths.exists(step_folder / manifest.MANIFEST):
        return step_folder
    return None


def clean(root: Path, entries: list[Path] | None = None) -> None:
    """Removes the remains of interrupted saves; `entries` are those of the folder, if they are known."""
    interrupted_save = find_interrupted_save(root)
    if interrupted_save is not None:
        discard(interrupted_save)

    if entries is None:
        entries = paths.children(root)
    for path in entries:
        is_unfinished = UNFINISHED in path.name and path.name.split(".")[0].isdecimal()
        if is_unfinished and paths.is_folder(path):
            paths.remove(path)


def prune(
    root: Path,
    step: int,
    *,
    keep: int | Callable[[list[int]], Collection[int]],
    assert_lock_held: Callable[[], None],
) -> None:
    """Removes the steps that `keep` does not select, after `step` is saved; see `checkpoint.write`."""
    # Newer steps belong to an abandoned run: they are neither counted nor removed.
    older_steps = [
        old_step
        for old_step in steps(root)
        if old_step < step and paths.exists(root / str(old_step) / manifest.MANIFEST)
    ]
    run_steps = [*older_steps, step]
    retained_steps = set(run_steps[-keep:] if isinstance(keep, int) else keep(run_steps))

    for old_step in older_steps:
        if old_step not in retained_steps:
            assert_lock_held()
            discard(root / str(old_step))


def discard(path: Path) -> None:
    """Removes a step. If interrupted, the step is still complete, or `steps` no longer lists it."""
    if not paths.is_remote(path):
        unlisted_folder = path.with_name(f"{path.name}{UNFINISHED}")
        paths.move(path, unlisted_folder)
        paths.remove(unlisted_folder)
        return
    # Objects cannot be renamed, so the step is first marked as an interrupted save.
    paths.write(path.parent / SAVING, path.name)
    paths.unlink(path / manifest.MANIFEST, missing_ok=True)
    paths.remove(path)
    paths.unlink(path.parent / SAVING, missing_ok=True)


def find_unused_name(path: Path) -> Path:
    """The first free name `<step>.refused-<n>`."""
    number = 1
    while True:
        candidate = path.with_name(f"{path.name}.refused-{number}")
        if not paths.exists(candidate):
            return candidate
        number += 1
