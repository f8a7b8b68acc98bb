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

from jaxdist.checkpoint import chunk_shapes, host_copies, orbax_folders
from jaxdist.errors import Refused
from jaxdist.processes import coordinator
from jaxdist.type_aliases import PyTree
from jaxdist.utils import host_memory, root_logger
from jaxdist.utils.keys import is_key

with root_logger.leave_unconfigured():
    import orbax.checkpoint as ocp

# The memory that Orbax may use in addition to a state: enough for all cores of a host, and at most 3 % of the
# state.
CONCURRENT_BYTES = 200_000_000
LEAST_BYTES = 16_000_000
STATE_TO_BUFFER_RATIO = 32
# Maps the dtypes of quantized weights that TensorStore lacks to the wider dtypes in which they are stored.
WIDER = {"uint2": "uint8", "uint4": "uint8", "float8_e4m3": "float16"}

# One save runs at a time, because each may use all of its memory limit.
_SAVE_LOCK = threading.Lock()


def leaves_with_paths(tree: PyTree) -> list[tuple[str, Any]]:
    """The leaves of a pytree with their paths."""
    flat, _ = jax.tree_util.tree_flatten_with_path(tree)
    return [(jax.tree_util.keystr(path).lstrip("."), leaf) for path, leaf in flat]


def to_stored_data(x: Any) -> jax.Array:
    """Converts a leaf for storage: random keys become key data, and the dtypes in `WIDER` are widened."""
    if is_key(x):
        return jax.random.key_data(x)
    wider_dtype = WIDER.get(_format_dtype(x.dtype))
    return x.astype(wider_dtype) if wider_dtype else x


@functools.cache
def _format_dtype(dtype: Any) -> str:
    """The name of a dtype, which NumPy is slow to compute."""
    return str(dtype)


def describe_leaves(leaves: list[tuple[str, Any]]) -> list[Any]:
    """Path, shape and dtype of every leaf, as JSON; rejects leaves that are not arrays."""
    for name, x in leaves:
        if not (hasattr(x, "shape") and hasattr(x, "dtype")):
            raise Refused(f"{name} is {x!r}, not an array; write jnp.asarray({x!r})")
    return [[name, list(x.shape), _format_dtype(x.dtype)] for name, x in leaves]


def collect_arrays(leaves: list[tuple[str, Any]]) -> dict[str, jax.Array]:
    """The data of every leaf that is not empty, by its position."""
    return {str(i): to_stored_data(x) for i, (_, x) in enumerate(leaves) if x.size}


def make_targets(leaves: Mapping[int, Any]) -> dict[str, jax.ShapeDtypeStruct]:
    """Shape, dtype and sharding of the stored data of leaves, by position; empty leaves are not stored."""
    targets: dict[str, jax.ShapeDtypeStruct] = {}
    for i, x in leaves.items():
        if x.size:
            data = jax.eval_shape(to_stored_data, jax.ShapeDtypeStruct(x.shape, x.dtype))
            targets[str(i)] = jax.ShapeDtypeStruct(data.shape, data.dtype, sharding=get_sharding(x))
    return targets


@root_logger.leave_unconfigured()
def write(
    state_folder: Path, arrays: dict[str, Any], *, copied: Callable[[], None] | None = None
) -> None:
    """Writes the shards that this process stores; process 0 also writes the names and types of all arrays.

    No process waits for another. If several processes hold an array, each stores a part of it.

    Args:
      state_folder: a folder, which several processes may share; created if missing.
      arrays: the result of `collect_arrays`.
      copied: called when all these shards are on the host, so that the arrays may be donated. None means
        that the host holds only a few arrays at a time.
    """
    shard_sizes = [*map(host_copies.shard_bytes, arrays.values())]
    buffer_bytes = max(LEAST_BYTES, sum(shard_sizes) // STATE_TO_BUFFER_RATIO)
    buffer_bytes = min(buffer_bytes, CONCURRENT_BYTES)
    if copied is None:
        piece_bytes = buffer_bytes * jax.local_device_count()
        # A piecewise save needs no further limit. Orbax's limiter would fail there, because it is bound to
        # one event loop and each piece has its own.
        limit_bytes = sum(shard_sizes) * jax.local_device_count()
    else:
        piece_bytes = math.inf
        limit_bytes = max([buffer_bytes, *shard_sizes])

    # Orbax compares this with `jax.process_index()`, and must choose the process that commits the step.
    primary_host = jax.process_index()
    if not coordinator.is_first():
        primary_host += 1  # Any other index tells Orbax that this process is not the one.
    array_handler = host_copies.PiecewiseHandler(
        piece_bytes,
        primary_host=primary_host,
        # A single process would only compile a slice of each array for each of its devices.
        use_replica_parallel=jax.process_count() > 1,
        # Replicated arrays get files of their own, so that a restore can fetch them without the other arrays.
        enable_replica_parallel_separate_folder=True,
    )

    # Only this class takes its limit in bytes. It rejects arrays that are not smaller.
    writer = ocp.BasePyTreeCheckpointHandler(
        save_concurrent_bytes=limit_bytes + 1,
        multiprocessing_options=ocp.options.MultiprocessingOptions(primary_host=primary_host),
        type_handler_registry=ocp.type_handlers.create_type_handler_registry(
            (jax.Array, array_handler)
        ),
    )
    handler = ocp.PyTreeCheckpointHandler(handler_impl=writer)

    # A file is in memory until it is complete.
    save_args = ocp.args.PyTreeSave(arrays, ocdbt_target_data_file_size=buffer_bytes)
    state_folder.mkdir(parents=True, exist_ok=True)
    with (
        orbax_folders.avoid_glob_characters(state_folder) as folder,
        _SAVE_LOCK,
        chunk_shapes.allow_uneven_chunks(),
    ):
        if copied is None:
            handler.save(epath.Path(folder), args=save_args)
        else:
            futures = asyncio.run(handler.async_save(epath.Path(folder), args=save_args))
            copied()
            for future in futures or ():
                future.result()

    if sum(shard_sizes) > host_copies.SMALL_BYTES:
        host_memory.release()


def _choose_limit_gigabytes(max_bytes: int) -> Any:
    """How much Orbax may decode at a time. It rejects arrays that are not smaller than this."""
    return (max_bytes + 1) / 1e9


def read(root: Path, step: int, targets: dict[str, jax.ShapeDtypeStruct]) -> dict[str, jax.Array]:
    """Reads the data of leaves; rejects other shapes and dtypes. No process waits for another.

    Args:
      root: the directory of all steps.
      step: the step number.
      targets: the result of `make_targets`.
    """
    with (
        orbax_folders.open_merged_view(root, step) as view,
        orbax_folders.avoid_glob_characters(view) as folder,
        root_logger.leave_unconfigured(),
    ):
        state_folder = epath.Path(folder / str(step) / "state")
        largest_bytes = _check_stored(state_folder, targets)
        handler = ocp.PyTreeCheckpointHandler(
            restore_concurrent_gb=_choose_limit_gigabytes(max(CONCURRENT_BYTES, largest_bytes))
        )
        restore_args = ocp.args.PyTreeRestore(
            targets,
            restore_args=ocp.checkpoint_utils.construct_restore_args(targets),
            partial_restore=True,  # The step may have more arrays.
        )
        return handler.restore(state_folder, args=restore_args)


def convert_to_leaves(
    data: Mapping[str, jax.Array], leaves: Mapping[int, Any]
) -> dict[int, jax.Array]:
    """Converts the data that `read` returned to leaves, by position.

    All processes call this function.
    """
    return {i: _convert_to_leaf(data[str(i)] if x.size else None, x) for i, x in leaves.items()}


def _check_stored(state_folder: epath.Path, targets: dict[str, jax.ShapeDtypeStruct]) -> int:
    """Rejects stored arrays of another shape or dtype, which Orbax would cast silently.

    Returns:
      The bytes of the largest array, in whole chunks.
    """
    metadata: Any = ocp.StandardCheckpointHandler().metadata(state_folder)
    metadata = getattr(metadata, "tree", metadata)

    largest_bytes = 0
    for name, target in targets.items():
        shape = tuple(metadata[name].shape)
        dtype = jnp.dtype(metadata[name].dtype)
        if shape != target.shape or dtype != target.dtype:
            raise Refused(
                f"array {name} is stored as {dtype}{list(shape)}: expected "
                f"{target.dtype}{list(target.shape)}"
            )
        axes = zip(shape, metadata[name].storage.chunk_shape, strict=True)
        padded_shape = [
            chunk_shapes.divide_rounding_up(size, chunk) * chunk for size, chunk in axes
        ]
        largest_bytes = max(largest_bytes, math.prod(padded_shape) * dtype.itemsize)
    return largest_bytes


def get_sharding(x: object) -> jax.sharding.Sharding:
    """The sharding of a leaf; without one it goes to the first device."""
    return getattr(x, "sharding", None) or make_single_device_sharding(jax.local_devices()[0])


def _convert_to_leaf(data: jax.Array | None, like: Any) -> jax.Array:
    """Converts key data back to keys, and creates the empty arrays, which are not stored."""
    if is_key(like):
        return _wrap_key_data(data, like)
    if data is None:
        return jax.device_put(jnp.zeros(like.shape, like.dtype), get_sharding(like))
    if str(like.dtype) in WIDER:
        return data.astype(like.dtype)
    return data


def _wrap_key_data(data: jax.Array | None, like: jax.Array | jax.ShapeDtypeStruct) -> jax.Array:
    # `like` may be only a shape, so its PRNG implementation is read from a tracer.
    implementations = []

    def inspect_key(key: jax.Array) -> jax.Array:
        implementations.append(jax.random.key_impl(key))
        return to_stored_data(key)

    data_type = jax.eval_shape(inspect_key, jax.ShapeDtypeStruct(like.shape, like.dtype))
    if data is None:
        data = jnp.zeros(data_type.shape, data_type.dtype)
    key = jax.random.wrap_key_data(data, impl=implementations[0])
    return jax.device_put(key, get_sharding(like))
