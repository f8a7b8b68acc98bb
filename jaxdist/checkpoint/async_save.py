"""Asynchronous checkpointing: the training loop waits only while the state is copied."""

import concurrent.futures
import contextlib
import os
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist.checkpoint import checkpoint, step_folders
from jaxdist.errors import NotFinite
from jaxdist.processes.global_arrays import host_device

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

    A single process copies the state to its host, and saves synchronously if JAX has no CPU device for the
    copy. With several processes each copies its part on its devices, which need the memory for it, and the
    threads synchronize through the coordinator: a thread must not start programs that all processes share.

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
    if alone and host_device().platform != "cpu":
        asynchronously = False

    def wait() -> None:
        while under_way:
            under_way.pop().result()

    def save(step: int, state: PyTree, extra: dict[str, Any] | None = None) -> None:
        wait()
        if step_folders.has_step(step_folders.root_of(directory), step):
            return
        try:
            about, arrays = checkpoint.ready(state, extra=extra, method=method)
        except NotFinite as error:
            raise NotFinite(f"step {step}: {error}") from error
        if not asynchronously:
            return write(directory, step, checkpoint.Ready(about, arrays))
        copy = jax.tree.map(_on_host, arrays) if alone else jax.block_until_ready(_copied(arrays))
        ready = checkpoint.Ready(about, copy)
        under_way.append(pool.submit(write, directory, step, ready))

    pool = concurrent.futures.ThreadPoolExecutor(1, "checkpoint")
    try:
        yield Saver(save, wait)
        wait()
    except BaseException:
        # With several processes the thread may be waiting for one that has died: do not join it.
        pool.shutdown(wait=alone)
        raise
    pool.shutdown()


def _copied(arrays: PyTree) -> PyTree:
    """A copy on the same devices, with the very shardings of the arrays.

    A program may write the same sharding in other words, by which Orbax takes the parts of workers for
    replicas. It would put both into one file, and a restore would fetch the parts of others too.
    """

    def with_sharding_of(x: jax.Array, copy: jax.Array) -> jax.Array:
        shards = [shard.data for shard in copy.addressable_shards]
        return jax.make_array_from_single_device_arrays(x.shape, x.sharding, shards)

    return jax.tree.map(with_sharding_of, arrays, _program_of_copies(arrays))


@jax.jit
def _program_of_copies(arrays: PyTree) -> PyTree:
    return jax.tree.map(jnp.copy, arrays)


def _on_host(x: jax.Array) -> jax.Array:
    """A copy on the CPU that shares no memory with `x`, which may be donated to the next step."""
    return jax.device_put(np.array(x, copy=True), host_device())
