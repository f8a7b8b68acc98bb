"""Asynchronous checkpointing: the training loop waits only while the state is copied."""

import concurrent.futures
import contextlib
import os
import threading
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, NamedTuple

import jax

from jaxdist.checkpoint import checkpoint, host_copies, step_folders
from jaxdist.errors import NotFinite

PyTree = Any


class Saver(NamedTuple):
    """Saves checkpoints in a thread, one at a time.

    Attributes:
      save: `save(step, state, extra)` waits for the previous save, checks and copies the state, and returns.
        The state may then be donated. `extra` is that of `checkpoint.save`, or None. A step that is already
        saved is skipped. An error in the thread is raised by the next call, or when the block ends.
      wait: returns when all saves are on disk and verifiable.
    """

    save: Callable[..., None]
    wait: Callable[[], None]


@contextlib.contextmanager
def saving(
    directory: str | os.PathLike[str],
    *,
    keep: step_folders.Retention = None,
    method: str = "",
    asynchronously: bool = True,
    check: Callable[[], None] = lambda: None,
    moved: Callable[[], None] = lambda: None,
    name: str = "save",
) -> Iterator[Saver]:
    """Saves checkpoints in a thread during the `with` block; all are on disk when it ends.

    A save that is killed leaves a step without a manifest, which is never restored.

    Each process copies the shards that it stores to its host, and needs no more memory on its devices. If the
    host has no room for that, or with `JAXDIST_ASYNC_SAVES=0`, a save is synchronous and copies a few arrays
    at a time. The threads of several processes synchronize through the coordinator, because a thread must not
    start programs that all processes share.

    Args:
      directory: see `checkpoint.save`.
      keep: see `checkpoint.write`.
      method: see `checkpoint.ready`.
      asynchronously: if False, `save` returns when the step is on disk.
      check: see `checkpoint.write`.
      moved: see `checkpoint.write`.
      name: see `checkpoint.write`.

    Yields:
      A `Saver`.

    Example:
      >>> import tempfile, jax.numpy as jnp
      >>> with tempfile.TemporaryDirectory() as folder:
      ...     with saving(folder) as saver:
      ...         saver.save(1, {"w": jnp.ones(3)})
      ...     step_folders.steps(folder)
      [1]
    """
    write = partial(checkpoint.write, keep=keep, check=check, moved=moved, name=name)
    under_way: list[concurrent.futures.Future[None]] = []
    alone = jax.process_count() == 1
    chosen = host_copies.chosen_by_user() if asynchronously else False

    def wait() -> None:
        while under_way:
            under_way.pop().result()

    def save(step: int, state: PyTree, extra: dict[str, Any] | None = None) -> None:
        wait()
        if step_folders.has_step(step_folders.root_of(directory), step):
            return
        try:
            ready = checkpoint.ready(state, extra=extra, method=method)
        except NotFinite as error:
            raise NotFinite(f"step {step}: {error}") from error
        # Also if the user has chosen, because another process may ask which share its host has.
        has_room = host_copies.has_room(sum(x.nbytes for x in ready.arrays.values()))
        if not (has_room if chosen is None else chosen):
            write(directory, step, ready)
            return
        copied = threading.Event()
        under_way.append(pool.submit(write, directory, step, ready, copied=copied.set))
        under_way[0].add_done_callback(lambda _: copied.set())
        copied.wait()

    pool = concurrent.futures.ThreadPoolExecutor(1, "checkpoint")
    try:
        yield Saver(save, wait)
        wait()
    except BaseException:
        # With several processes the thread may be waiting for one that has died: do not join it.
        pool.shutdown(wait=alone)
        raise
    pool.shutdown()
