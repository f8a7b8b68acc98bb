"""What a large run needs in memory and on disk, while it trains, evaluates, saves and is exported."""

from collections.abc import Callable, Mapping
from typing import Any

import jax

from jaxdist.algorithms.base import State
from jaxdist.algorithms.features.partition import with_frozen
from jaxdist.checkpoint.host_copies import SMALL_BYTES, shard_bytes
from jaxdist.execution import frozen, outer_on_host
from jaxdist.execution.program import param_shardings, with_shardings
from jaxdist.execution.sharding.sharded_init import TracedParams, existing_arrays
from jaxdist.execution.sharding.state_sharding import parameter_axes
from jaxdist.execution.trainer import Trainer
from jaxdist.run.export.export_memory import predict_export_bytes
from jaxdist.utils import error_texts
from jaxdist.utils.text_tables import format_bytes
from jaxdist.worker.shapes import size_bytes


def is_large(trainer: Trainer, state: Any) -> bool:
    """Whether a copy of the parameters may not fit, so that avoiding it is worth another compiled program."""
    return bool(parameter_axes(trainer.mesh)) or has_many_bytes(state)


def has_many_bytes(state: Any) -> bool:
    """Whether a state is so large that its run may come near the limit of a device or a host."""
    return size_bytes(state) >= SMALL_BYTES


def shortage(evaluate: Callable[[], None]) -> str:
    """Runs an evaluation, and returns the end of an error message if it has run out of memory.

    The exception is dropped, because its traceback would keep the evaluation's arrays alive during a save.
    """
    try:
        evaluate()
    except (MemoryError, RuntimeError, ValueError) as error:
        text = " ".join(str(error).split())
        is_of_device = error_texts.search(error_texts.ANY_OUT_OF_MEMORY, error)
        if not isinstance(error, MemoryError) and not is_of_device:
            raise
        return (
            f"ran out of memory ({text[:200] or 'MemoryError'}); give the evaluation a smaller batch_size, "
            "or use devices with more memory"
        )
    return ""


def announcement(
    trainer: Trainer,
    state: State,
    initial: Any,
    *,
    kept: int,
    metadata: Mapping[str, Any],
) -> str:
    """Describes the memory and disk space that a run needs; empty if the state is small.

    Args:
      trainer: the trainer of the run.
      state: its state, on the devices.
      initial: the task's initial parameters, or the traced function that makes them.
      kept: the largest number of checkpoints that are on disk at a time.
      metadata: that of the task.
    """
    total, saved = size_bytes(state), size_bytes(with_frozen(state, {}))
    if total < SMALL_BYTES:
        return ""
    changing, fixed = existing_arrays(initial, trainer.spec.untrained)
    # The task keeps the arrays that its function closes over. The state shares only the frozen ones.
    of_task = [
        x for x in changing if isinstance(x, jax.Array) and isinstance(initial, TracedParams)
    ]
    held = sum(map(shard_bytes, jax.tree.leaves((state, of_task))))
    on_host = size_bytes(
        [x for x in (*changing, *fixed) if hasattr(x, "dtype") and not isinstance(x, jax.Array)]
    )
    if trainer.algorithm.features.is_site:
        outer_bytes = sum(map(shard_bytes, outer_on_host.list_outer_arrays(state)))
        held -= outer_bytes
        on_host += outer_bytes * len(trainer.mesh.local_devices)
    model = jax.eval_shape(trainer.programs.readout, state)
    where = param_shardings(trainer.spec, trainer.mesh, model, trainer.spec.axes.layouts)
    readout = sum(
        map(shard_bytes, jax.tree.leaves(frozen.split_frozen(with_shardings(model, where))[0]))
    )
    export = predict_export_bytes(trainer, state, metadata)
    largest_save = max(saved, total - saved) / jax.process_count()
    return (
        f"memory besides gradients and activations: {format_bytes(held)} on each device, and "
        f"{format_bytes(held + readout)} in an evaluation; up to {format_bytes(on_host + largest_save)} on "
        "the host for each process in a save; "
        f"up to {format_bytes(export)} on one host to export the model. On disk the run "
        f"takes up to {format_bytes(total - saved + kept * saved)}"
    )
