"""Loads the batches of a run: several steps at once, and only the rows of this process's workers."""

import contextlib
from collections.abc import Iterator, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist.data import aligned_arrays
from jaxdist.data.adapters.source_stream import SourceStream
from jaxdist.data.global_streams import DividedBatches, GlobalBatches
from jaxdist.data.parallel.mapping import MappedStream
from jaxdist.data.process_local import ProcessLocal
from jaxdist.data.stream import Stream
from jaxdist.execution.trainer import Trainer
from jaxdist.processes import coordinator
from jaxdist.type_aliases import PyTree
from jaxdist.utils.annotations import read_signature

STREAM = "stream"  # The key of the stream's state in the `extra` of a checkpoint.


def accepts_keyword(stream: Any, keyword: str) -> bool:
    """Whether `stream.batch` takes a keyword, such as `workers` or `examples`."""
    return keyword in read_signature(stream.batch).parameters


def is_streaming(stream: Any) -> bool:
    """Whether a stream fetches shards for a batch. Its first batch needs few, and all have its shapes."""
    return getattr(stream, "is_streaming", False)


def redundant_reads(stream: Any, trainer: Trainer) -> str:
    """A warning if this process also reads the rows of other processes; otherwise empty."""
    if isinstance(stream, DividedBatches) and stream.reads_all and jax.process_count() > 1:
        return (
            "every process loads whole batches; to load only its own rows, give the stream a batch_size, and "
            "write batch(step, *, examples=None) for a slice of them"
        )
    if len(trainer.local_workers) == trainer.workers:
        return ""
    every = f"every process loads the batches of all {trainer.workers} workers"
    if not accepts_keyword(stream, "workers"):
        return (
            f"{every}, because the stream's batch(step) takes no workers; write batch(step, *, "
            "workers=None) to load only their rows"
        )
    if getattr(stream, "reads_all", False):
        return (
            f"{every}, because their single source can only be read whole; write {stream.name} with a list "
            "of one source per worker, or an indexed one: "
            "grain.MapDataset.source(examples).repeat().batch(rows)"
        )
    return ""


def local_only(stream: Any, trainer: Trainer) -> dict[str, Any]:
    """The keywords of `stream.batch` with which a process loads the rows of its own workers only."""
    mine = trainer.local_workers
    return (
        {"workers": mine}
        if len(mine) < trainer.workers and accepts_keyword(stream, "workers")
        else {}
    )


def stream_extra(stream: Any, step: int) -> dict[str, Any]:
    """Gathers the stream's state at a step for a checkpoint's `extra`.

    Every process must call this.
    """
    if not getattr(stream, "has_state", False):
        return {}
    every = coordinator.all_gather_json("stream state", stream.get_state(step))
    # A process may have read the first batch of another process's source, which leaves it with a stale state
    # of that source. Sorting by step lets the newest state win.
    states = sorted((x for each in every for x in (each or {}).items()), key=lambda x: x[1]["step"])
    return {STREAM: dict(states)}


def resumed_batch(
    stream: Any, trainer: Trainer, step: int, extra: Mapping[str, Any] | None
) -> PyTree:
    """Restores the stream's state from a checkpoint's `extra`, if it has one, and loads the next batch.

    For a stream that fetches shards the first batch stands in, since a process needs only a part of the next.
    """
    if is_streaming(stream):
        step = 0
    if extra and STREAM in extra and getattr(stream, "has_state", False):
        stream.set_state(extra[STREAM])
    return stream.batch(step, **local_only(stream, trainer))


@contextlib.contextmanager
def close_loaders(stream: Any) -> Iterator[None]:
    """Ends the worker processes of a stream's DataLoaders after the block."""
    while isinstance(stream, ProcessLocal | MappedStream | DividedBatches | GlobalBatches):
        stream = stream.stream
    try:
        yield
    finally:
        if isinstance(stream, SourceStream):
            stream.close()


def batches_of(stream: Any, steps: range, **only: Any) -> list[tuple[range, PyTree]]:
    """The batches of a call: the steps, and leaves `[steps, workers, ...]`, or `[workers, ...]` for one step.

    Steps whose batches differ in shape cannot run as one call, so each of them gets its own entry. `only` is
    the result of `local_only`.
    """
    if len(steps) > 1 and isinstance(stream, Stream):
        return [(steps, stream.batches(steps[0], len(steps), **only))]
    if len(steps) == 1:
        return [(steps, stream.batch(steps[0], **only))]
    # A stream may draw each batch into the same arrays.
    batches = [jax.tree.map(aligned_arrays.constant, stream.batch(step, **only)) for step in steps]
    if all(_shapes(batch) == _shapes(batches[0]) for batch in batches):
        return [(steps, jax.tree.map(_stack, *batches))]
    return [(range(step, step + 1), batch) for step, batch in zip(steps, batches, strict=True)]


def _shapes(batch: PyTree) -> tuple[Any, list[tuple[int, ...]]]:
    leaves, structure = jax.tree.flatten(batch)
    return structure, [np.shape(x) for x in leaves]


def _stack(*leaves: Any) -> Any:
    return (jnp if isinstance(leaves[0], jax.Array) else np).stack(leaves)
