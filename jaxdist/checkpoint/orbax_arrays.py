"""Writes and reads the arrays of a checkpoint with Orbax."""

import asyncio
import functools
import math
import threading
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
from etils import epath
from jax.sharding import make_single_device_sharding

from jaxdist.checkpoint import chunk_shapes, host_copies, orbax_folders, root_logger
from jaxdist.errors import Refused
from jaxdist.processes import coordinator, host_memory
from jaxdist.type_aliases import PyTree
from jaxdist.utils.keys import is_key

with root_logger.leave_unconfigured():
    import orbax.checkpoint as ocp

# The memory that Orbax may use in addition to a state: enough for all cores of a host, and at most 3 % of the
# state.
CONCURRENT_BYTES, LEAST_BYTES = 200_000_000, 16_000_000
# Maps the dtypes of quantized weights that TensorStore lacks to the wider dtypes in which they are stored.
WIDER = {"uint2": "uint8", "uint4": "uint8", "float8_e4m3": "float16"}

# One save runs at a time, because each may use all of its memory limit.
_SAVING = threading.Lock()


def leaves_with_paths(tree: PyTree) -> list[tuple[str, Any]]:
    """The leaves of a pytree with their paths."""
    flat, _ = jax.tree_util.tree_flatten_with_path(tree)
    return [(jax.tree_util.keystr(path).lstrip("."), leaf) for path, leaf in flat]


def data_of(x: Any) -> jax.Array:
    """Converts a leaf for storage: random keys become key data, and the dtypes in `WIDER` are widened."""
    if is_key(x):
        return jax.random.key_data(x)
    wider_dtype = WIDER.get(_format_dtype(x.dtype))
    return x.astype(wider_dtype) if wider_dtype else x


@functools.cache
def _format_dtype(dtype: Any) -> str:
    """The name of a dtype, which NumPy is slow to compute."""
    return str(dtype)


def signature(leaves: list[tuple[str, Any]]) -> list[Any]:
    """Path, shape and dtype of every leaf, as JSON; rejects leaves that are not arrays."""
    for name, x in leaves:
        if not (hasattr(x, "shape") and hasattr(x, "dtype")):
            raise Refused(f"{name} is {x!r}, not an array; write jnp.asarray({x!r})")
    return [[name, list(x.shape), _format_dtype(x.dtype)] for name, x in leaves]


def arrays_of(leaves: list[tuple[str, Any]]) -> dict[str, jax.Array]:
    """The data of every leaf that is not empty, by its position."""
    return {str(i): data_of(x) for i, (_, x) in enumerate(leaves) if x.size}


def targets_of(leaves: Mapping[int, Any]) -> dict[str, jax.ShapeDtypeStruct]:
    """Shape, dtype and sharding of the stored data of leaves, by position; empty leaves are not stored."""
    targets: dict[str, jax.ShapeDtypeStruct] = {}
    for i, x in leaves.items():
        if x.size:
            data = jax.eval_shape(data_of, jax.ShapeDtypeStruct(x.shape, x.dtype))
            targets[str(i)] = jax.ShapeDtypeStruct(data.shape, data.dtype, sharding=sharding_of(x))
    return targets


@root_logger.leave_unconfigured()
def write(state: Path, arrays: dict[str, Any], *, copied: Callable[[], None] | None = None) -> None:
    """Writes the shards that this process stores; process 0 also writes the names and types of all arrays.

    No process waits for another. If several processes hold an array, each stores a part of it.

    Args:
      state: a folder, which several processes may share; created if missing.
      arrays: the result of `arrays_of`.
      copied: called when all these shards are on the host, so that the arrays may be donated. None means
        that the host holds only a few arrays at a time.
    """
    shards = [*map(host_copies.shard_bytes, arrays.values())]
    at_once = min(CONCURRENT_BYTES, max(LEAST_BYTES, sum(shards) // 32))
    # Orbax compares this with `jax.process_index()`, and must choose the process that commits the step.
    primary = jax.process_index() + (not coordinator.is_first())
    of_arrays = host_copies.PiecewiseHandler(
        math.inf if copied else at_once * jax.local_device_count(),
        primary_host=primary,
        # A single process would only compile a slice of each array for each of its devices.
        use_replica_parallel=jax.process_count() > 1,
        # Replicated arrays get files of their own, so that a restore can fetch them without the other arrays.
        enable_replica_parallel_separate_folder=True,
    )
    # A piecewise save needs no further limit. Orbax's limiter would fail there, because it is bound to one
    # event loop and each piece has its own.
    limit = [at_once, *shards] if copied else [sum(shards) * jax.local_device_count()]
    handler = ocp.PyTreeCheckpointHandler(
        save_concurrent_gb=_concurrent_gigabytes(limit),
        multiprocessing_options=ocp.options.MultiprocessingOptions(primary_host=primary),
        type_handler_registry=ocp.type_handlers.create_type_handler_registry(
            (jax.Array, of_arrays)
        ),
    )
    # A file is in memory until it is complete.
    given = ocp.args.PyTreeSave(arrays, ocdbt_target_data_file_size=at_once)
    state.mkdir(parents=True, exist_ok=True)
    with (
        orbax_folders.without_patterns(state) as folder,
        _SAVING,
        chunk_shapes.of_any_length(),
    ):
        if copied is None:
            handler.save(epath.Path(folder), args=given)
        else:
            futures = asyncio.run(handler.async_save(epath.Path(folder), args=given))
            copied()
            for future in futures or ():
                future.result()
    if sum(shards) > host_copies.SMALL_BYTES:
        host_memory.release()


def _concurrent_gigabytes(sizes: list[int]) -> Any:
    """How much Orbax may encode or decode at a time. It rejects arrays that are not smaller than this."""
    return (max(sizes) + 1) / 1e9


def read(root: Path, step: int, targets: dict[str, jax.ShapeDtypeStruct]) -> dict[str, jax.Array]:
    """Reads the data of leaves; rejects other shapes and dtypes. No process waits for another.

    Args:
      root: the directory of all steps.
      step: the step number.
      targets: the result of `targets_of`.
    """
    with (
        orbax_folders.merged(root, step) as view,
        orbax_folders.without_patterns(view) as folder,
        root_logger.leave_unconfigured(),
    ):
        state = epath.Path(folder / str(step) / "state")
        largest = _check_stored(state, targets)
        return ocp.PyTreeCheckpointHandler(
            restore_concurrent_gb=_concurrent_gigabytes([CONCURRENT_BYTES, largest])
        ).restore(
            state,
            args=ocp.args.PyTreeRestore(
                targets,
                restore_args=ocp.checkpoint_utils.construct_restore_args(targets),
                partial_restore=True,  # the step may have more arrays
            ),
        )


def leaves_of(data: Mapping[str, jax.Array], leaves: Mapping[int, Any]) -> dict[int, jax.Array]:
    """Converts the data that `read` returned to leaves, by position.

    All processes call this function.
    """
    return {i: _finished(data[str(i)] if x.size else None, x) for i, x in leaves.items()}


def _check_stored(state: epath.Path, targets: dict[str, jax.ShapeDtypeStruct]) -> int:
    """Rejects stored arrays of another shape or dtype, which Orbax would cast silently.

    Returns:
      The bytes of the largest array, in whole chunks.
    """
    stored: Any = ocp.StandardCheckpointHandler().metadata(state)
    stored, sizes = getattr(stored, "tree", stored), [0]
    for name, target in targets.items():
        has = tuple(stored[name].shape), jnp.dtype(stored[name].dtype)
        if has != (target.shape, target.dtype):
            raise Refused(
                f"array {name} is stored as {has[1]}{list(has[0])}: expected "
                f"{target.dtype}{list(target.shape)}"
            )
        chunks = stored[name].storage.chunk_shape
        whole = [-(-size // chunk) * chunk for size, chunk in zip(has[0], chunks, strict=True)]
        sizes.append(math.prod(whole) * has[1].itemsize)
    return max(sizes)


def sharding_of(x: Any) -> Any:
    """The sharding of a leaf; without one it goes to the first device."""
    return getattr(x, "sharding", None) or make_single_device_sharding(jax.local_devices()[0])


def _finished(read: jax.Array | None, like: Any) -> jax.Array:
    """Converts key data back to keys, and creates the empty arrays, which are not stored."""
    if not is_key(like):
        return (
            jax.device_put(jnp.zeros(like.shape, like.dtype), sharding_of(like))
            if read is None
            else (read.astype(like.dtype) if str(like.dtype) in WIDER else read)
        )
    impl: list[Any] = []
    shape = jax.ShapeDtypeStruct(like.shape, like.dtype)
    data = jax.eval_shape(lambda k: (impl.append(jax.random.key_impl(k)), data_of(k))[1], shape)
    read = jnp.zeros(data.shape, data.dtype) if read is None else read
    return jax.device_put(jax.random.wrap_key_data(read, impl=impl[0]), sharding_of(like))
