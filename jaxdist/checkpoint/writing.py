"""Writes a checkpoint: all processes together, each its own shards, so that it exists whole or not at all."""

import contextlib
import json
import os
from collections.abc import Callable, Iterator
from functools import cache, partial
from importlib import metadata
from pathlib import Path
from typing import Any, NamedTuple

from jaxdist.checkpoint import checks, orbax_arrays, step_folders, step_parts
from jaxdist.errors import NoRoom, Refused
from jaxdist.processes import coordinator, keepalive
from jaxdist.processes.lifecycle import exits
from jaxdist.storage import manifest, paths
from jaxdist.type_aliases import PyTree


class PreparedState(NamedTuple):
    """A state that has been checked and is ready to be written.

    Attributes:
      about: the metadata, as JSON: the format, the version of jaxdist, the algorithm, `extra`, and the path,
        shape and dtype of every leaf.
      arrays: the data of every leaf, by its position in the tree.
    """

    about: dict[str, Any]
    arrays: dict[str, Any]


def prepare_state(
    state: PyTree, *, extra: dict[str, Any] | None = None, method: str = ""
) -> PreparedState:
    """Checks a state before it is saved. The result holds the arrays of the state, not copies.

    Args:
      state: see `save`.
      extra: see `save`.
      method: the name of the algorithm, which is recorded with the state.

    Raises:
      NotFinite: see `save`.
      Refused: see `save`.
    """
    leaves = orbax_arrays.leaves_with_paths(state)
    checks.check_values(leaves)
    about = {
        "format": manifest.FORMAT,
        "jaxdist": _read_version(),
        "method": method,
        "extra": checks.check_extra(extra),
        "leaves": orbax_arrays.describe_leaves(leaves),
    }

    if len(json.dumps(about)) > manifest.JSON_BYTES:
        raise Refused(
            f"extra and the names of all leaves exceed {manifest.JSON_BYTES} bytes of JSON"
        )
    return PreparedState(about, orbax_arrays.collect_arrays(leaves))


@cache
def _read_version() -> str:
    """The version of jaxdist. Finding it takes milliseconds, during which the devices would wait."""
    return metadata.version("jaxdist")


def write(
    directory: str | os.PathLike[str],
    step: int,
    prepared: PreparedState,
    *,
    keep: step_folders.Retention = None,
    assert_lock_held: Callable[[], None] = lambda: None,
    heartbeat: Callable[[], None] = lambda: None,
    name: str = "save",
    copied: Callable[[], None] | None = None,
) -> None:
    """Writes a state that `prepare_state` has checked.

    A thread may call this function while the training loop runs, because it starts no program that several
    processes share.

    Args:
      directory: see `checkpoint.save`.
      step: see `checkpoint.save`.
      prepared: the result of `prepare_state`.
      keep: see `checkpoint.save`; or a function `keep(steps)` that returns the steps to keep. The new step is
        always kept.
      assert_lock_held: called before the first change and before the step is committed; raises an
        OSError if another process has taken over the folder.
      heartbeat: called whenever any process makes progress.
      name: the name of the exchange between the processes. Threads that write at the same time need different
        names.
      copied: see `orbax_arrays.write`; only for a thread without an event loop.

    Raises:
      Refused: see `checkpoint.save`.
      NoRoom: see `checkpoint.save`.
    """
    root = step_folders.resolve_root(directory)
    destination = root / str(step)
    exchange = keepalive.begin_exchange(name, heartbeat)

    def begin() -> None:
        with _clean_up_on_failure(root, step, prepared.arrays, assert_lock_held):
            step_folders.begin_save(root, step, assert_lock_held=assert_lock_held)

    def commit(folder: Path, parts: list[dict[str, Any]]) -> None:
        with _clean_up_on_failure(root, step, prepared.arrays, assert_lock_held):
            for part in parts:
                if "fault" in part:
                    raise NoRoom(part["fault"])
            step_parts.commit(
                folder,
                destination,
                parts,
                prepared.about,
                assert_lock_held=assert_lock_held,
                heartbeat=exchange.report_progress,
            )

    with step_folders.open_local_root(root) as local_root:
        folder = local_root / step_folders.name_unfinished_folder(step)
        write_arrays = partial(
            orbax_arrays.write, folder / step_parts.STATE, prepared.arrays, copied=copied
        )
        if paths.is_remote(root):
            # The arrays go to a temporary folder first, so that the copy waits for no request.
            fault = _catch_fault(write_arrays)
            _run_on_first_process(exchange, begin)
        else:
            _run_on_first_process(exchange, begin)
            fault = _catch_fault(write_arrays)

        # A process that has failed reports its fault in place of its part, so that no other waits for it.
        deliver_part = partial(
            step_parts.publish_part, folder, destination, heartbeat=exchange.report_progress
        )
        parts = exchange.collect(fault or _catch_fault(deliver_part))
        _run_on_first_process(exchange, partial(commit, folder, parts))

    if coordinator.is_first():
        paths.unlink(root / step_folders.SAVING, missing_ok=True)
        if keep is not None:
            step_folders.prune(root, step, keep=keep, assert_lock_held=assert_lock_held)


def _catch_fault(work: Callable[[], object]) -> object:
    """Calls a function and returns its result, or `{"fault": message}` if it fails."""
    try:
        return work()
    except (OSError, ValueError, RuntimeError) as error:
        if isinstance(error, RuntimeError) and exits.is_runtime_failure(error):
            raise  # Another process has died, so the disk is not the cause.
        return {"fault": manifest.summarize_error(error)}


def _run_on_first_process(exchange: keepalive.Exchange, work: Callable[[], None]) -> None:
    """Runs some work in process 0. If it is rejected or fails, all processes raise the same error."""
    if coordinator.is_first():
        try:
            work()
        except (Refused, NoRoom) as error:
            exchange.announce([isinstance(error, NoRoom), str(error)])
            raise

    failure = exchange.announce(None)
    if failure:
        is_storage_error, message = failure
        if is_storage_error:
            raise NoRoom(message)
        raise Refused(message)


@contextlib.contextmanager
def _clean_up_on_failure(
    root: Path, step: int, arrays: dict[str, Any], assert_lock_held: Callable[[], None]
) -> Iterator[None]:
    """If a stage of a save fails, cleans up and raises `NoRoom` with the disk space needed."""
    try:
        yield
    except Refused:
        raise
    except (OSError, ValueError, RuntimeError) as error:
        if isinstance(error, RuntimeError) and exits.is_runtime_failure(error):
            raise

        reason = str(error) if isinstance(error, NoRoom) else manifest.summarize_error(error)
        message = f"step {step} was not saved in {root}: {reason.rstrip('.')}"
        if not paths.is_remote(root):
            free_space = paths.free_bytes(root)
            free_text = "no" if free_space is None else f"{free_space:,}"
            state_bytes = sum(array.nbytes for array in arrays.values())
            message += (
                f". It needs {state_bytes:,} bytes and there are {free_text} free; "
                f"{paths.suggest_fix(root)}, and run again with --resume auto; the saved steps are "
                f"{step_folders.steps(root)}"
            )

        # This frees the disk now. The next save removes what remains.
        with contextlib.suppress(OSError):
            assert_lock_held()
            step_folders.clean(root)
        raise NoRoom(message) from error
