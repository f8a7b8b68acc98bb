"""Asynchronous checkpointing: the training loop waits only while the state is copied."""

import concurrent.futures
import contextlib
import os
import threading
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import jax

from jaxdist.checkpoint import checkpoint, host_copies, step_folders
from jaxdist.errors import NotFinite
from jaxdist.type_aliases import PyTree

# A state of at most this size on each device is copied there, so that no step has to wait for Orbax.
DEVICE_COPY_BYTES = 64 << 20


class Saver:
    """Saves checkpoints in a thread, one at a time; `open_saver` makes it."""

    def __init__(
        self,
        directory: str | os.PathLike[str],
        pool: concurrent.futures.Executor,
        *,
        method: str,
        asynchronously: bool,
        write_options: dict[str, Any],
    ) -> None:
        self._directory = directory
        self._pool = pool
        self._method = method
        self._write_options = write_options
        # None means that the free memory of the host decides at each save.
        self._asynchronously = host_copies.read_async_setting() if asynchronously else False
        self._pending_save: concurrent.futures.Future[None] | None = None

    def save(self, step: int, state: PyTree, extra: dict[str, Any] | None = None) -> None:
        """Waits for the previous save, and returns once the state is copied, so that it may be donated.

        A step that is already saved is skipped. An error in the thread is raised by the next call.
        """
        self.wait()
        if step_folders.has_step(step_folders.resolve_root(self._directory), step):
            return

        try:
            prepared = checkpoint.prepare_state(state, extra=extra, method=self._method)
        except NotFinite as error:
            raise NotFinite(f"step {step}: {error}") from error

        write = partial(checkpoint.write, self._directory, step, **self._write_options)
        # This is called even if the user has chosen, because all processes take part in it.
        has_room = host_copies.has_room(sum(x.nbytes for x in prepared.arrays.values()))
        is_asynchronous = has_room if self._asynchronously is None else self._asynchronously
        if not is_asynchronous:
            write(prepared)
            return

        copied = threading.Event()
        device_bytes = sum(map(host_copies.shard_bytes, prepared.arrays.values()))
        # `device_put` cannot copy an array of several processes.
        if device_bytes <= DEVICE_COPY_BYTES and jax.process_count() == 1:
            prepared = prepared._replace(arrays=jax.device_put(prepared.arrays, may_alias=False))
            copied.set()
        self._pending_save = self._pool.submit(write, prepared, copied=copied.set)
        # A save that fails before the copy must end the wait too.
        self._pending_save.add_done_callback(lambda _: copied.set())
        copied.wait()

    def wait(self) -> None:
        """Returns when all saves are on disk and can be verified."""
        pending_save = self._pending_save
        self._pending_save = None  # Its error is raised only once.
        if pending_save is not None:
            pending_save.result()


@contextlib.contextmanager
def open_saver(
    directory: str | os.PathLike[str],
    *,
    keep: step_folders.Retention = None,
    method: str = "",
    asynchronously: bool = True,
    assert_lock_held: Callable[[], None] = lambda: None,
    heartbeat: Callable[[], None] = lambda: None,
    name: str = "save",
) -> Iterator[Saver]:
    """Saves checkpoints in a thread during the `with` block; all are on disk when it ends.

    A save that is killed leaves a step without a manifest, which is never restored.

    Each process copies the shards that it stores to its host. A single process first copies a state of up to
    64 MiB a device on its devices; any other save needs no more memory there. If the host has no room for its
    copy, or with `JAXDIST_ASYNC_SAVES=0`, a save is synchronous and copies a few arrays at a time. The
    threads of several processes synchronize through the coordinator, because a thread must not start programs
    that all processes share.

    Args:
      directory: see `checkpoint.save`.
      keep: see `checkpoint.write`.
      method: see `checkpoint.prepare_state`.
      asynchronously: if False, `save` returns when the step is on disk.
      assert_lock_held: see `checkpoint.write`.
      heartbeat: see `checkpoint.write`.
      name: see `checkpoint.write`.

    Yields:
      A `Saver`.

    Example:
      >>> import tempfile, jax.numpy as jnp
      >>> with tempfile.TemporaryDirectory() as folder:
      ...     with open_saver(folder) as saver:
      ...         saver.save(1, {"w": jnp.ones(3)})
      ...     step_folders.steps(folder)
      [1]
    """
    options = {
        "keep": keep,
        "assert_lock_held": assert_lock_held,
        "heartbeat": heartbeat,
        "name": name,
    }
    is_single_process = jax.process_count() == 1
    pool = concurrent.futures.ThreadPoolExecutor(1, "checkpoint")
    try:
        saver = Saver(
            directory, pool, method=method, asynchronously=asynchronously, write_options=options
        )
        yield saver
        saver.wait()
    except BaseException:
        # With several processes the thread may be waiting for one that has died: do not join it.
        pool.shutdown(wait=is_single_process)
        raise
    pool.shutdown()
