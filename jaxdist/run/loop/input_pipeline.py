"""Puts batches on the devices, from the host or from examples that are resident on the devices."""

import contextlib
import itertools
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import jax
import numpy as np
from jax.sharding import NamedSharding, PartitionSpec, Sharding

from jaxdist import data
from jaxdist.data import aligned_arrays
from jaxdist.execution.sharding.placement import Rows, local_examples, put_batch
from jaxdist.execution.trainer import Trainer
from jaxdist.run import batch_loading
from jaxdist.run.loop import call_sizes
from jaxdist.run.loop.prepared_run import PreparedRun
from jaxdist.type_aliases import PyTree

Parts = list[tuple[range, PyTree]]  # see `batch_loading.batches_of`


@contextlib.contextmanager
def batches(
    stream: Any,
    trainer: Trainer,
    call: Callable[[int], range],
    *,
    resident: bool = False,
    loaded: Callable[[float], None] = lambda seconds: None,
    observe: Callable[[Parts], None] = lambda parts: None,
) -> Iterator[Iterator[tuple[range, Any]]]:
    """Prefetches the batches of a run onto its devices.

    Args:
      stream: has `batch(step)`; with `resident` it must be a `jd.data.Stream`.
      trainer: determines the sharding of the batches.
      call: `call(number)` returns the steps of a call, see `call_sizes.steps_of_call`.
      resident: whether to put all examples on every device once, and then transfer only indices. The batches
        are the same, bit for bit.
      loaded: called with the seconds that each batch took to load.
      observe: called with the batches of each call while they are on the host.

    Yields:
      An infinite iterator over the steps and the batches of each call, see `batch_loading.batches_of`.

    Example:
      >>> import jaxdist as jd, optax
      >>> task = jd.tasks.digits(2, batch_size=4)
      >>> trainer = jd.execute(jd.all_reduce(optax.sgd(0.1)), task.loss_fn, workers=2)
      >>> with batches(task.stream, trainer, lambda number: range(3 * number, 3 * number + 3)) as made:
      ...     steps, batch = next(made)
      ...     list(steps), batch["image"].shape
      ([0, 1, 2], (3, 2, 4, 8, 8, 1))
    """

    def load(make: Callable[[range], Parts], number: int) -> Parts:
        began = time.monotonic()
        placed = make(call(number))
        loaded(time.monotonic() - began)
        return placed

    if not resident:
        with data.prefetch(partial(load, local_batches(stream, trainer, observe)), 0) as placed:
            yield itertools.chain.from_iterable(placed)
        return
    examples = replicate(stream, trainer)

    only = batch_loading.local_only(stream, trainer)

    def rows(steps: range) -> Parts:
        taken = stream.indices(steps[0], len(steps), **only).astype(np.int32)
        several = len(steps) > 1
        return [(steps, trainer.put_batch(taken if several else taken[0], leading=int(several)))]

    # Only the transfer of indices is prefetched. The gather is a program, and all processes must start their
    # programs in the same order, which a second thread cannot guarantee.
    with data.prefetch(partial(load, rows), 0) as placed:
        parts = itertools.chain.from_iterable(placed)
        yield ((steps, gather(examples, taken, taken.sharding)) for steps, taken in parts)


@contextlib.contextmanager
def batches_of_run(
    run: PreparedRun, *, loaded: Callable[[float], None], stream: Any = None
) -> Iterator[Callable[[int], Iterator[tuple[range, Any]]]]:
    """Yields `batches_from(step)`, which starts prefetching at a step and stops the previous prefetcher."""
    experiment, size = run.experiment, run.cadence.steps_per_call
    stream, resident = stream or experiment.task.stream, experiment.resident

    def observe(parts: Parts) -> None:
        run.batch_digests.add(parts)
        if run.loaded_overlap is not None:
            run.loaded_overlap.add(parts)

    # The prefetcher stops first, because its next batch would start the processes again.
    with batch_loading.close_loaders(stream), contextlib.ExitStack() as opened:

        def batches_from(step: int) -> Iterator[tuple[range, Any]]:
            opened.close()
            call = partial(call_sizes.steps_of_call, begin=step, end=experiment.steps, size=size)
            return opened.enter_context(
                batches(
                    stream,
                    run.trainer,
                    call,
                    resident=resident,
                    loaded=loaded,
                    observe=observe,
                )
            )

        yield batches_from


def local_batches(
    stream: Any, trainer: Trainer, observe: Callable[[Parts], None] = lambda parts: None
) -> Callable[[range], Parts]:
    """Returns a function that loads this process's share of a call's batches onto the devices.

    If a worker spans several processes, each loads only its share of the examples. The first batches are
    loaded whole, and their sharding determines that share.
    """
    only, first = batch_loading.local_only(stream, trainer), []
    several = jax.process_count() > 1 and batch_loading.accepts_keyword(stream, "examples")

    def place(steps: range, batch: PyTree) -> PyTree:
        leading = int(len(steps) > 1)
        if "examples" in only:
            return put_examples(batch, first[0], trainer, leading=leading)
        placed = trainer.put_batch(batch, leading=leading)
        if several and not first:
            first.append(jax.tree.map(lambda x: _of_one_step(x, leading), placed))
            if share := local_examples(first[0]):
                only["examples"] = slice(*share[:2])
        return placed

    # Nothing else refers to the arrays of a `Stream`, so XLA on CPU may use them without a copy.
    alone = type(stream) is data.Stream

    def load(steps: range) -> Parts:
        parts = batch_loading.batches_of(stream, steps, **only)
        observe(parts)
        if alone:
            jax.tree.map(aligned_arrays.freeze, [x for _, x in parts])
        return [(part, place(part, x)) for part, x in parts]

    return load


def put_examples(batch: PyTree, like: PyTree, trainer: Trainer, *, leading: int) -> PyTree:
    """Puts a batch on the devices when this process holds only its share of the examples.

    Args:
      batch: the share: leaves `[workers, examples, ...]`, or `[steps, workers, examples, ...]`.
      like: the shapes and shardings of the whole batch of a step.
      leading: the number of axes before that of the workers.
    """
    where = jax.tree.map(lambda x: _sharding(x.sharding, leading), like)
    rows = Rows(leading, trainer.workers, trainer.local_workers, local_examples(like))
    return put_batch(batch, where, rows)


def _of_one_step(x: jax.Array, leading: int) -> jax.ShapeDtypeStruct:
    where: Any = x.sharding
    spec = PartitionSpec(*where.spec[leading:])
    return jax.ShapeDtypeStruct(
        x.shape[leading:], x.dtype, sharding=NamedSharding(where.mesh, spec)
    )


def _sharding(where: Any, leading: int) -> NamedSharding:
    return NamedSharding(where.mesh, PartitionSpec(*[None] * leading, *where.spec))


def replicate(stream: data.Stream, trainer: Trainer) -> PyTree:
    """Copies all examples of a stream to every device."""
    where = NamedSharding(trainer.mesh, PartitionSpec())
    # With several processes, device_put would first compare the arrays of all.
    return jax.tree.map(
        lambda array: jax.make_array_from_callback(array.shape, where, array.__getitem__),
        stream.examples,
    )


@partial(jax.jit, static_argnums=2)
def gather(examples: PyTree, rows: jax.Array, where: Sharding) -> PyTree:
    """Gathers examples by index: rows int32 `[..., workers, batch]` give leaves `[..., workers, batch, ...]`.

    The indices must be valid; `jd.data.Stream` has checked them. They have the sharding of the batch, so no
    data moves between devices.
    """
    taken = jax.tree.map(lambda x: x.at[rows].get(mode="promise_in_bounds"), examples)
    return jax.lax.with_sharding_constraint(taken, where)
